"""Detect members that TCP reaches but UDP does not, and route their messages over links."""

from gpulayer.core.gossip.effects import Outbox
from gpulayer.model.ids import NodeId
from gpulayer.model.units import Instant

# Consecutive TCP-only rounds before UDP counts as blocked, and consecutive UDP acks before it counts as working again.
BLOCKED_AFTER = 3


class Paths:
    """Tracks which transport each member's acks arrive on."""

    def __init__(self, outbox: Outbox) -> None:
        self._outbox = outbox
        self._rows: dict[NodeId, int] = {}
        """Consecutive rounds answered only over TCP (positive), or over UDP (negative)."""

    def answered(self, node: NodeId, now: Instant, *, by_stream: bool) -> None:
        row = self._rows.get(node, 0)
        row = max(row, 0) + 1 if by_stream else min(row, 0) - 1
        if row >= BLOCKED_AFTER:
            self._outbox.over_stream.add(node)
            blocked = len(self._outbox.over_stream)
            if blocked <= 2:
                text = f"{node} is reachable over TCP but not UDP; check for a firewall that blocks UDP to or from it"
                self._outbox.warn("datagrams_blocked", node, text, now)
            else:
                text = f"{blocked} members are reachable over TCP but not UDP; check this host's firewall"
                self._outbox.warn("datagrams_blocked", "", text, now)
        if row <= -BLOCKED_AFTER:
            self._outbox.over_stream.discard(node)
        self._rows[node] = max(-BLOCKED_AFTER, min(row, BLOCKED_AFTER))

    def forget(self, node: NodeId) -> None:
        self._rows.pop(node, None)
