"""The shim spares a stopping run while it writes a save, and only then."""

import sys
import time

import pytest

from gpulayer.core.replica.checkpoint_files import CheckpointEntry
from gpulayer.shim import saves

GRACE = 1.0
WRITES = "for n in range(6): open(f'{n}.pt', 'w').close(); time.sleep(0.4)"
# The parent of a vfork sleeps as uninterruptibly as a process in fsync.
SYNCS = """
open('model.pt', 'w').close(); os.mkfifo('../disk'); os.system('(sleep 3; : > ../disk) &')
os.posix_spawn('/bin/true', ['true'], {}, file_actions=[(os.POSIX_SPAWN_OPEN, 9, '../disk', os.O_RDONLY, 0)])
"""
ELSEWHERE = "f = open('../%s', 'w')\nfor n in range(12): f.truncate(n << 21); time.sleep(0.2)"


def full(*values, id):
    return pytest.param(*values, id=id, marks=pytest.mark.full)


@pytest.fixture
def stopping(new_attempt, tmp_path):
    def start(on_signal, timeout_seconds=None, **changes):
        (directory := tmp_path / "ckpt").mkdir()
        rules = saves.SaveRules(str(directory), 900, 900, 1.2, False)._replace(**changes)
        attempt = new_attempt(stop_grace_seconds=GRACE, timeout_seconds=timeout_seconds, save=rules._asdict())
        program = f"""import os, signal, time
signal.pthread_sigmask(signal.SIG_BLOCK, [15])
idle = open('{directory}/idle.db', 'w'); time.sleep(0.05)
print(file=open('up', 'w'), flush=True); os.chdir('{directory}'); signal.sigwait([15])
{on_signal}"""
        assert attempt.start(sys.executable, "-c", program, is_last=True)["ok"]
        attempt.file("up")
        if timeout_seconds is None:
            attempt.client.ask("stop", reason="preempted")
        return attempt.client

    return start


@pytest.mark.parametrize(
    ("on_signal", "signal"),
    [
        pytest.param(WRITES, None, id="pauses"),
        pytest.param(WRITES.replace(".pt", ".log"), 9, id="logs"),
        full("time.sleep(3)", 9, id="nothing"),
        full("f = open('model.pt', 'w'); time.sleep(3)", None, id="open"),
        full("open('model.pt', 'w').close(); time.sleep(9)", 9, id="finished"),
        full(SYNCS, None, id="fsync"),
        full(ELSEWHERE % "tmpx1", None, id="temporary"),
        full(ELSEWHERE % "video.mp4", 9, id="output"),
    ],
)
def test_only_a_save_outlasts_the_grace_period(stopping, on_signal, signal):
    assert stopping(on_signal).wait_for("exited")["signal"] == signal


@pytest.mark.full
@pytest.mark.parametrize("rules", [{"seconds_max": 1.5}, {"timeout_seconds": 1, "overtime_seconds": 1.5}])
def test_a_save_ends_with_its_time(stopping, rules):
    assert stopping(WRITES, **rules).wait_for("exited")["signal"] == 9


@pytest.mark.full
@pytest.mark.parametrize("cause", ["lease", "limit", "force"])
def test_a_save_is_cut(stopping, cause):
    client = stopping(WRITES)
    client.wait_for("saving")
    operation, fields = {
        "lease": ("lease", {"until_boottime": time.clock_gettime(time.CLOCK_BOOTTIME)}),
        "limit": ("limit_save", {"seconds": GRACE}),
        "force": ("stop", {"signal": "KILL"}),
    }[cause]
    client.ask(operation, **fields)
    assert client.wait_for("exited")["signal"] == 9


def test_a_save_goes_on_when_a_shutdown_terminates_the_shim(stopping):
    client = stopping(WRITES)
    client.wait_for("saving")
    client.ask("stop", reason="shim_terminated")
    assert client.wait_for("exited")["signal"] is None


def test_the_shim_and_the_copies_agree_on_logs():
    suffixes = ("log", "txt", "csv", "jsonl", "out", "err", "wandb", "lock", "json", "pt", "log.pt")
    for name in ("events.out.tfevents.1", *(f"a.{suffix}" for suffix in suffixes)):
        assert saves.is_log(name) != CheckpointEntry(name.encode(), "file").is_saved_state
