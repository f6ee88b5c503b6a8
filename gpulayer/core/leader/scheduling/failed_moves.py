"""Call off the moves for a waiting job if a replacement fails or takes too long. Pure; runs on the leader."""

from collections.abc import Container

from gpulayer.core.cluster.commands import EndMoves
from gpulayer.model.ids import AttemptId, JobId
from gpulayer.model.jobs.replicas.replica import Assignment
from gpulayer.model.shared_map import differences
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.units import NEVER, Instant

POLL_SECONDS = 2.0
# A move is called off if the replacement is not placed, or not ready, after this long.
UNPLACED_SECONDS_MAX = 60.0
MOVE_SECONDS_MAX = 1800.0


class FailedMoves:
    def __init__(self, failing: Container[AttemptId]) -> None:
        """The caller keeps `failing` current."""
        self.deadline: Instant = NEVER
        self._failing = failing
        self._moving: dict[JobId, list[Assignment]] = {}

    def follow(self, before: ClusterState, after: ClusterState, now: Instant) -> None:
        """Process a newer state."""
        for old, job in differences(before.job_table.active, after.job_table.active):
            if old is not None:
                self._moving.pop(old.id, None)
            if job is not None and job.moved_at_utc:
                instances = (instance for replica in job.replicas for instance in replica.instances)
                if moving := [each for each in instances if each.makes_room_for and not each.withdrawn]:
                    self._moving[job.id] = moving
                    self.deadline = min(self.deadline, Instant(now + POLL_SECONDS))

    def due(self, state: ClusterState, now: Instant, now_utc: float) -> list[EndMoves]:
        """Return the commands to propose now. They are repeated until they commit."""
        if now < self.deadline:
            return []
        self.deadline = Instant(now + POLL_SECONDS) if self._moving else NEVER
        failed = (each for moving in self._moving.values() for each in moving if self._has_failed(state, each, now_utc))
        return [EndMoves(job=job) for job in sorted({each.makes_room_for for each in failed if each.makes_room_for})]

    def _has_failed(self, state: ClusterState, instance: Assignment, now_utc: float) -> bool:
        waiting = None if instance.makes_room_for is None else state.jobs.get(instance.makes_room_for)
        mover = state.jobs[instance.replica.job]
        heirs = [each for each in mover.replica(instance.replica.index).others if not each.withdrawn]
        if (
            waiting is None
            or not (waiting.claims or waiting.reservation)
            or any(each.id in self._failing for each in heirs)
        ):
            return True
        return now_utc - mover.moved_at_utc > (MOVE_SECONDS_MAX if heirs else UNPLACED_SECONDS_MAX)
