"""Measure how late the event loop wakes its tasks."""

from collections import deque

import trio

from gpulayer.runtime.ticks import next_tick_at

POLL_SECONDS = 1.0
# One minute of samples.
SAMPLES_KEPT = 60


class LagMonitor:
    """Samples the lag of the event loop that runs it."""

    def __init__(self) -> None:
        self._late: deque[float] = deque(maxlen=SAMPLES_KEPT)
        self.count = 0
        self.sum_seconds = 0.0

    async def run(self) -> None:
        """Sample until cancelled."""
        while True:
            due = next_tick_at(POLL_SECONDS)
            await trio.sleep_until(due)
            self._late.append(max(0.0, trio.current_time() - due))
            self.count, self.sum_seconds = self.count + 1, self.sum_seconds + self._late[-1]

    def quantile(self, part: float) -> float:
        """Return a quantile of the last minute's lag in seconds, or 0.0 before the first sample."""
        if not self._late:
            return 0.0
        ordered = sorted(self._late)
        return ordered[min(len(ordered) - 1, int(len(ordered) * part))]
