"""A project directory in which to call `gpulayer run`."""

from contextlib import closing

import pytest

from tests.integration.running import Project


@pytest.fixture
def project(daemon, tmp_path):
    with closing(Project(daemon, tmp_path / "project")) as made:
        yield made
