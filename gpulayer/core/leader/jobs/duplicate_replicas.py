"""Keep the oldest ready instance of a replica's current revision, and stop the others. Pure; runs on the leader.

A replica has several instances during a drain or update, and after a lost node returns. All keep running until the
chosen one is ready, so that service is not interrupted. After a return, only the one that has the work is a candidate.
"""

from gpulayer.core.cluster.commands import KeepInstance
from gpulayer.core.cluster.services.returned_copies import with_the_work
from gpulayer.core.leader.services.readiness import Readiness
from gpulayer.model.ids import JobId
from gpulayer.model.jobs.replicas.replica import Assignment
from gpulayer.model.shared_map import differences
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.replicas import Replica
from gpulayer.model.units import NEVER, Duration, Instant

type _Key = tuple[JobId, int]

# A commit takes milliseconds, so a proposal that has had no effect after a second is repeated.
RETRY_SECONDS = Duration(1.0)
# Time for the new endpoint to reach every node before the old one disappears.
KNOWN_SECONDS = Duration(2.0)
# How long to wait for an older instance's node. A node that has just returned may briefly be suspected again.
UNHEARD_SECONDS = Duration(10.0)
# How long to wait for the instance that has the work to become ready.
WORK_SECONDS = Duration(600.0)


class DuplicateResolver:
    """Tracks the replicas that have several instances."""

    def __init__(self, passing: Readiness) -> None:
        """`passing` has the ready instances whose last health check has not failed."""
        self._passing = passing
        self._several: dict[JobId, dict[int, Instant]] = {}
        """Since when each replica has had several instances."""
        self._proposed: dict[_Key, Instant] = {}
        self._due_at: Instant = NEVER

    @property
    def deadline(self) -> Instant:
        return self._due_at

    def follow(self, before: ClusterState, after: ClusterState, now: Instant) -> None:
        """Process a newer state."""
        if after.jobs is before.jobs:
            return
        for old, job in differences(before.job_table.active, after.job_table.active):
            known = self._several.pop(old.id, {}) if old is not None else {}
            if job is not None and job.spec.kind == "service":
                several = [replica.index for replica in job.wanted if len(_going_on(job, replica)) > 1]
                if several:
                    self._several[job.id] = {index: known.get(index, now) for index in several}
        self._proposed = {key: at for key, at in self._proposed.items() if key[1] in self._several.get(key[0], ())}

    def due(self, state: ClusterState, now: Instant) -> list[KeepInstance]:
        """Return the commands to propose now."""
        found: list[KeepInstance] = []
        self._due_at = NEVER
        for job_id, indexes in sorted(self._several.items()):
            job = state.jobs[job_id]
            for index, since in indexes.items():
                if (choice := self._choice(job, index, since)) is None:
                    continue
                attempt, due_at = choice
                if due_at <= now:
                    found.append(KeepInstance(job=job_id, replica=index, attempt=attempt))
                    self._proposed[job_id, index] = now
                    due_at = Instant(now + RETRY_SECONDS)
                self._due_at = min(self._due_at, due_at)
        return found

    def _choice(self, job: Job, index: int, several_since: Instant) -> tuple[int, Instant] | None:
        """Return the attempt to keep and when to propose that, or None while no candidate is ready."""
        live = _going_on(job, job.replicas[index])
        # During an update, a replica may have two old instances before its turn.
        current = [each for each in live if each.revision == job.revisions.revision_for(index)] or live
        # If all are leaving and no replacement fits, keep one of them.
        staying = [each for each in current if not each.leaving] or current
        ready = [(each.attempt, at) for each in staying if (at := self._passing.since(each)) is not None]
        if not ready:
            return None
        with_work = {each.attempt for each in with_the_work(staying)}
        attempt, ready_at = min(ready, key=lambda each: (each[0] not in with_work, each))
        healthy_seconds = job.rollout.healthy_seconds if job.rollout is not None else 0.0
        # The record of a node that has just returned arrives a moment later.
        proven_at = Instant(max(ready_at, several_since) + max(KNOWN_SECONDS, healthy_seconds))
        repeat_at = Instant(self._proposed.get((job.id, index), -NEVER) + RETRY_SECONDS)
        due_at = max(proven_at, repeat_at)
        may_have_older = any(each.attempt < attempt and not self._passing.is_alive(each.node) for each in staying)
        if may_have_older:
            due_at = max(due_at, Instant(several_since + UNHEARD_SECONDS))
        if attempt not in with_work:
            due_at = max(due_at, Instant(several_since + WORK_SECONDS))
        return attempt, due_at


def _going_on(job: Job, replica: Replica) -> list[Assignment]:
    """Return a service replica's live instances. For a batch, the nodes' answers decide (ReplicaAccepted)."""
    if job.spec.kind == "batch" or not replica.others or replica.outcome is not None:
        return []
    return [instance for instance in replica.instances if instance.withdrawn is None]
