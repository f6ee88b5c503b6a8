"""The shim runs the pre-stop command before the stop signal, within its time limit and the lease."""

import signal
import time

import pytest

from gpulayer.runtime.process.adoption import output_tail

HANGS = "echo > began; sleep 600"


def start(attempt, pre_stop, seconds=600):
    assert attempt.start("/bin/sleep", "600", env={"WHO": "me"}, pre_stop=pre_stop, pre_stop_timeout_seconds=seconds)[
        "ok"
    ]


def finish(attempt):
    """Wait until no process is left, and return how the run ended and its log."""
    exited = attempt.client.wait_for("exited")
    attempt.client.wait_for("gone")
    assert not attempt.processes()
    return (exited["ended_by"], exited["signal"]), output_tail(attempt.directory / "logs")


def test_the_signal_waits_for_the_command_which_runs_once(attempt):
    start(attempt, "echo bye $WHO; echo > began; until test -e go; do sleep 0.01; done; sleep 600 & exit 3")
    attempt.client.ask("stop", reason="cancelled")
    attempt.file("began")
    attempt.client.ask("stop", reason="again")
    assert attempt.client.ask("hello")["run"]["stopping"] == "cancelled"
    (attempt.directory / "work" / "go").touch()
    end, log = finish(attempt)
    assert end == ("stop:cancelled", signal.SIGTERM)
    assert log.count(b"running the pre-stop") == log.count(b"bye me") == log.count(b"failed with exit code 3") == 1


def test_a_command_that_hangs_is_killed_at_its_limit_also_after_the_jobs_timeout(new_attempt):
    attempt = new_attempt(timeout_seconds=0.05)
    start(attempt, HANGS, seconds=0.1)
    end, log = finish(attempt)
    assert end == ("timeout", signal.SIGTERM)
    assert b"timed out after 0.1 s" in log


@pytest.mark.parametrize("is_stopping", [False, True])
def test_the_end_of_the_lease_does_not_wait_for_the_command(attempt, is_stopping):
    start(attempt, HANGS)
    if is_stopping:
        attempt.client.ask("stop", reason="cancelled")
        attempt.file("began")
    attempt.client.ask("lease", until_boottime=time.clock_gettime(time.CLOCK_BOOTTIME))
    end, log = finish(attempt)
    assert end[0] == ("stop:cancelled" if is_stopping else "stop:lease_expired")
    assert (b"pre-stop" in log) == is_stopping


def test_a_run_that_the_command_ends_counts_as_stopped(attempt):
    attempt.shell("until test -e began; do sleep 0.01; done", pre_stop=HANGS, pre_stop_timeout_seconds=600)
    attempt.client.ask("stop", reason="cancelled")
    assert finish(attempt)[0] == ("stop:cancelled", None)


def test_a_command_that_cannot_start_does_not_prevent_the_stop(attempt):
    start(attempt, "true")
    (attempt.directory / "work").rmdir()
    attempt.client.ask("stop", reason="cancelled")
    end, log = finish(attempt)
    assert end == ("stop:cancelled", signal.SIGTERM)
    assert b"cannot enter the working directory" in log
