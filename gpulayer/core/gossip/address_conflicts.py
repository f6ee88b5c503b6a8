"""Detect members that claim the same address, and avoid accusing them falsely.

A packet reaches either of them but is encrypted for only one, so a missing ack proves nothing. The same holds for acks
to this node if it is one of them.

A host with a wiped data directory also has a new id at its old address. That is no conflict: the old id is never heard
again, and dies normally.
"""

from gpulayer.core.gossip.effects import Outbox
from gpulayer.core.gossip.members import Members
from gpulayer.core.gossip.settings import Profile
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.member import DUPLICATE
from gpulayer.model.units import Instant

# A conflicting member that has been silent for this long is down. In a very large cluster, members may hear from each
# other less often than that, which causes occasional suspicions that are refuted.
SEEN_WITHIN = 60.0


class AddressConflicts:
    """Tracks address conflicts between live members."""

    def __init__(self, members: Members, outbox: Outbox, profile: Profile) -> None:
        self._members = members
        self._outbox = outbox
        self._profile = profile
        self._flagged: set[NodeId] = set()

    def heard(self, node: NodeId, now: Instant) -> None:
        """Record direct traffic from `node`. There is a conflict if another member at its address is also heard."""
        twins = self._members.address_rivals_of(node)
        if node in self._flagged and not twins:
            self._flagged.discard(node)
            before = self._members.all[node]
            if self._members.unmark(node, DUPLICATE):
                self._outbox.changed(before, node, "address conflict resolved", now)
        for twin in twins:
            if self._both_live(node, twin):
                self._flag(node, twin, now)

    def excuse(self, node: NodeId, now: Instant) -> bool:
        """Return whether an address conflict explains a failed probe of `node`."""
        own = self._members.own.id
        for ours in self._members.address_rivals_of(own):
            # We cannot hear a member with our own address, because its packets to us never leave its host. If it were
            # our former id, the other members would have declared it dead by now.
            _, longest = self._profile.suspicion_bounds(self._members.count)
            if self._members.claimed_at(ours) + longest <= now:
                self._flag(own, ours, now)
            if self._members.count > 2:
                return True
        return any(
            twin != own
            and self._both_live(node, twin)
            and min(self._members.all[node].last_seen_at, self._members.all[twin].last_seen_at) + SEEN_WITHIN > now
            for twin in self._members.address_rivals_of(node)
        )

    def forget(self, node: NodeId) -> None:
        """Clear the state of a member that is gone or has restarted."""
        self._flagged.discard(node)

    def _both_live(self, one: NodeId, other: NodeId) -> bool:
        """Return whether both members were heard after the second one claimed the address."""
        since = max(self._members.claimed_at(one), self._members.claimed_at(other))
        own = self._members.own.id
        return all(node == own or self._members.all[node].last_seen_at > since for node in (one, other))

    def _flag(self, one: NodeId, other: NodeId, now: Instant) -> None:
        first, second = sorted((one, other))
        address = self._members.all[first].addresses[0]
        text = f"members {first} and {second} both claim the address {address}; give each host its own address"
        self._outbox.warn("duplicate_address", f"{first} {second}", text, now)
        for node in (first, second):
            before = self._members.all[node]
            if node != self._members.own.id and self._members.mark(node, DUPLICATE):
                self._flagged.add(node)
                self._outbox.changed(before, node, f"address conflict: {text}", now)
