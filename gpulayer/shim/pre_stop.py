"""Track a run's `--pre-stop` command, which the shim executes between a stop request and the stop signal.

The command is a child of the shim and part of the run's process tree, so it needs no daemon and cannot outlive the run.
"""

from __future__ import annotations

import os
import signal
from typing import NamedTuple

from gpulayer.shim import launch

# These stops cannot wait: another instance may start, the host is going down, or the daemon has given up on the run.
URGENT_REASONS = ("lease_expired", "shim_terminated", "start_hangs", "unknown_run", "supervisor_killed")


class PreStop(NamedTuple):
    command: launch.Command
    timeout_seconds: float


class RunningPreStop(NamedTuple):
    """An unreaped pre-stop command, and the stop that waits for it."""

    pre_stop: PreStop
    launched: launch.Launched
    until_boottime: float
    stop_signal: int
    grace_seconds: float

    def kill(self) -> None:
        """Kill the command and its process group, which may not exist yet."""
        for kill in (os.killpg, os.kill):
            try:
                kill(self.launched.pid, signal.SIGKILL)
            except OSError:
                pass  # no such group, or another user's process

    def describe_exit(self, status: int) -> str:
        """Return how the reaped command ended, for the log."""
        report = launch.parse_report(os.read(self.launched.report_fd, 65536))
        if report.failed_step:
            return f"failed: {launch.explain(self.pre_stop.command, report)[1]}"
        code = os.waitstatus_to_exitcode(status)
        if code < 0:
            return f"failed: killed by signal {-code}"
        return f"failed with exit code {code}" if code else "succeeded"
