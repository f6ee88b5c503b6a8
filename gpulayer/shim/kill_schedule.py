"""Keep the times at which a shim sends SIGKILL. All times are monotonic.

    idle ── kill_within ──> grace ── begin_sweeps ──> killing ── reset, once the tree is gone ──> idle

In *grace*, the processes have had their stop signal, and get SIGKILL at `kill_at`. In *killing*, a *sweep* sends
SIGKILL to all of them. Sweeps are repeated at growing intervals, and processes that outlast them are reported.
"""

import time
from typing import Literal

# The backoff between repeated kills. Exits are noticed immediately regardless.
SWEEP_PAUSE_SECONDS = (0.01, 1.0)
UNKILLABLE_AFTER_SECONDS = 5.0
UNKILLABLE_AGAIN_SECONDS = 30.0


class KillSchedule:
    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self.phase: Literal["idle", "grace", "killing"] = "idle"
        self.kill_at: float | None = None
        """When the grace period ends, or has ended. None while idle."""
        self.sweep_at: float | None = None
        self.report_at: float | None = None
        """When to report the remaining processes as unkillable."""
        self._sweep_pause_seconds = SWEEP_PAUSE_SECONDS[0]

    @property
    def wake_times(self) -> tuple[float | None, ...]:
        return (self.sweep_at, self.report_at) if self.phase == "killing" else (self.kill_at,)

    def kill_within(self, seconds: float) -> None:
        """Begin a grace period, or shorten the current one. This never extends it."""
        kill_at = time.monotonic() + seconds
        self.kill_at = kill_at if self.kill_at is None else min(self.kill_at, kill_at)
        if self.phase == "idle":
            self.phase = "grace"

    def postpone(self, until: float) -> None:
        """Extend a grace period that has just ended."""
        self.kill_at = until

    def begin_sweeps(self, now: float) -> None:
        self.phase = "killing"
        self.report_at = now + UNKILLABLE_AFTER_SECONDS

    def plan_next_sweep(self) -> None:
        self.sweep_at = time.monotonic() + self._sweep_pause_seconds
        self._sweep_pause_seconds = min(self._sweep_pause_seconds * 2, SWEEP_PAUSE_SECONDS[1])

    def plan_next_report(self, now: float) -> None:
        self.report_at = now + UNKILLABLE_AGAIN_SECONDS
