"""The two times at which a shim stops its run without being asked, and the timer that wakes it then.

    timeout    `--timeout`, which counts from the start of the attempt's first run
    lease      for `--stop-after`: the daemon renews it while it reaches the leader. When it has expired, the leader may
               start the replica on another node.

All times are of CLOCK_BOOTTIME, so the time during which a host is suspended counts.
"""

import ctypes
import math
import os

from gpulayer.shim import linux

_LIBC = ctypes.CDLL(None, use_errno=True)
# Resolved here, so that the spawner does it once for all shims.
_timerfd_create = _LIBC.timerfd_create
_timerfd_settime = _LIBC.timerfd_settime
_TimerSetting = ctypes.c_long * 4
_TIMERFD_ABSOLUTE = 1


class TimeLimits:
    def __init__(self, timeout_seconds: float | None, started_boottime: float | None) -> None:
        """Raises OSError."""
        self.timeout_seconds = timeout_seconds
        self.started_boottime = started_boottime
        """When the attempt's first run started."""
        self.lease_until_boottime: float | None = None
        self.timer_fd: int = _timerfd_create(linux.CLOCK_BOOTTIME, os.O_CLOEXEC | os.O_NONBLOCK)
        if self.timer_fd < 0:
            raise _error_of("timerfd_create")

    @property
    def timeout_at_boottime(self) -> float | None:
        if self.timeout_seconds is None or self.started_boottime is None:
            return None
        return self.started_boottime + self.timeout_seconds

    def has_timed_out(self) -> bool:
        return is_over(self.timeout_at_boottime)

    def has_lease_expired(self) -> bool:
        return is_over(self.lease_until_boottime)

    def timeout_text(self) -> str:
        return f"the attempt's timeout of {self.timeout_seconds:g} s has expired"

    def set_timer(self, *times_boottime: float | None) -> None:
        """Make `timer_fd` readable at the earliest of these times. Without any, disarm the timer."""
        times = [at for at in times_boottime if at is not None]
        fraction, whole = math.modf(max(min(times), 0.001)) if times else (0.0, 0.0)
        # struct itimerspec: the interval (none), then the expiry time. All zeros disarm the timer.
        setting = _TimerSetting(0, 0, int(whole), int(fraction * 1e9))
        if _timerfd_settime(self.timer_fd, _TIMERFD_ABSOLUTE, ctypes.byref(setting), None) != 0:
            raise _error_of("timerfd_settime")

    def take_expiry(self) -> bool:
        """Read the timer. Return False if it has been set again since it became readable."""
        try:
            os.read(self.timer_fd, 8)
        except BlockingIOError:
            return False
        return True


def is_over(deadline_boottime: float | None) -> bool:
    # Allow for the rounding of the timer's deadline to nanoseconds.
    return deadline_boottime is not None and linux.boot_time() >= deadline_boottime - 1e-6


def _error_of(call: str) -> OSError:
    return OSError(ctypes.get_errno(), f"{call}: {os.strerror(ctypes.get_errno())}")
