"""A snapshot whose links release 0.9.0 has guessed is still of use."""

import subprocess
from contextlib import closing

from tests.compat.release import extract, upgrade
from tests.integration.daemon import Daemon
from tests.integration.run.repository import commit, declare_as_advised, write
from tests.integration.running import Project


def test_a_guessed_snapshot_is_repeated_and_followed_in_private_and_can_be_pruned(tmp_path):
    release = extract("0.9.0")
    daemon = release.start(Daemon(tmp_path))
    try:
        with closing(Project(daemon, tmp_path / "project")) as project:
            root = project.directory
            script = (
                "cat models/best.pt; echo -n + >> models/best.pt; echo -n + >> study.db; mkdir -p out; echo > out/w"
            )
            commit(root, {"train.sh": script, ".gitignore": "models/\n*.db\n"})
            write(root, {"models/best.pt": "base", "study.db": ""})
            run = [*release.command, "run", "--snapshot", "--name", "old", "sh", "train.sh"]
            subprocess.run(run, cwd=root, env=project.env, stdin=subprocess.DEVNULL, check=True)
            [snapshot] = root.glob(".gpulayer/runs/old-*")
            upgrade(daemon)

            assert 'links = ["study.db"]' in project.cli("job", "rerun", "old")[2]
            declare_as_advised(project.run("--after", "old", "true")[2])
            assert project.run("--after", "old", "cat", "models/best.pt", "out/w")[:2] == (0, b"base+\n")
            write(root, {"train.sh": "exit 1"})
            assert project.cli("job", "rerun", "old")[:2] == (0, b"base+")
            assert [(root / path).read_text() for path in ("models/best.pt", "study.db")] == ["base+", "++"]
            assert project.cli("job", "prune", "--free")[0] == 0
            assert not (snapshot / "out").exists()
    finally:
        daemon.end()
