"""P13 to P18 on whole daemons. A failure prints the arguments of `python -m tests.virtual` that repeat its event."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.forking.process import lend_server

ROOT = Path(__file__).parents[2]


def run(tmp_path, *arguments):
    with open(tmp_path / "daemons.log", "w") as log:
        command = [sys.executable, "-m", "tests.virtual", *arguments]
        env = os.environ | lend_server()
        done = subprocess.run(command, cwd=ROOT, env=env, stdout=subprocess.PIPE, stderr=log, text=True)
    assert done.returncode == 0, done.stdout + (tmp_path / "daemons.log").read_text()[-3000:]


def test_the_ordinary_events_of_a_lab_with_two_hosts(tmp_path):
    plans = [
        {"fault": "reboot", "seconds": 90},
        {"fault": "reboot", "seconds": 30, "drained": "leader", "victim": "follower"},
        {"fault": "boot-alone", "seconds": 90, "writes": True},
        {"fault": "cut", "seconds": 330, "victim": "follower", "trainings": "retries", "finishing": "others"},
        {"fault": "wrong-clock", "seconds": 45, "victim": "leader", "drained": "follower"},
    ]
    run(tmp_path, "--hosts=2", *(f"--plan={json.dumps(each)}" for each in plans))


def test_the_last_host_of_a_lab_is_awaited_although_no_leader_saw_its_shutdown(tmp_path):
    run(tmp_path, "--hosts=3", '--plan={"fault": "lab-reboot", "seconds": 30}')


def test_no_retry_starts_in_the_directory_of_a_run_whose_daemon_is_down(tmp_path):
    plan = {"fault": "daemon-restart", "seconds": 330, "victim": "follower", "trainings": "run", "finishing": "all"}
    run(tmp_path, "--hosts=2", f"--plan={json.dumps(plan)}")


def test_the_chores_of_a_lab_cost_no_file(tmp_path):
    chores = ("window", "drain", "full-disk", "large-input")
    run(tmp_path, "--hosts=2", *(f"--plan={json.dumps({'fault': each})}" for each in chores))


def test_a_cancelled_notebook_keeps_its_files_on_a_full_disk(tmp_path):
    run(tmp_path, "--hosts=1", '--plan={"fault": "cancel"}')


def test_a_stateful_notebook_never_starts_empty(tmp_path):
    run(tmp_path, "--hosts=1", '--plan={"fault": "resume"}', '--plan={"fault": "lost-directory"}')


@pytest.mark.full
@pytest.mark.parametrize("fault", ["resume", "lost-directory"])
def test_a_power_cut_does_not_let_a_resumed_or_loaded_notebook_start_empty(tmp_path, fault):
    run(tmp_path, "--hosts=2", f"--plan={json.dumps({'fault': fault, 'victim': 'stateful'})}")


def test_a_few_random_events(tmp_path):
    run(tmp_path, "--seed=2", "--hosts=3", "--events=2")


@pytest.mark.full
def test_a_retry_behind_a_partition_finishes_the_shared_directory(tmp_path):
    plan = {"fault": "cut", "seconds": 330, "trainings": "workdir", "finishing": "all"}
    run(tmp_path, "--hosts=3", f"--plan={json.dumps(plan)}")


@pytest.mark.full
@pytest.mark.parametrize("seed", range(3, 13))
def test_random_events_cost_no_work(tmp_path, seed):
    run(tmp_path, f"--seed={seed}")


@pytest.mark.full
@pytest.mark.parametrize("victim", ["stateful", "follower"])
def test_a_restore_from_before_a_move_costs_no_file(tmp_path, victim):
    run(tmp_path, "--hosts=2", f"--plan={json.dumps({'fault': 'restore', 'victim': victim})}")
