"""Another user's view of a job's status names no file that the job has written."""

import json

from gpulayer.wire.api.jobs import without_private
from tests.core.views.example_jobs import Example


def test_the_saves_that_a_restore_has_left_out_are_private():
    status = Example("train").placed().ready().status()
    status["set_aside"] = [{"paths": ["secret-idea-300"], "command": "gpulayer job cp train:secret-idea-300 ."}]
    assert "secret-idea" not in json.dumps(without_private(status))
