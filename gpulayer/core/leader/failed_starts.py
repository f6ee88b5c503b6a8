"""Which starts that came to nothing speak against their node, and not against the job. The leader's, and pure.

A program that fails wherever it is started says nothing about a host. One that is ready elsewhere does, and so does a
host that cannot even execute it. What follows from it is cluster's business (node_blocks.py).
"""

from __future__ import annotations

from collections.abc import Mapping

from gpulayer.core.cluster.commands import CountFailedStart
from gpulayer.model.cluster import ClusterState
from gpulayer.model.ids import AttemptId, NodeId
from gpulayer.model.replica import CAUSES_OF_THE_HOST, Assignment
from gpulayer.model.units import NEVER, Duration, Instant

# Nothing hangs on a moment, and in a large cluster some service never works anywhere: not with every word of a node.
LOOKS_SECONDS = Duration(1.0)


class FailedStarts:
    """What nodes say of attempts that were never ready, and of the same jobs elsewhere."""

    def __init__(self) -> None:
        self._ready: dict[NodeId, frozenset[AttemptId]] = {}
        self._failed: dict[NodeId, Mapping[AttemptId, str]] = {}
        """With the code of the reason; only nodes that have some."""
        self._look_at: Instant = NEVER

    @property
    def deadline(self) -> Instant:
        return self._look_at

    def hear(self, node: NodeId, ready: frozenset[AttemptId], failed: Mapping[AttemptId, str], now: Instant) -> None:
        """By its record; a node that is not heard has neither."""
        self._ready[node] = ready
        self._failed.pop(node, None)
        if failed:
            self._failed[node] = failed
            self._look_at = min(self._look_at, now)

    def due(self, state: ClusterState, now: Instant) -> list[CountFailedStart]:
        """What is to be committed now; again after a while, should it have come to nothing."""
        if now < self._look_at:
            return []
        self._look_at = Instant(now + LOOKS_SECONDS) if self._failed else NEVER
        found = []
        for _, failed in sorted(self._failed.items()):
            for attempt, code in sorted(failed.items()):
                copy = _copy(state, attempt)
                if copy is None or copy.start_failed or copy.withdrawn is not None:
                    continue
                ready_on = self._ready_elsewhere(state, copy)
                if code in CAUSES_OF_THE_HOST or ready_on is not None:
                    found.append(
                        CountFailedStart(
                            job=attempt.replica.job,
                            replica=attempt.replica.index,
                            attempt=attempt.attempt,
                            reason=code,
                            ready_on=ready_on,
                        )
                    )
        return found

    def _ready_elsewhere(self, state: ClusterState, failed: Assignment) -> NodeId | None:
        """Where the same revision of its job is ready."""
        return next(
            (
                copy.node
                for replica in state.jobs[failed.replica.job].replicas
                for copy in replica.copies
                if copy.node != failed.node and copy.revision == failed.revision
                if copy.id in self._ready.get(copy.node, ())
            ),
            None,
        )


def _copy(state: ClusterState, attempt: AttemptId) -> Assignment | None:
    job = state.jobs.get(attempt.replica.job)
    if job is None or attempt.replica.index >= len(job.replicas):
        return None
    return job.replicas[attempt.replica.index].copy(attempt.attempt)
