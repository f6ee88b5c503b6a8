"""Decide when to measure the sandboxes of a node, and which attempts to stop for their size. Pure.

Measuring walks every file, so it is driven by the disk's free space, which is cheap to read.
"""

import math
from collections.abc import Mapping

from gpulayer.model.ids import AttemptId
from gpulayer.model.jobs.replicas.replica import Assignment
from gpulayer.model.reasons.files import filling_disk, sandbox_full
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.units import Instant

MIB = 2**20
# A sandbox with a limit is measured at least this often, because other processes may free what it takes.
MEASURE_SECONDS = 30.0
# How long before the disk would reach its floor the sandboxes are watched, the guard is alert, and one is stopped.
# The last is under three polls, because a longer forecast kills a job whose save would have ended in time.
WATCH_SECONDS, ALERT_SECONDS, STOP_SECONDS = 30.0, 10.0, 0.35
# Both are exact in binary, so that rounding cannot repeat a tick.
POLL_SECONDS, ALERT_POLL_SECONDS = 1.0, 0.125
# An alert outlasts a writer's pauses, in which its growth so far would otherwise be forgotten.
PAUSE_SECONDS = 2.0
# A sandbox is to blame only if it has grown by this much, and by this share of what the disk has lost.
GROWTH_MIN, GROWTH_SHARE = 16 * MIB, 0.25


class SandboxGuard:
    def __init__(self, floor_bytes: int) -> None:
        self._floor = floor_bytes
        self._last: tuple[int, Instant] | None = None
        self._free = 0
        self._rate = 0.0
        self._measured: dict[AttemptId, tuple[int, int, Instant]] = {}
        """The size of each sandbox, the free space at that time, and the time."""
        self._watched: dict[AttemptId, tuple[int, int]] = {}
        """The same, from when the disk came into danger."""
        self._is_watching = False
        self._alert_until = -math.inf

    def poll_seconds(self, now: Instant) -> float:
        return ALERT_POLL_SECONDS if now < self._alert_until else POLL_SECONDS

    def to_measure(self, live: Mapping[AttemptId, Assignment], free: int, now: Instant) -> list[AttemptId]:
        """Take the disk's free bytes."""
        before, at = self._last or (free, now)
        self._last, self._free, self._rate = (
            (free, now),
            free,
            max(0.0, (before - free) / (now - at) if now > at else 0),
        )
        self._measured = {id: each for id, each in self._measured.items() if id in live}
        if self._rate and free - self._rate * ALERT_SECONDS < self._floor:
            self._alert_until = now + PAUSE_SECONDS
        self._is_watching = now < self._alert_until or free - self._rate * WATCH_SECONDS < 2 * self._floor
        self._watched = {id: each for id, each in self._watched.items() if id in live and self._is_watching}
        return [id for id, instance in live.items() if self._is_due(id, instance, now)]

    def _is_due(self, id: AttemptId, instance: Assignment, now: Instant) -> bool:
        size, free, at = self._measured.get(id, (0, math.inf, -math.inf))
        limit = instance.sandbox_mib_max * MIB
        lost = free - self._free
        if self._is_watching and (id not in self._watched or lost > MIB):
            return True
        return limit > 0 and (size + lost > limit or now - at >= MEASURE_SECONDS)

    def to_stop(
        self, live: Mapping[AttemptId, Assignment], sizes: Mapping[AttemptId, int], now: Instant, freeable: int = 0
    ) -> dict[AttemptId, Reason]:
        """Take the sizes that `to_measure` has asked for, and the bytes that the disk budget can still free."""
        found = {}
        growth = dict[AttemptId, int]()
        for id, size in sizes.items():
            self._measured[id], instance = (size, self._free, now), live[id]
            if 0 < (limit := instance.sandbox_mib_max * MIB) < size:
                found[id] = sandbox_full(size, limit)
            elif self._is_watching:
                first_size, first_free = self._watched.setdefault(id, (size, self._free))
                least = max(GROWTH_MIN, GROWTH_SHARE * (first_free - self._free))
                growth |= (
                    {id: size - first_size} if size - first_size >= least and size > instance.disk_mib * MIB else {}
                )
        assert self._last is not None
        # A slow walk delays the next round too.
        if growth and self._free + freeable - self._rate * (STOP_SECONDS + 2 * (now - self._last[1])) < self._floor:
            id = max(growth, key=growth.__getitem__)
            found[id] = filling_disk(sizes[id])
        return found
