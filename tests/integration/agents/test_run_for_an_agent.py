"""`gpulayer run` treats an agent alike, wherever its token comes from."""

from contextlib import closing

import pytest

from tests.integration.run.repository import commit
from tests.integration.running import Project

pytestmark = pytest.mark.shared_daemon
TRIAL = 'echo its > notes.csv; echo "$GPULAYER_TOKEN"'


@pytest.mark.parametrize("is_option", [True, False], ids=["option", "variable"])
def test_its_snapshot_protects_small_files_and_its_job_has_its_token(daemon, tmp_path, is_option):
    token = daemon.client().create_token("agent", lasts_seconds=600)["token"]
    # The shell may also have a token of the person's.
    own = daemon.client().create_token("admin")["token"]
    options, env = (("--token", token), {"GPULAYER_TOKEN": own}) if is_option else ((), {"GPULAYER_TOKEN": token})
    with closing(Project(daemon, tmp_path / "project")) as project:
        commit(project.directory, {".gitignore": "*.csv", "trial.sh": TRIAL})
        notes = project.directory / "notes.csv"
        notes.write_text("hers")

        _, output, errors = project.run("--snapshot", "--name", "trial", *options, "sh", "trial.sh", env=env)
        assert (notes.read_text(), output.decode().strip() == token) == ("hers", True), errors

        _, output, errors = project.cli("job", "rerun", "trial", "--current-code", *options, env=env)
        assert (notes.read_text(), output.decode().strip() == token) == ("hers", True), errors
        assert "GPULAYER_TOKEN" not in errors
