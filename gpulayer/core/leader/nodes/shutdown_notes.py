"""Copy the shutdown in a node's record into the log, and remove it after the boot. Pure; runs on the leader."""

from gpulayer.core.cluster.commands import NoteShutdown
from gpulayer.core.leader.nodes.node_reports import NodeReported
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.node import Shutdown
from gpulayer.model.nodes.record import NodeFacts
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.units import NEVER, Duration, Instant

RETRY_SECONDS = Duration(1.0)


class ShutdownNotes:
    def __init__(self) -> None:
        self.deadline: Instant = NEVER
        """When to repeat the proposals that have not committed."""
        self._reported: dict[NodeId, NodeFacts] = {}
        self._proposed: list[NoteShutdown] = []

    def observe(self, report: NodeReported, now: Instant) -> None:
        if report.facts is None:
            return
        # The last record of a node that is down may be older than the one that a former leader has seen.
        if report.is_alive or report.facts.shutdown is not None:
            self._reported[report.node] = report.facts

    def due(self, state: ClusterState, now: Instant) -> list[NoteShutdown]:
        wanted = [
            NoteShutdown(node=node, shutdown=facts.shutdown)
            for node, facts in self._reported.items()
            if node in state.nodes and _is_news(facts, state.nodes[node].shutdown)
        ]
        if wanted == self._proposed and now < self.deadline:
            return []
        self._proposed = wanted
        self.deadline = Instant(now + RETRY_SECONDS) if wanted else NEVER
        return wanted


def _is_news(facts: NodeFacts, logged: Shutdown | None) -> bool:
    if facts.shutdown is None:
        # A node that has just stopped still counts as alive, and its last record may have reached only a former leader.
        return logged is not None and logged.epoch != facts.epoch
    return facts.shutdown != logged
