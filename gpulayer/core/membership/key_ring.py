"""Decide which gossip key ring wins, and which peers may get it.

The leader's ring always wins, even with a lower version: a recovery or a restored backup rolls the version back.
Without a leader, any member's ring wins if its version is higher.
"""

from typing import Literal

from gpulayer.core.orders.messages import BEFORE_ALL, OrderStamp
from gpulayer.model.access.trust import KeyRing
from gpulayer.model.ids import NodeId


def key_ids(ring: KeyRing) -> tuple[int, ...]:
    return tuple(key.id for key in ring.keys)


def supersedes(ring: KeyRing, current: KeyRing, *, from_leader: bool) -> bool:
    """Return whether a ring from a trusted source replaces the current one."""
    return ring != current and bool(ring.keys) and (from_leader or ring.version > current.version)


def trust_in(
    sender: NodeId, *, own: NodeId, leader: NodeId | None, has_leader: bool, is_member: bool
) -> Literal["leader", "member"] | None:
    """Return the authority of a ring that `sender` offers, or None to ignore it.

    `leader` is the last known leader, and `has_leader` says whether it confirmed this node's assignments recently."""
    if has_leader or leader == own:
        return "leader" if sender == leader else None
    return "member" if is_member else None


def may_send(ring: KeyRing, *, peer_version: int, is_member: bool, registry_as_of: OrderStamp = BEFORE_ALL) -> bool:
    """Return whether to answer a peer's request for the ring.

    A node that was away can get the ring before the registry, and would then mistake a removed host for a member.
    """
    return is_member and ring.version > peer_version and registry_as_of >= OrderStamp(*ring.last_removal)
