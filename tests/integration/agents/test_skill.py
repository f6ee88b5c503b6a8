"""Every command of SKILL.md, on a workstation that has no daemon yet."""

import csv
import io
import os
import re
import shlex
import sys
from contextlib import closing
from pathlib import Path

from tests.integration.conftest import ONE_GPU
from tests.integration.daemon import Daemon
from tests.integration.run.repository import commit, write
from tests.integration.running import Project
from tests.journeys.walk import FREE_PORTS, end_own_daemon, environment_of

TRAIN = """
import sys, time
while not os.path.exists(os.environ["GO"]):
    time.sleep(0.05)
open("best.pt", "w").write("of a trial")
report(val_loss=float(sys.argv[2]), accuracy=1 - float(sys.argv[2]))
"""


def test_every_command_of_the_skill_works_with_an_agents_token(tmp_path):
    daemon = Daemon(tmp_path, config=ONE_GPU)
    try:
        with closing(Project(daemon, tmp_path / "project")) as project:
            project.env = environment_of(daemon, tmp_path / "home") | FREE_PORTS | {"GO": str(tmp_path / "go")}
            project.env["PATH"] = os.pathsep.join([os.path.dirname(sys.executable), project.env["PATH"]])
            follow_skill(project, tmp_path / "go")
    finally:
        end_own_daemon(daemon)
        daemon.end()


def follow_skill(project, go):
    skill = project.cli("job", "skill")[1].decode()
    write(project.directory, {".gitignore": "*.pt", "best.pt": "hers", "data/train.txt": "", "evaluate.py": ""})
    head = commit(project.directory, {"train.py": re.search(r"```python\n(.*?)```", skill, re.S)[1] + TRAIN})
    code, token, errors = project.cli("token", "create", "--role", "agent", "--gpu-hours", "40", "--for", "10h")
    assert (code, "private = true" in errors) == (0, True), errors
    write(project.directory, {"pyproject.toml": re.search(r"```toml\n(.*?)```", skill, re.S)[1]})
    assert "private = true" not in project.cli("token", "create", "--role", "agent", "--for", "1h")[2]
    project.env["GPULAYER_TOKEN"] = token.decode().strip()

    outputs = []
    for line in "".join(re.findall(r"```sh\n(.*?)```", skill, re.S)).splitlines():
        command = project.start(*shlex.split(line.replace("/tmp/", f"{go.parent}/"))[1:], text=True)
        if "--any" in line:
            assert "is waiting" in command.stderr.readline()
            go.touch()
        output, errors = command.communicate()
        assert command.returncode == 0, (line, errors)
        outputs.append(output)

    assert "40 of 40 GPU-hours left" in outputs[0]
    assert "lr-1e-3\n" in outputs
    rows = list(csv.DictReader(io.StringIO(outputs[-1])))
    assert [row["after"] for row in rows if row["name"] == "eval"] == ["lr-3e-4"]
    trials = [row["name"] for row in rows if row["name"] not in ("eval", "lr-3e-4-rerun")]
    assert trials == ["seeds", "lr-3e-4", "lr-1e-3", "seeds", "seeds"]
    assert {row["commit"] for row in rows} == {head}
    assert [Path(each, "best.pt").read_text() for each in (project.directory, rows[0]["directory"])] == [
        "hers",
        "of a trial",
    ]
