"""A researcher queues trainings while she edits. Each result is of the code and the variables that its status names."""

import importlib.util
import json
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from tests.integration.conftest import ONE_GPU
from tests.integration.daemon import Daemon, wait_for
from tests.integration.run.repository import commit, git, write
from tests.integration.running import UNTIL_GO, Project
from tests.journeys.walk import FREE_PORTS, end_own_daemon, environment_of

pytestmark = [
    pytest.mark.full,
    pytest.mark.skipif(importlib.util.find_spec("torch") is None, reason="torch is not installed"),
]

TRAIN = """
import os, sys
import torch
from model import WIDTH

torch.manual_seed(int(os.environ.get("SEED", "0")))
rows = torch.tensor([[float(line)] for line in open("data/rows")])
model = torch.nn.Sequential(torch.nn.Linear(1, WIDTH), torch.nn.Linear(WIDTH, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=float(sys.argv[1]))
for _ in range(5):
    optimizer.zero_grad()
    loss = (model(rows) - 2 * rows).square().mean()
    loss.backward()
    optimizer.step()
os.makedirs("out", exist_ok=True)
torch.save(model.state_dict(), "out/ckpt.pt")
print("result", WIDTH, os.environ.get("SEED"), loss.item())
"""


@pytest.fixture
def project(tmp_path):
    daemon = Daemon(tmp_path, config=ONE_GPU)
    with closing(Project(daemon, tmp_path / "project")) as made:
        made.env = environment_of(daemon, tmp_path / "home") | FREE_PORTS
        yield made
    end_own_daemon(daemon)
    daemon.end()


def outcome(project, job):
    """Return a job's status and its line of results."""
    code, output, errors = project.cli("job", "wait", "--json", job)
    assert code == 0, errors
    lines = project.cli("job", "logs", job)[1].decode().splitlines()
    return json.loads(output), next(line for line in lines if line.startswith("result"))


def in_a_shell(project, tmp_path, commit_id, rate, seed):
    """Run a commit without gpulayer."""
    clone = tmp_path / commit_id
    if not clone.exists():
        git(tmp_path, "clone", "-q", str(project.directory), str(clone))
        git(clone, "checkout", "-q", commit_id)
        (clone / "data").symlink_to(project.directory / "data")
    env = project.env | ({"SEED": seed} if seed else {})
    return subprocess.check_output([sys.executable, "train.py", rate], cwd=clone, env=env, text=True).strip()


def test_each_result_is_of_what_its_status_names(project, tmp_path):
    write(project.directory, {"data/rows": "1\n2\n3\n"})
    files = {"train.py": TRAIN, "model.py": "WIDTH = 2", ".gitignore": "data\nout\ngo\n__pycache__\n"}
    first = commit(project.directory, files)
    project.queue("sh", "-c", UNTIL_GO)

    # Five variants wait for the one GPU. The last is attached to a terminal, whose connection is lost.
    def queue(name, *options, rate, seed):
        return project.queue("--name", name, *options, "python", "train.py", rate, env={"SEED": seed})

    queue("a", "--snapshot", rate="0.01", seed="1")
    queue("b", "--current-code", rate="0.02", seed="2")
    git(project.directory, "switch", "-qc", "wider")
    second = commit(project.directory, {"model.py": "WIDTH = 16"})
    queue("c", "--snapshot", rate="0.01", seed="3")
    queue("d", "--current-code", rate="0.02", seed="4")
    screen = project.screen("SEED=5 $GL run --name e --snapshot python train.py 0.03")
    screen.expect("waiting")
    screen.hang_up()
    last = commit(project.directory, {"model.py": "WIDTH = 128"})

    end_own_daemon(project.daemon)
    assert project.cli("job", "list")[0] == 0
    project.go()
    wait_for(lambda: project.cli("job", "list", "--json")[1].strip() == b"[]", seconds=180)

    submitted = {"a": (first, "0.01", "1"), "b": (first, "0.02", "2"), "c": (second, "0.01", "3")}
    submitted |= {"d": (second, "0.02", "4"), "e": (second, "0.03", "5")}
    results = {}
    for name, (commit_id, rate, seed) in submitted.items():
        status, results[name] = outcome(project, name)
        is_frozen = name in "ace"
        assert status["git"] == {"commit": commit_id, "dirty": False}
        assert [each["text"].rpartition(": ")[2] for each in status["warnings"]] == ([] if is_frozen else ["model.py"])
        assert results[name] == in_a_shell(project, tmp_path, commit_id if is_frozen else last, rate, seed)
        assert Path(status["workdir"], "out/ckpt.pt").exists()
    assert project.cli("job", "list", "--all")[1].count(b"[code changed]") == 2

    # A new terminal has no SEED.
    assert project.cli("job", "rerun", "a")[1].decode().strip() == results["a"]
    _, output, errors = project.cli("job", "rerun", "d")
    assert output.decode().strip() == in_a_shell(project, tmp_path, last, "0.02", None)
    assert "SEED (now unset)" in errors
    assert f"it has the commit {last[:12]}" in errors
    assert project.cli(*errors.rpartition("job: gpulayer ")[2].split()[:4])[1].decode().strip() == results["d"]
