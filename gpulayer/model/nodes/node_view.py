"""One node's local view of the cluster, built from gossip and node records."""

from collections.abc import Mapping
from typing import Literal, TypeAlias

from msgspec import Struct

from gpulayer.model.ids import AttemptId, NodeId
from gpulayer.model.nodes.address import Address
from gpulayer.model.nodes.node import Block
from gpulayer.model.nodes.record import Load, NodeFacts, ReplicaRecord

# suspect: it may have stopped responding. unsupervised: its host is up, but its daemon is down or restarting. silent:
# its host does not respond. lost: its replicas were declared lost. left: it left the cluster.
NodeState: TypeAlias = Literal["alive", "suspect", "unsupervised", "silent", "lost", "left"]
NODE_STATES: tuple[NodeState, ...] = ("alive", "suspect", "unsupervised", "silent", "lost", "left")


class NodeView(Struct, frozen=True, kw_only=True):
    """One node, as another node or the node itself sees it."""

    id: NodeId
    name: str
    state: NodeState
    reason: str = ""
    """Why it is not alive."""
    age_seconds: float
    """0 for this node. For an alive node, the time since any contact with the cluster; otherwise, with that node."""
    facts: NodeFacts | None
    """None until its record has arrived."""
    load: Load | None = None
    replicas: Mapping[AttemptId, ReplicaRecord] = {}
    conditions: tuple[str, ...] = ()
    """sluggish, impaired, tcp_impaired, isolated, restarting, duplicate, disk_low, address_lost, shut_down."""
    marks: tuple[str, ...] = ()
    """cordoned, draining, blocked, lost. This and `blocks` come from the leader's record."""
    blocks: tuple[Block, ...] = ()
    is_self: bool = False
    is_voter: bool = False
    is_member: bool = True
    """Whether the registry, as known here, lists the node."""
    epoch: int = 0
    incarnation: int = 0
    peer_address: Address | None = None
    is_stale: bool = False
    """The record of its current run has not arrived."""
    announced_version: int = 0
    """The newest announced version of its record that has not arrived; 0 if none is missing."""
    refusing: tuple[Address, ...] = ()
    """The leader's list of the addresses that refuse connections. Empty unless this node is unsupervised."""

    def entrance_of(self, replica: ReplicaRecord) -> Address | None:
        """Return the address under which the leader probes a ready service, and lists it in `refusing`."""
        endpoint = replica.status.endpoint
        if endpoint is None or replica.status.state != "ready" or replica.is_task:
            return None
        if not replica.is_closed:
            return Address(endpoint.address, endpoint.port)
        if self.facts is None or self.chooser is None:
            return None
        # The endpoint may be on loopback, which is the same on every node.
        return Address(self.facts.advertise, endpoint.port)

    @property
    def chooser(self) -> Address | None:
        """Where its gateway opens tunnels to its closed replicas."""
        return self.facts.gateway.chooser if self.facts and self.facts.gateway else None

    def is_out_of_reach(self, replica: ReplicaRecord) -> bool:
        """Return whether the node last reported the replica as ready, but probes show that no request gets there."""
        entrance = self.entrance_of(replica)
        return entrance is not None and (self.state == "silent" or entrance in self.refusing)

    @property
    def troubles(self) -> tuple[str, ...]:
        """The conditions that exclude it from placement. `isolated` describes its view of others and does not count."""
        return tuple(condition for condition in self.conditions if condition != "isolated")

    @property
    def is_shut_down(self) -> bool:
        return "shut_down" in self.conditions

    @property
    def state_text(self) -> str:
        return "shut down" if self.is_shut_down else self.state

    @property
    def is_verified(self) -> bool:
        """Whether the endpoints that it reported are believed to be current."""
        is_impaired = not self.is_self and ("impaired" in self.conditions or "tcp_impaired" in self.conditions)
        return self.state in ("alive", "suspect") and not self.is_stale and not is_impaired

    @property
    def is_up_to_date(self) -> bool:
        """Whether it is verified and no newer record, which might move an endpoint, is pending."""
        return self.is_verified and not self.announced_version


class Table(Struct, frozen=True, kw_only=True):
    """All nodes, as one node sees them."""

    seen_by: NodeId
    nodes: Mapping[NodeId, NodeView]
    leader: NodeId | None
    """The leader, if it is believed to be up."""
