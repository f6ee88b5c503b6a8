"""Which copy of a replica stays, where there is more than one: of those that are ready and of the current revision the
oldest.

The leader's, and pure. There are two after a node came back with what had been placed again meanwhile, and while a
node is drained. Until the one that is to stay is ready both go on, so that no client waits for the sake of order.
"""

from __future__ import annotations

from typing import TypeAlias

from gpulayer.core.cluster.commands import KeepCopy
from gpulayer.model.cluster import ClusterState, Job, Replica
from gpulayer.model.ids import AttemptId, JobId, NodeId
from gpulayer.model.replica import Assignment
from gpulayer.model.units import NEVER, Duration, Instant

_Key: TypeAlias = tuple[JobId, int]

# A commit takes milliseconds; what has come to nothing after a second is said again.
AGAIN_SECONDS = Duration(1.0)
# Until every node has heard of an endpoint: nobody shall miss the old one before it knows the new one.
KNOWN_SECONDS = Duration(2.0)
# For the node of an older copy. One that has just come back may be suspected once more, and refutes it within that.
UNHEARD_SECONDS = Duration(10.0)


class Copies:
    """The replicas that have several."""

    def __init__(self) -> None:
        self._several: dict[JobId, dict[int, Instant]] = {}
        """Since when."""
        self._ready: dict[NodeId, dict[AttemptId, Instant]] = {}
        """Of nodes that are heard, and since when it is known here."""
        self._proposed: dict[_Key, Instant] = {}
        self._due_at: Instant = NEVER

    @property
    def deadline(self) -> Instant:
        return self._due_at

    def follow(self, before: ClusterState, after: ClusterState, now: Instant) -> None:
        """A newer state is applied."""
        if after.jobs is before.jobs:
            return
        for job_id, job in after.jobs.items():
            if before.jobs.get(job_id) is not job:
                known = self._several.pop(job_id, {})
                several = [replica.index for replica in job.replicas if len(_going_on(job, replica)) > 1]
                if several:
                    self._several[job_id] = {index: known.get(index, now) for index in several}
        for job_id in self._several.keys() - after.jobs.keys():
            del self._several[job_id]
        self._proposed = {key: at for key, at in self._proposed.items() if key[1] in self._several.get(key[0], ())}

    def hear(self, node: NodeId, ready: frozenset[AttemptId] | None, now: Instant) -> None:
        """Which attempts its record calls ready; None: it is not heard any more."""
        if ready is None:
            self._ready.pop(node, None)
        else:
            before = self._ready.get(node, {})
            self._ready[node] = {attempt: before.get(attempt, now) for attempt in ready}

    def due(self, state: ClusterState, now: Instant) -> list[KeepCopy]:
        """What is to be committed now."""
        found: list[KeepCopy] = []
        self._due_at = NEVER
        for job_id, indexes in sorted(self._several.items()):
            job = state.jobs[job_id]
            for index, since in indexes.items():
                all_of_it = _going_on(job, job.replicas[index])
                # Of a service that is updated there may be two before its turn has come.
                current = [copy for copy in all_of_it if copy.revision == job.revision] or all_of_it
                # Where all are to leave, and there is no place for another one, one of them is enough.
                staying = [copy for copy in current if not copy.leaving] or current
                ready = [(copy.attempt, at) for copy in staying if (at := self._ready_at(copy)) is not None]
                if not ready:
                    continue
                attempt, ready_at = min(ready)
                last = self._proposed.get((job_id, index), Instant(-NEVER))
                # A node that has just come back is heard a moment later.
                healthy = job.rollout.min_healthy_seconds if job.rollout is not None else 0.0
                ready_for = max(KNOWN_SECONDS, healthy)
                due_at = max(Instant(max(ready_at, since) + ready_for), Instant(last + AGAIN_SECONDS))
                if any(copy.attempt < attempt and copy.node not in self._ready for copy in staying):
                    due_at = max(due_at, Instant(since + UNHEARD_SECONDS))
                if due_at <= now:
                    found.append(KeepCopy(job=job_id, replica=index, attempt=attempt))
                    self._proposed[job_id, index] = now
                    due_at = Instant(now + AGAIN_SECONDS)
                self._due_at = min(self._due_at, due_at)
        return found

    def _ready_at(self, copy: Assignment) -> Instant | None:
        return self._ready.get(copy.node, {}).get(copy.id)


def _going_on(job: Job, replica: Replica) -> list[Assignment]:
    """Of a batch the node of the newer attempt decides (ReplicaAccepted)."""
    if job.spec.kind == "batch" or not replica.others or replica.outcome is not None:
        return []
    return [copy for copy in replica.copies if copy.withdrawn is None]
