"""Summarize how soon a node's GPUs could be had by any need, so that a search visits only the promising nodes."""

import math
from collections.abc import Iterable
from typing import NamedTuple

from gpulayer.core.placement.room.durations import task_seconds_at_least
from gpulayer.model.jobs.replicas.replica import Assignment
from gpulayer.model.scheduling.pool import surplus
from gpulayer.model.scheduling.quota import milli_of
from gpulayer.model.state.cluster import ClusterState


class Occupancy(NamedTuple):
    """Amounts are in thousandths of a GPU. An instance without GPUs counts as one thousandth."""

    stopping: int
    stoppable: int
    """Preemptible work, and the services that have replicas above their minimum."""
    permanent: int
    """The other services, which can at most move."""
    timed: tuple[tuple[float, int], ...]
    """The batch work that has a time limit or a measured length, with its end, earliest first."""
    untimed: tuple[int, ...]
    """The other batch work, largest first."""
    running: int
    """Everything that is not stopping."""

    @property
    def is_all_permanent(self) -> bool:
        return not (self.stopping or self.stoppable or self.timed or self.untimed)

    def seconds_until(self, lacking_milli: int, now_utc: float, guessed_seconds: float) -> float:
        """Return a lower bound on the wait until batch work has released this much, or infinity if it never has."""
        if lacking_milli <= 0:
            return 0.0
        least = math.inf
        for at_utc, milli in ((now_utc, 0), *self.timed):
            lacking_milli -= milli
            if lacking_milli > 0 and not self.untimed:
                continue
            seconds = max(0.0, at_utc - now_utc)
            left = lacking_milli
            for untimed in self.untimed:
                if left > 0:
                    seconds = seconds + guessed_seconds
                    left = left - untimed
            if left <= 0:
                least = min(least, seconds)
            if lacking_milli <= 0:
                break
        return least


def occupancy_of(state: ClusterState, instances: Iterable[Assignment]) -> Occupancy:
    stopping = stoppable = permanent = running = 0
    timed = []
    untimed = []
    for instance in instances:
        job = state.jobs[instance.replica.job]
        milli = max(1, milli_of(instance))
        has_ended = job.replica(instance.replica.index).outcome is not None
        if instance.withdrawn or has_ended or instance.makes_room_for:
            stopping += milli
            continue
        running += milli
        if job.spec.preemptible or instance.guest_of or instance.awaits_files or surplus(job, during_updates=True):
            stoppable += milli
        elif job.spec.kind == "service":
            permanent += milli
        if job.spec.kind == "batch" and job.spec.timeout_seconds is not None and instance.placed_at_utc:
            timed.append((instance.placed_at_utc + job.spec.timeout_seconds, milli))
        elif seconds := task_seconds_at_least(job):
            timed.append((instance.placed_at_utc + seconds, milli))
        elif job.spec.kind == "batch":
            untimed.append(milli)
    return Occupancy(
        stopping, stoppable, permanent, tuple(sorted(timed)), tuple(sorted(untimed, reverse=True)), running
    )
