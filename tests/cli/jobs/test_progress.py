"""Test the progress that `submit` reports during a long wait."""

import subprocess
from subprocess import PIPE

import pytest

from tests.integration.daemon import Daemon
from tests.wording import pin


@pytest.mark.full
def test_a_long_wait_prints_the_logs_hint_once(daemon: Daemon) -> None:
    """Only the log distinguishes a model that loads slowly from one that hangs."""
    done = daemon.cli("submit", "--service", "--name", "slow", "--wait", "12s", "--", "sleep", "300")
    daemon.cli("job", "cancel", "slow", "--wait", "60s")
    assert done.returncode == 124
    lines = done.stderr.splitlines()
    reminders = [place for place, line in enumerate(lines) if line.startswith("still waiting: replica 0 is starting")]
    assert len(reminders) == 1, done.stderr  # an unchanged reminder repeats only after a minute
    hint = lines[reminders[0] + 1]
    assert "gpulayer job logs slow -f" in hint
    assert lines.count(hint) == 1
    pin(hint)


def test_an_attached_batch_reports_that_a_drain_starts_it_over(daemon: Daemon) -> None:
    command = [*daemon.command, "submit", "--name", "work", "--", "sh", "-c", "echo begun; exec sleep 300"]
    env = daemon.env | {"GPULAYER_DATA_DIR": str(daemon.data_dir)}
    with subprocess.Popen(command, env=env, cwd=daemon.home, stdout=PIPE, stderr=PIPE, text=True) as submit:
        try:
            assert submit.stdout is not None
            assert submit.stdout.readline() == "begun\n"
            assert daemon.cli("node", "drain", "n1", "--deadline", "0s", "--wait").returncode == 0
            assert daemon.cli("node", "uncordon", "n1").returncode == 0
            assert submit.stdout.readline() == "begun\n"
        finally:
            daemon.cli("job", "cancel", "work", "--wait", "60s")
            _, told = submit.communicate(timeout=60)
    (line,) = (line for line in told.splitlines() if "work.0" in line)
    pin(line)
