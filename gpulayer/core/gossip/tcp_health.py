"""Detect that this host's TCP is blocked, which UDP probes cannot reveal.

A few failed connections may be the peers' fault. If several fail while those peers' datagrams still arrive and no link
is up, the fault is local. The node then flags itself, so that nothing new is placed on it.
"""

from gpulayer.core.gossip.contacts import Contacts
from gpulayer.core.gossip.effects import Outbox
from gpulayer.core.gossip.members import Members
from gpulayer.core.gossip.messages import SetSelf
from gpulayer.core.gossip.refutation import Refuter
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.member import TCP_IMPAIRED
from gpulayer.model.units import NEVER, Instant

# How many members must be unreachable before the fault counts as local. A smaller cluster needs all, and at least two.
UNREACHED_MIN = 3
# Older failures are ignored.
UNREACHED_LIFE = 60.0
# After a failure, try another member soon to locate the fault.
TRY_DELAY = 1.0
# The retry interval while TCP counts as blocked.
TRY_AGAIN = 10.0


class TcpHealth:
    """Tracks failed outbound connections."""

    def __init__(self, members: Members, contacts: Contacts, outbox: Outbox, own: Refuter) -> None:
        self._members = members
        self._contacts = contacts
        self._outbox = outbox
        self._own = own
        self._unreached: dict[NodeId, Instant] = {}
        """Live members to which a connection failed, and when."""
        self._try_at: Instant = NEVER

    @property
    def deadline(self) -> Instant:
        return self._try_at

    def opened(self, now: Instant) -> None:
        """Clear the failures, because a link is up or the evidence has expired."""
        self._unreached.clear()
        self._try_at = NEVER
        if self._members.own.flags & TCP_IMPAIRED:
            self._own.set(SetSelf(flags_off=TCP_IMPAIRED), now)

    def failed(self, node: NodeId, now: Instant) -> None:
        """Record a connection to a live member that failed other than by refusal."""
        self._unreached[node] = now
        if self._try_at == NEVER:
            self._try_at = Instant(now + TRY_DELAY)

    def forget(self, node: NodeId) -> None:
        self._unreached.pop(node, None)

    def tick(self, now: Instant) -> None:
        if now < self._try_at:
            return
        self._try_at = NEVER
        for node, at in list(self._unreached.items()):
            if at + UNREACHED_LIFE <= now or not self._members.is_live(node):
                del self._unreached[node]
        if self._members.own.state == "left" or self._contacts.has_links:
            return
        if not self._unreached:
            self.opened(now)
            return
        is_blocked = bool(self._members.own.flags & TCP_IMPAIRED)
        # A later datagram shows that the member is alive and that the network carries UDP.
        proofs = sum(self._members.all[node].last_seen_at > at for node, at in self._unreached.items())
        if not is_blocked and proofs >= max(2, min(UNREACHED_MIN, len(self._members.live))):
            is_blocked = True
            text = f"cannot connect to any of {proofs} members, although their datagrams arrive"
            self._outbox.warn("streams_blocked", "", f"{text}; check whether this host's firewall blocks TCP", now)
            self._own.set(SetSelf(flags_on=TCP_IMPAIRED), now)
        self._try_at = Instant(now + (TRY_AGAIN if is_blocked else TRY_DELAY))
        for node in self._outbox.some_live(1, without=() if is_blocked else self._unreached):
            self._outbox.frame(node, [self._members.rumour_of(self._members.own.id)])

    def check(self) -> None:
        assert len(self._unreached) <= len(self._members.all)
        assert self._members.own.id not in self._unreached
