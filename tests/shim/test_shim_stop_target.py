"""The stop target `top`, and the deadline that a run can read."""

import signal
import sys
import time
from pathlib import Path

import pytest

# Like a PyTorch loop, it needs its loader's worker to reach the step at which it saves.
TRAIN = """
import multiprocessing, os, signal, time

def load(batches):
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    while True:
        batches.send(batches.recv())

ours, theirs = multiprocessing.Pipe()
worker = multiprocessing.get_context("fork").Process(target=load, args=(theirs,))
worker.start()
theirs.close()
stops = []
signal.signal(signal.SIGTERM, lambda *_: stops.append(1))
ours.send(0), ours.recv()
open("ready", "w").close()
while not stops:
    time.sleep(0.01)
for step in range(10):
    time.sleep(0.01)
    ours.send(step), ours.recv()
print("saving", flush=True)
open("saved", "w").write(str(len(stops)))
os._exit(0)
"""
# As torchrun does, it starts a rank in a new session, and passes a signal to the rank's whole group.
TORCHRUN = """
import os, signal, subprocess, sys
rank = subprocess.Popen([sys.executable, *sys.argv[1:]], start_new_session=True)
signal.signal(signal.SIGTERM, lambda *_: os.killpg(rank.pid, signal.SIGTERM))
sys.exit(rank.wait())
"""


@pytest.mark.parametrize(
    "script",
    [
        "exec $PYTHON train.py",
        "$PYTHON train.py; touch next",
        "bash -c '$PYTHON train.py && touch next'; touch next",
        "trap : TERM; $PYTHON train.py | tee log",
        "$PYTHON train.py | while read line; do echo $line; done",
        "exec $PYTHON torchrun train.py",
        "$PYTHON torchrun train.py; touch next",
        "exec timeout 1h $PYTHON train.py",
    ],
)
def test_the_program_saves_before_its_workers_and_wrappers_are_signalled(new_attempt, script):
    attempt = new_attempt(stop_target="top", stop_grace_seconds=600)
    work = attempt.directory / "work"
    (work / "train.py").write_text(TRAIN)
    (work / "torchrun").write_text(TORCHRUN)
    attempt.shell(script, env={"PYTHON": sys.executable})
    attempt.file("ready")
    attempt.client.ask("stop")
    attempt.client.wait_for("gone")
    assert (work / "saved").read_text() == "1"
    assert not (work / "next").exists()


def test_a_script_that_is_the_program_runs_its_trap(new_attempt):
    attempt = new_attempt(stop_target="top", stop_grace_seconds=600)
    attempt.shell("trap 'exit 4' TERM; touch ready; while :; do sleep 0.1; done")
    attempt.file("ready")
    attempt.client.ask("stop")
    assert attempt.client.wait_for("exited")["code"] == 4


def test_a_paused_wrapper_is_killed_with_its_program_after_the_grace_period(new_attempt):
    attempt = new_attempt(stop_target="top", stop_grace_seconds=0.2)
    attempt.shell("(trap '' TERM; touch ready; exec sleep 300); true")
    attempt.file("ready")
    attempt.client.ask("stop")
    assert attempt.client.wait_for("exited")["signal"] == signal.SIGKILL
    attempt.client.wait_for("gone")
    assert not attempt.processes()


def test_a_run_reads_its_deadline_and_a_new_timeout_moves_it(new_attempt):
    attempt, before = new_attempt(timeout_seconds=1000), time.time()
    attempt.shell("echo $GPULAYER_DEADLINE $GPULAYER_DEADLINE_FILE > new; mv new told; exec sleep 300")
    at, path = attempt.file("told").split()
    assert before + 999 <= int(at) == int(Path(path).read_text()) <= time.time() + 1000
    assert attempt.client.ask("timeout", timeout_seconds=5000)["ok"]
    assert int(Path(path).read_text()) == pytest.approx(int(at) + 4000, abs=1)
    assert attempt.client.ask("timeout", timeout_seconds=None)["ok"]
    assert Path(path).read_text() == "9999999999\n"
    for fields in ({"timeout_seconds": "1h"}, {"timeout_seconds": -1}):
        assert attempt.client.ask("timeout", **fields)["error"]["code"] == "bad_request"
    assert attempt.client.ask("timeout")["error"]["code"] == "bad_request"
    attempt.client.ask("timeout", timeout_seconds=0.001)
    assert attempt.client.wait_for("exited")["ended_by"] == "timeout"
