"""Decide which failed starts are the node's fault rather than the job's. Pure; runs on the leader.

A program that fails everywhere says nothing about a host. The host is at fault if it cannot execute the program at all,
or if the same revision is ready elsewhere. core/cluster/nodes/node_blocks.py applies the result.
"""

from collections.abc import Mapping

from gpulayer.core.cluster.commands import CountFailedStart
from gpulayer.core.leader.services.readiness import Readiness
from gpulayer.model.ids import AttemptId, NodeId
from gpulayer.model.jobs.replicas.replica import Assignment
from gpulayer.model.reasons.starts import HOST_FAULT_REASONS
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.units import NEVER, Duration, Instant

# This is not urgent, and a large cluster always has a failing service, so poll instead of checking every record.
POLL_SECONDS = Duration(1.0)


class FailedStarts:
    """Tracks the attempts that have never been ready."""

    def __init__(self, readiness: Readiness) -> None:
        self._readiness = readiness
        self._failed: dict[NodeId, Mapping[AttemptId, str]] = {}
        """The reason codes, for the nodes that have failed attempts."""
        self._check: Instant = NEVER

    @property
    def deadline(self) -> Instant:
        return self._check

    def observe(self, node: NodeId, failed: Mapping[AttemptId, str], now: Instant) -> None:
        """Record a node's failed attempts: none if it is not alive."""
        self._failed.pop(node, None)
        if failed:
            self._failed[node] = failed
            self._check = min(self._check, now)

    def due(self, state: ClusterState, now: Instant) -> list[CountFailedStart]:
        """Return the commands to propose now. They are repeated until they commit."""
        if now < self._check:
            return []
        self._check = Instant(now + POLL_SECONDS) if self._failed else NEVER
        found = []
        for _, failed in sorted(self._failed.items()):
            for attempt, code in sorted(failed.items()):
                instance = _copy(state, attempt)
                if instance is None or instance.start_failed or instance.withdrawn is not None:
                    continue
                ready_on = self._ready_elsewhere(state, instance)
                if code in HOST_FAULT_REASONS or ready_on is not None:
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
        """Return another node on which the same revision is ready."""
        return next(
            (
                instance.node
                for replica in state.jobs[failed.replica.job].replicas
                for instance in replica.instances
                if instance.node != failed.node and instance.revision == failed.revision
                if self._readiness.is_ready(instance)
            ),
            None,
        )


def _copy(state: ClusterState, attempt: AttemptId) -> Assignment | None:
    job = state.jobs.get(attempt.replica.job)
    replica = job.find_replica(attempt.replica.index) if job is not None else None
    return replica.instance(attempt.attempt) if replica is not None else None
