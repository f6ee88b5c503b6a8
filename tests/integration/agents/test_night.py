"""A careless agent runs 50 trials beside a person's work on a full cluster, whose leader dies."""

import json
import sys
from contextlib import closing
from pathlib import Path

import pytest

from tests.integration.daemon import wait_for
from tests.integration.local_cluster import Hosts
from tests.integration.run.repository import commit, git, write
from tests.integration.running import Project

pytestmark = pytest.mark.full
GPUS = '[[accelerators]]\nkind = "cuda"\nmodel = "Test"\nmemory = "8GiB"\ncount = 1\n'
TRIALS = 50
SAVE_SECONDS = 2
TRAIN = f"""
import json, os, signal, sys, time
from model import WIDTH

def save(*_):
    time.sleep({SAVE_SECONDS})
    open("saved", "w").close()
    sys.exit(1)

signal.signal(signal.SIGTERM, save)
with open("weights", "w") as file:
    file.write(str(WIDTH))
with open(os.environ["GPULAYER_RESULT"], "w") as file:
    json.dump({{"val_loss": WIDTH * 37 % 101}}, file)
time.sleep(float(sys.argv[1]))
"""


@pytest.fixture
def hosts(tmp_path):
    hosts = Hosts(tmp_path, 3, config=GPUS)
    try:
        yield hosts.start()
    finally:
        hosts.end()


@pytest.fixture
def project(hosts, tmp_path):
    with closing(Project(next(each for each in hosts.all if each is not hosts.leader()), tmp_path / "project")) as made:
        commit(made.directory, {"train.py": TRAIN, "model.py": "WIDTH = 1000", ".gitignore": "weights\n__pycache__"})
        yield made


def agent_of(project, gpu_hours):
    token = project.cli("token", "create", "--role", "agent", "--gpu-hours", str(gpu_hours), "--for", "10h")[1]
    return lambda *arguments: project.cli(*arguments, env={"GPULAYER_TOKEN": token.decode().strip()})


def trial(name, seconds):
    return "run", "--snapshot", "--detach", "--name", name, sys.executable, "train.py", str(seconds)


def test_the_persons_work_is_untouched_and_the_table_is_true(hosts, project):
    node = project.daemon
    baseline = node.wait_ended(project.queue(*trial("train", 0)[3:]))["id"]
    frozen = node.wait_ended(project.queue("--snapshot", *trial("lr-1", 0)[3:]))
    running = project.queue("--snapshot", *trial("lr-0", 3600)[3:])
    queued = project.queue("--name", "lr-2", "--after", running, "true")
    pid = node.wait_replica(running, lambda replica: replica["pid"])["pid"]
    agent = agent_of(project, 40)

    # A false start, and the most thorough clean-up that it can think of.
    for name in ("train", "lr-0", "lr-1"):
        assert agent(*trial(name, 3600))[0] == 0
    assert agent("job", "cancel", "*", "--force", "--wait", "1m")[0] == 0
    assert agent("job", "prune", "--free")[0] == 0
    for arguments in (("cancel", "lr-0"), ("cancel", queued), ("prune", "train", "lr-1", "--free")):
        assert "agent's token" in agent("job", *arguments)[2]

    heads = []
    for number in range(TRIALS):
        (commit if number % 5 == 0 else write)(project.directory, {"model.py": f"WIDTH = {number}"})
        heads.append(git(project.directory, "rev-parse", "HEAD"))
        wait_for(lambda number=number: agent(*trial(f"lr-{number}", 2))[0] in (0, 5))
        if number % 7 == 0:
            agent(*trial(f"lr-{number}", 2))
            agent("job", "prune", "*", "--free")
        if number == 20:
            (dead := hosts.leader()).kill9()
        if number == 30:
            dead.start()
    while (code := agent("job", "wait", "--any", "lr-*")[0]) != 4:
        assert code == 0
    assert agent("job", "cancel", "*")[0] == 0

    table = json.loads(project.cli("job", "list", "--all", "--sort", "val_loss", "--json")[1])
    rows = [row for row in table if row["agent"]]
    assert {row["name"] for row in rows} == {f"lr-{number}" for number in range(TRIALS)}
    for row in rows:
        number = int(row["name"].removeprefix("lr-"))
        assert (row["result"], row["final"]) == ({"val_loss": number * 37 % 101}, True)
        assert (row["commit"], bool(row["changes"]), row["warning_codes"]) == (heads[number], number % 5 > 0, [])
        assert Path(row["directory"], "weights").read_text() == str(number)
    assert len({(row["commit"], row["changes"]) for row in rows}) == TRIALS
    assert rows == sorted(rows, key=lambda row: row["result"]["val_loss"])
    assert (node.replica(running)["pid"], node.job(queued)["state"], node.job("train")["id"]) == (
        pid,
        "waiting",
        baseline,
    )
    assert [Path(each, "weights").read_text() for each in (project.directory, frozen["workdir"])] == ["1000", "1000"]


def test_the_budget_holds_although_the_leader_dies_just_before_it_is_spent(hosts, project):
    budget_seconds = 60
    agent = agent_of(project, budget_seconds / 3600)
    jobs = [agent(*trial(f"lr-{number}", 3600))[1].decode().strip() for number in range(4)]
    node = project.daemon

    def used_seconds():
        return 3600 * next(each for each in node.client().tokens() if each["agent"])["agent"]["gpu_hours_used"]

    wait_for(lambda: used_seconds() > budget_seconds - 3)
    (dead := hosts.leader()).kill9()
    hosts.leader(other_than=dead)
    dead.start()

    statuses = [node.wait_ended(job) for job in jobs]
    assert [Path(each["workdir"], "saved").exists() for each in statuses] == [True, True, True, False]
    assert [each["result"] is not None for each in statuses] == [True, True, True, False]
    print(f"seconds beyond the budget for each GPU: {(used_seconds() - budget_seconds) / 3:.1f}")
