"""Recognize a *notebook*: foreign processes of the daemon's own user that hold memory of a GPU, but are idle. Pure.

That user's `gpulayer run` may start beside them. For every other job, the GPU stays taken.
"""

import math
from collections.abc import Mapping

from gpulayer.model.nodes.inventory import DeviceReading
from gpulayer.model.units import Instant

IDLE_SECONDS = 60.0
# The driver's utilization still shows a job that has just ended.
SETTLE_SECONDS = 3.0
# Drawing a desktop keeps a GPU slightly busy.
DESKTOP_BUSY_PERCENT = 10


class NotebookWatch:
    """Follows one GPU. `idle_mib` is its notebook's memory, or 0."""

    def __init__(self) -> None:
        self.idle_mib = 0
        self._memory_mib: Mapping[int, int | None] = {}
        self._active_at = Instant(0.0)
        self._held_at = -math.inf

    def observe(self, gpu: DeviceReading, memory_mib: Mapping[int, int | None], now: Instant, *, is_held: bool) -> None:
        """`memory_mib` has the foreign processes by pid. It is empty unless all are the user's own."""
        if is_held:
            self._held_at = now
        # Beside a job, only a change of its memory shows that a notebook has woken.
        is_load_of_job = bool(self.idle_mib) and now < self._held_at + SETTLE_SECONDS
        if memory_mib != self._memory_mib or not (is_load_of_job or _is_quiet(gpu)):
            self._active_at = now
        self._memory_mib = memory_mib
        is_idle = now - self._active_at >= IDLE_SECONDS
        self.idle_mib = _shareable_mib(gpu, memory_mib) if is_idle else 0


def _is_quiet(gpu: DeviceReading) -> bool:
    """A MIG instance reports no utilization, and so is never quiet."""
    limit = DESKTOP_BUSY_PERCENT if gpu.desktop_mib else 0
    return gpu.busy_percent is not None and gpu.busy_percent <= limit


def _shareable_mib(gpu: DeviceReading, memory_mib: Mapping[int, int | None]) -> int:
    """Return the processes' memory if a job could use at least half of the GPU beside them, and otherwise 0."""
    if gpu.is_exclusive or None in memory_mib.values():
        return 0
    total_mib = sum(mib or 0 for mib in memory_mib.values())
    return total_mib if 2 * (total_mib + gpu.desktop_mib) <= gpu.memory_mib else 0
