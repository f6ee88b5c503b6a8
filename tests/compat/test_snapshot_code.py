"""The code of a snapshot comes back also if the last release has made the snapshot, and runs the daemon."""

import subprocess
from contextlib import closing

import pytest

from tests.compat.release import extract
from tests.integration.daemon import Daemon
from tests.integration.run.repository import commit, git, write
from tests.integration.running import Project

pytestmark = pytest.mark.full


def test_the_code_of_an_old_snapshot_comes_back_through_an_old_daemon(tmp_path):
    release = extract("0.7.0")
    daemon = release.start(Daemon(tmp_path))
    try:
        with closing(Project(daemon, tmp_path / "project")) as project:
            root = project.directory
            commit(root, {"model.py": "old"})
            write(root, {"model.py": "new"})
            run = [*release.command, "run", "--snapshot", "--name", "grid", "--completions", "1", "true"]
            subprocess.run(run, cwd=root, env=project.env, stdin=subprocess.DEVNULL, check=True)
            git(root, "checkout", "model.py")

            assert b"+new" in project.cli("job", "diff", "grid.0")[1]
            assert project.run("--after", "grid", "--same-code", "cat", "model.py")[:2] == (0, b"new")
            assert "needs gpulayer 0.8.0" in project.run("--after", "grid.0", "true")[2]
            assert "needs gpulayer 0.8.0" in project.cli("job", "rerun", "grid.0")[2]
            for job in ("grid.0", "cat"):
                assert project.cli("job", "cp", "--overwrite", f"{job}:.", ".")[0] == 0
                assert git(root, "status", "--short", "--branch") == "## main\n M model.py"
    finally:
        daemon.end()
