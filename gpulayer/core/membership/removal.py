"""Track removals: of other nodes from the registry, and of this node as its peers report it."""

from collections.abc import Set

from gpulayer.model.access.trust import LEAVE_GRACE_SECONDS
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.address import Address


class Removals:
    """The nodes that left the registry during this run: first `leaving`, then `removed`."""

    def __init__(self) -> None:
        self.leaving: dict[NodeId, float] = {}
        """When each grace period ends."""
        self.removed: set[NodeId] = set()

    def update(self, *, members: Set[NodeId], gone: Set[NodeId], now: float) -> None:
        """Start the grace period of `gone`, and clear the nodes that are members again."""
        self.removed -= members
        self.leaving = {node: until for node, until in self.leaving.items() if node not in members}
        for node in gone:
            self.leaving.setdefault(node, now + LEAVE_GRACE_SECONDS)

    def overdue(self, now: float) -> set[NodeId]:
        return {node for node, until in self.leaving.items() if until <= now}

    def finish(self, nodes: Set[NodeId]) -> None:
        self.removed |= nodes
        self.leaving = {node: until for node, until in self.leaving.items() if node not in nodes}


class RemovalReports:
    """The peers that refused this node as a non-member since a leader last confirmed its membership.

    Only a leader can refute a report. An accepted link cannot, because that peer may have missed the removal.
    """

    def __init__(self) -> None:
        self.reporters: set[Address] = set()
        self._refuted: set[Address] = set()

    def report(self, address: Address, *, is_leader: bool) -> None:
        """Record a refusal. A peer that was refuted before counts again only if it is now the leader."""
        if is_leader or address not in self._refuted:
            self.reporters.add(address)

    def refute(self) -> None:
        self._refuted |= self.reporters
        self.reporters.clear()
