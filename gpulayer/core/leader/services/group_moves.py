"""Stop a group that must leave a node, if it can move only by reusing its other nodes. Pure; runs on the leader.

Like any replica, a group normally serves until its replacement is ready. That takes room for a whole second group.
With less, it stops first, but only while another group of its service is ready. rollout.py does the same for updates.
"""

from collections.abc import Callable, Sequence

from gpulayer.core.cluster.commands import StopGroup
from gpulayer.core.leader.services.readiness import Readiness
from gpulayer.core.leader.services.rollout import RETRY_SECONDS, ROOM_SECONDS
from gpulayer.model.ids import AttemptId, JobId
from gpulayer.model.jobs.replicas.replica import Assignment
from gpulayer.model.shared_map import differences
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.replicas import Replica
from gpulayer.model.units import NEVER, Instant


class GroupMoves:
    def __init__(self, readiness: Readiness, *, fits_instead: Callable[[Job, Sequence[int]], bool]) -> None:
        self.deadline: Instant = NEVER
        self._fits_instead = fits_instead
        self._readiness = readiness
        self._waiting: dict[JobId, dict[AttemptId, Instant]] = {}
        """The heads that must move and have no replacement, and since when."""

    def follow(self, before: ClusterState, after: ClusterState, now: Instant) -> None:
        """Process a newer state."""
        for old, job in differences(before.job_table.active, after.job_table.active):
            known = self._waiting.pop(old.id, {}) if old is not None else {}
            if job is not None and job.spec.has_groups and job.stopping is None:
                heads = [own for each in job.wanted if each.is_to_move and (own := each.assignment) is not None]
                if waiting := {own.id: known.get(own.id, now) for own in heads if not job.revisions.is_outdated(own)}:
                    self._waiting[job.id] = waiting
                    self.deadline = min(self.deadline, Instant(now + RETRY_SECONDS))

    def due(self, state: ClusterState, now: Instant) -> list[StopGroup]:
        """Return the commands to propose now: at most one for each service."""
        if now < self.deadline:
            return []
        self.deadline = Instant(now + RETRY_SECONDS) if self._waiting else NEVER
        found = []
        for id, waiting in sorted(self._waiting.items()):
            job = state.jobs[id]
            overdue = (head for head, since in sorted(waiting.items()) if now >= since + ROOM_SECONDS)
            if head := next((each for each in overdue if self._may_stop(job, job.replicas[each.replica.index])), None):
                found.append(StopGroup(head=head))
        return found

    def _may_stop(self, job: Job, head: Replica) -> bool:
        others = [each for each in job.wanted if each is not head and each.outcome is None]
        if any(each.assignment is None and each.others for each in others):
            return False  # the one that has just stopped needs the free room
        return any(self._serves(job, each.assignment) for each in others) and self._fits_instead(job, [head.index])

    def _serves(self, job: Job, head: Assignment | None) -> bool:
        return head is not None and all(map(self._readiness.is_ready, job.peers(head)))
