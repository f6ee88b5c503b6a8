"""Choose which of a replica's instances to keep: the oldest ready one of the current revision. Pure; runs on the
leader.

A replica has several instances during a drain or update, and after a lost node returns. All keep running until the
chosen one is ready, so that service is not interrupted.
"""

from __future__ import annotations

from typing import TypeAlias

from gpulayer.core.cluster.commands import KeepCopy
from gpulayer.model.cluster import ClusterState, Job, Replica
from gpulayer.model.ids import AttemptId, JobId, NodeId
from gpulayer.model.replica import Assignment
from gpulayer.model.shared_map import differences
from gpulayer.model.units import NEVER, Duration, Instant

_Key: TypeAlias = tuple[JobId, int]

# A commit takes milliseconds, so a proposal that has had no effect after a second is repeated.
RETRY_SECONDS = Duration(1.0)
# Time for the new endpoint to reach every node before the old one disappears.
KNOWN_SECONDS = Duration(2.0)
# How long to wait for an older instance's node. A node that has just returned may briefly be suspected again.
UNHEARD_SECONDS = Duration(10.0)


class DuplicateResolver:
    """Tracks the replicas that have several instances."""

    def __init__(self) -> None:
        self._several: dict[JobId, dict[int, Instant]] = {}
        """Since when each replica has had several instances."""
        self._ready: dict[NodeId, dict[AttemptId, Instant]] = {}
        """The ready attempts on live nodes, and when this leader learned of each."""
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

    def observe(self, node: NodeId, ready: frozenset[AttemptId] | None, now: Instant) -> None:
        """Record a node's ready attempts. None means that the node is not alive."""
        if ready is None:
            self._ready.pop(node, None)
        else:
            before = self._ready.get(node, {})
            self._ready[node] = {attempt: before.get(attempt, now) for attempt in ready}

    def due(self, state: ClusterState, now: Instant) -> list[KeepCopy]:
        """Return the commands to propose now."""
        found: list[KeepCopy] = []
        self._due_at = NEVER
        for job_id, indexes in sorted(self._several.items()):
            job = state.jobs[job_id]
            for index, since in indexes.items():
                all_of_it = _going_on(job, job.replicas[index])
                # During an update, a replica may have two old instances before its turn.
                current = [copy for copy in all_of_it if copy.revision == job.revision] or all_of_it
                # If all are leaving and no replacement fits, keep one of them.
                staying = [copy for copy in current if not copy.leaving] or current
                ready = [(copy.attempt, at) for copy in staying if (at := self._ready_at(copy)) is not None]
                if not ready:
                    continue
                attempt, ready_at = min(ready)
                last = self._proposed.get((job_id, index), Instant(-NEVER))
                # The record of a node that has just returned arrives a moment later.
                healthy = job.rollout.min_healthy_seconds if job.rollout is not None else 0.0
                ready_for = max(KNOWN_SECONDS, healthy)
                due_at = max(Instant(max(ready_at, since) + ready_for), Instant(last + RETRY_SECONDS))
                if any(copy.attempt < attempt and copy.node not in self._ready for copy in staying):
                    due_at = max(due_at, Instant(since + UNHEARD_SECONDS))
                if due_at <= now:
                    found.append(KeepCopy(job=job_id, replica=index, attempt=attempt))
                    self._proposed[job_id, index] = now
                    due_at = Instant(now + RETRY_SECONDS)
                self._due_at = min(self._due_at, due_at)
        return found

    def _ready_at(self, copy: Assignment) -> Instant | None:
        return self._ready.get(copy.node, {}).get(copy.id)


def _going_on(job: Job, replica: Replica) -> list[Assignment]:
    """Return a service replica's live instances. For a batch, the newer attempt's node decides (ReplicaAccepted)."""
    if job.spec.kind == "batch" or not replica.others or replica.outcome is not None:
        return []
    return [copy for copy in replica.copies if copy.withdrawn is None]
