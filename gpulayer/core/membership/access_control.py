"""Decide which peers are admitted: whose datagrams, links and streams this node accepts.

The registry (the committed node list) is the authority, but this node's copy may lag, and a certificate stays valid
after its node is removed. Each certificate therefore records the log position at which its node was a member. A peer
that the registry lacks is a joining node if that position is later than the registry's, and a removed node otherwise
(decision 0031).

| peer | gossip | other streams | gossip keys |
| --- | --- | --- | --- |
| in the registry | yes | yes | yes |
| removed, within the leave grace period | yes | yes | no |
| joining | yes, except at the leader | only Raft, and only without a leader | no |
| removed | no | no | no |

joining.py validates the request that adds a node to the registry.
"""

from collections.abc import Iterable, Mapping, Set

from msgspec import Struct

from gpulayer.core.gossip.messages import SetRegistry
from gpulayer.core.membership.removal import Removals
from gpulayer.core.orders.messages import BEFORE_ALL, OrderStamp
from gpulayer.model.ids import NodeId


class Expel(Struct, frozen=True):
    """Close every connection to a removed node."""

    node: NodeId


class ForgetAddresses(Struct, frozen=True):
    """Drop these nodes from the peer cache."""

    nodes: frozenset[NodeId]


AccessEffect = SetRegistry | Expel | ForgetAddresses


class AccessControl:
    """One node's view of who may talk to it. The caller runs `expire` about once a second."""

    def __init__(self, known_peers: Iterable[NodeId] = ()) -> None:
        """`known_peers`, from the join response or the previous run, count as members until there is a registry."""
        self.registry: Mapping[NodeId, str] | None = None
        self.joined_at: dict[NodeId, float] = {}
        """When each node appeared in the registry, for those that joined during this run."""
        self.removals = Removals()
        self.as_of = BEFORE_ALL
        """The log position of the registry."""
        self._known_peers = frozenset(known_peers)
        self._joining: dict[NodeId, OrderStamp] = {}
        """The certificate position of each peer that was admitted although the registry lacks it."""

    def is_member(self, node: NodeId) -> bool:
        """Return whether a node may exchange gossip keys and receive the leader's broadcasts."""
        return node in (self.registry if self.registry is not None else self._known_peers)

    def accepts_datagrams(self, node: NodeId, *, is_leader: bool) -> bool:
        if is_leader and self.registry is not None:
            return node in self.registry or node in self.removals.leaving
        # A joining node may get the gossip key before this node gets the new registry.
        return node not in self.removals.removed

    def admit_link(self, node: NodeId, member_as_of: OrderStamp, *, is_leader: bool) -> bool:
        """Return whether a handshake may complete, and remember a joining node until the registry catches up."""
        if node in self.removals.leaving or node in (self.registry or ()):
            return True
        if not self.accepts_datagrams(node, is_leader=is_leader) or self._predates_registry(member_as_of):
            return False
        self._joining[node] = member_as_of
        return True

    def accepts_stream(self, node: NodeId, *, is_raft: bool, has_leader: bool) -> bool:
        """Return whether to serve a stream that `admit_link` let through.

        A new voter may need this node's vote before any leader can announce it (Ongaro's dissertation, §4.1)."""
        return self.is_member(node) or node in self.removals.leaving or (is_raft and not has_leader)

    def set_registry(self, names: Mapping[NodeId, str], as_of: OrderStamp, now: float) -> list[AccessEffect]:
        """Adopt the registry that was committed up to `as_of`. Return no effects if nothing changed."""
        self.as_of = as_of
        settled = {node for node, stamp in self._joining.items() if stamp <= as_of}
        if names == self.registry and not settled:
            return []
        for node in settled:
            del self._joining[node]
        before = self.registry if self.registry is not None else names
        gone = before.keys() - names.keys()
        new = names.keys() - before.keys()
        # These joined and were removed between two registries. They get no grace period.
        transient = settled - names.keys() - gone
        if gone or new:
            self.joined_at = {node: at for node, at in self.joined_at.items() if node in names}
            self.joined_at |= dict.fromkeys(new, now)
        self.registry = dict(names)
        self.removals.update(members=names.keys(), gone=gone, now=now)
        return [
            ForgetAddresses(frozenset(gone | transient)),
            SetRegistry(nodes=frozenset(names), in_leave_grace=frozenset({*self.removals.leaving, *transient})),
            *self._expel(transient),
        ]

    def expire(self, now: float) -> list[AccessEffect]:
        """Expel the nodes whose leave grace period is over."""
        return self._expel(self.removals.overdue(now))

    def _predates_registry(self, member_as_of: OrderStamp) -> bool:
        return self.registry is not None and member_as_of <= self.as_of

    def _expel(self, nodes: Set[NodeId]) -> list[AccessEffect]:
        if not nodes:
            return []
        assert self.registry is not None
        self.removals.finish(nodes)
        update = SetRegistry(nodes=frozenset(self.registry), in_leave_grace=frozenset(self.removals.leaving))
        return [update, *map(Expel, sorted(nodes))]


def prefers_leaders_registry(received: OrderStamp, local: OrderStamp | None, *, is_leader: bool) -> bool:
    """Return whether the registry that a leader sent overrides the one in the local log (None: the log has none)."""
    return not is_leader and (local is None or received > local)
