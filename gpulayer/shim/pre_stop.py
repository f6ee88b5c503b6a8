"""Execute a run's `--pre-stop` command between a stop request and the stop signal.

The command is a child of the shim and part of the run's process tree, so it needs no daemon and cannot outlive the run.
"""

import os
import signal
from typing import NamedTuple

from gpulayer.shim import launch, linux
from gpulayer.shim.output import Output
from gpulayer.shim.requests import PreStopCommand

# These stops cannot wait: another instance may start, the host is going down, or the daemon has given up on the run.
URGENT_REASONS = ("lease_expired", "shim_terminated", "start_hangs", "unknown_run", "supervisor_killed")


class Stop(NamedTuple):
    signal: int
    grace_seconds: float


class PreStop:
    """A pre-stop command that has not been reaped, and the stop that waits for it."""

    def __init__(self, wanted: PreStopCommand, output: Output, stop: Stop) -> None:
        """Fork the command. Raises OSError."""
        self._command = wanted.command
        self._output = output
        self.pid, self._report_fd = output.launch(wanted.command)
        self.timeout_seconds = wanted.timeout_seconds
        self.until_boottime = linux.boot_time() + wanted.timeout_seconds
        self.stop = stop

    def kill(self, why: str) -> None:
        """Kill the command and its process group, which may not exist yet."""
        for kill in (os.killpg, os.kill):
            try:
                kill(self.pid, signal.SIGKILL)
            except OSError:
                pass  # no such group, or another user's process
        self._finish(why)

    def reaped(self, status: int) -> None:
        """Log how the command ended."""
        report = launch.parse_report(os.read(self._report_fd, 65536))
        code = os.waitstatus_to_exitcode(status)
        if report.failed_step:
            self._finish(f"failed: {launch.explain(self._command, report)[1]}")
        elif code < 0:
            self._finish(f"failed: killed by signal {-code}")
        else:
            self._finish(f"failed with exit code {code}" if code else "succeeded")

    def _finish(self, result: str) -> None:
        os.close(self._report_fd)
        self._output.drain()
        self._output.note(f"the pre-stop command {result}")


def begin(wanted: PreStopCommand, output: Output, stop: Stop) -> PreStop | None:
    """Start the command, or log why it cannot start."""
    output.note("running the pre-stop command")
    try:
        return PreStop(wanted, output, stop)
    except OSError as error:
        output.note(f"the pre-stop command failed to start: {error.strerror}")
        return None
