"""The code of a snapshot comes back to the project, and nothing else of the project changes."""

import pytest

from tests.integration.run.repository import commit, ended, git, write

pytestmark = pytest.mark.shared_daemon


@pytest.fixture
def trial(project):
    """Run an edit of model.py in a snapshot, and undo the edit. Return the job's status."""
    write(project.directory, {"data/train.bin": "tokens"})
    commit(project.directory, {"model.py": "WIDTH = 1\n", ".gitignore": "data/\nout/\n"})
    write(project.directory, {"model.py": "WIDTH = 2\n"})
    job = project.queue("--snapshot", "sh", "-c", "mkdir -p out; cp model.py out/weights")
    git(project.directory, "checkout", "model.py")
    return ended(project, job)[0]


def test_a_commit_in_a_snapshot_is_merged_without_its_links(project, trial):
    git(project.directory, "merge", commit(project.directory / trial["workdir"], {}))
    assert (project.directory / "model.py").read_text() == "WIDTH = 2\n"
    assert (project.directory / "data/train.bin").read_text() == "tokens"


def test_a_copy_of_a_whole_snapshot_leaves_the_repository_and_the_data(project, trial):
    code, _, errors = project.cli("job", "cp", "--overwrite", f"{trial['id']}:.", ".")
    assert code == 0, errors
    assert git(project.directory, "status", "--short", "--branch") == "## main\n M model.py"
    assert not (project.directory / ".gpulayer/snapshot.json").exists()
    assert (project.directory / "data/train.bin").read_text() == "tokens"
