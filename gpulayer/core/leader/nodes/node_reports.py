"""What the leader learns from a node's gossip record."""

from collections.abc import Mapping

from msgspec import Struct

from gpulayer.core.views.replica_status import why_restarted
from gpulayer.model.ids import AttemptId, NodeId
from gpulayer.model.jobs.replicas.replica import ReplicaStatus
from gpulayer.model.jobs.services.check import CheckStatus
from gpulayer.model.nodes.record import Load, NodeFacts
from gpulayer.model.reasons.health import TOO_BUSY
from gpulayer.model.reasons.reason import Reason


class NodeReported(Struct, frozen=True, kw_only=True):
    """A node's record: its facts and the status of its attempts.

    `is_alive` means that gossip considers the node alive. Otherwise, no new reports are expected from it.
    """

    node: NodeId
    facts: NodeFacts | None
    attempts: frozenset[AttemptId]
    ready: frozenset[AttemptId] = frozenset()
    backing_off: frozenset[AttemptId] = frozenset()
    busy: frozenset[AttemptId] = frozenset()
    """Attempts that are listening but too busy to probe. They may still be serving clients."""
    start_failed: Mapping[AttemptId, str] = {}
    """Attempts that have never been ready, with the reason code."""
    failed: Mapping[AttemptId, Reason] = {}
    """Attempts with a run that ended by its own fault, with the latest reason."""
    statuses: Mapping[AttemptId, ReplicaStatus] = {}
    is_alive: bool = True
    load: Load | None = None

    @property
    def checks(self) -> dict[AttemptId, CheckStatus]:
        return {id: status.check for id, status in self.statuses.items() if status.check is not None}


def node_report(
    node: NodeId,
    facts: NodeFacts | None,
    replicas: Mapping[AttemptId, ReplicaStatus],
    *,
    is_alive: bool,
    load: Load | None = None,
) -> NodeReported:
    """Build a NodeReported event from a node's record."""
    return NodeReported(
        node=node,
        facts=facts,
        attempts=frozenset(replicas),
        ready=frozenset(attempt for attempt, status in replicas.items() if status.state == "ready"),
        backing_off=frozenset(attempt for attempt, status in replicas.items() if status.state == "backing_off"),
        busy=frozenset(
            attempt
            for attempt, status in replicas.items()
            if status.state == "unready" and TOO_BUSY.matches(status.reason)
        ),
        start_failed={attempt: code for attempt, status in replicas.items() if (code := status.start_failed)},
        failed={attempt: why for attempt, status in replicas.items() if (why := why_restarted(status)) is not None},
        statuses=replicas,
        is_alive=is_alive,
        load=load,
    )
