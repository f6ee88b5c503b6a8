"""Compute the delay before a replica's next run, or before a batch's retry.

`failures` counts consecutive short runs. It is stored in each run's marker, so a daemon restart does not reset it.
"""

from gpulayer.model.units import Duration

# One crash costs a second, a crash loop starts twice a minute, and a fixed cause is noticed within 30 s.
FIRST_DELAY = Duration(1.0)
LONGEST_DELAY = Duration(30.0)

# A run that lasts twice the longest delay is not in a crash loop.
STEADY_AFTER = Duration(60.0)

_DOUBLINGS_MAX = 5  # 2**5 exceeds LONGEST_DELAY


def failures_after(failures: int, uptime_seconds: float) -> int:
    """Return the failure count after a run that was up for `uptime_seconds` (0 if it was never executed)."""
    assert failures >= 0
    return 1 if uptime_seconds > STEADY_AFTER else failures + 1


def delay(failures: int) -> Duration:
    """Return the delay between two runs: 1, 2, 4, 8, 16, 30, 30, ... seconds."""
    assert failures >= 1
    doublings = min(failures - 1, _DOUBLINGS_MAX)
    return Duration(min(FIRST_DELAY * 2.0**doublings, LONGEST_DELAY))
