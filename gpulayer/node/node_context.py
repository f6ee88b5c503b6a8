"""This node's place in its cluster: its copy of the log, whom it follows, what it does while it leads, and its peers.

node/daemon.py fills it while it starts. Who asks before gets the answers of a node that is alone and knows nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping

from gpulayer.core.leader.node_loss import Sight, sight_of
from gpulayer.core.replica.messages import Order
from gpulayer.model.address import Address
from gpulayer.model.cluster import ClusterState
from gpulayer.model.ids import AttemptId, NodeId
from gpulayer.model.record import NodeRecord
from gpulayer.node.leader.leader_loop import Leading
from gpulayer.node.membership.mesh import Mesh
from gpulayer.node.raft.peers import LogLinks
from gpulayer.node.raft.raft_server import Voter
from gpulayer.node.rpc.peer_http import BulkRequests
from gpulayer.node.worker.event_relay import EventRelay
from gpulayer.node.worker.leader_session import Following
from gpulayer.runtime.net.tcp_probe import is_anybody_there
from gpulayer.wire.peer.messages import PeerFrame

# Of a host that is doubted: long for a network, short beside the seconds in which it is judged.
TRY_SECONDS = 0.5
ENDPOINTS_TRIED = 16


class Place:
    """Whoever reads it later finds what is there by then."""

    def __init__(self, own: NodeId, voter: Voter, to_self: Callable[[PeerFrame], None]) -> None:
        """`to_self`: takes what this node says to itself, for a leader gets its own orders, too."""
        self.own = own
        self.voter = voter
        self.following: Following | None = None
        self.leading: Leading | None = None
        """While this node leads, and all that was agreed before is applied."""
        self.mesh: Mesh | None = None
        """None for good on a node that is alone."""
        self.bulk: BulkRequests | None = None
        self.log_links: LogLinks | None = None
        self.relay: EventRelay | None = None
        self._to_self = to_self

    # --- the log --------------------------------------------------------------------------------------------------

    @property
    def has_log(self) -> bool:
        return self.voter.has_log

    @property
    def leads(self) -> bool:
        return self.leading is not None

    @property
    def leader(self) -> NodeId | None:
        """Who leads, as far as it is known here."""
        if self.leading is not None:
            return self.own
        return self.following.leader if self.following is not None else None

    @property
    def state(self) -> ClusterState:
        """As of this node's copy of the log; empty where it has none."""
        return self.voter.state.value

    # --- orders ---------------------------------------------------------------------------------------------------

    @property
    def session(self) -> Following:
        """The session with the leader, for callers that run after start-up has created it."""
        assert self.following is not None
        return self.following

    @property
    def orders(self) -> Mapping[AttemptId, Order]:
        """This node's own."""
        return self.following.orders if self.following is not None else {}

    def is_withdrawn(self, attempt: AttemptId) -> bool:
        return self.following is None or self.following.is_withdrawn(attempt)

    # --- peers ----------------------------------------------------------------------------------------------------

    def record(self, node: NodeId) -> NodeRecord:
        """What another node says of itself."""
        return self.mesh.peers.record(node) if self.mesh is not None else NodeRecord()

    def send(self, node: NodeId, frame: PeerFrame) -> None:
        if node == self.own:
            self._to_self(frame)
        elif self.mesh is not None:
            self.mesh.send(node, frame)

    def tell_all(self, frame: PeerFrame) -> None:
        if self.mesh is not None:
            self.mesh.broadcast(frame)

    def reach(self, node: NodeId) -> bool:
        """Whether a link to it stands. One is opened if not."""
        if node == self.own:
            return True
        return self.mesh is not None and self.mesh.reach(node)

    def voters(self) -> Collection[NodeId]:
        """Those that may be there, by their own word."""
        if self.mesh is None:
            return ()
        return [
            node.id
            for node in self.mesh.table().nodes.values()
            if node.is_voter and not node.is_self and node.state in ("alive", "suspect")
        ]

    async def answers(self, node: NodeId) -> bool:
        """Whether a run of that node is alive now. Gossip is asked, which asks it every half a second."""
        member = self.mesh.gossip.member(node) if self.mesh is not None else None
        return member is not None and member.state in ("alive", "suspect")

    async def host_answers(self, node: NodeId) -> bool:
        """Whether anything on its host does, when it is tried from here: its daemon, or a service that it lists."""
        if self.mesh is None:
            return False
        places = [(address.host, address.port) for address in self.mesh.peers.addresses(node)]
        listed = [said.status.endpoint for said in self.mesh.peers.record(node).replicas.values()]
        places += [(endpoint.address, endpoint.port) for endpoint in listed if endpoint is not None][:ENDPOINTS_TRIED]
        return await is_anybody_there(places, TRY_SECONDS)

    async def daemon_answers(self, node: NodeId) -> bool:
        """Whether somebody listens for peers there when it is tried from here. That it was heard half a second ago does
        not count: a host that goes before it gets its order, and one that runs it and is cut off, look the same, so
        that the attempt is used up. What is left for that to happen is the time of a commit."""
        if node == self.own or self.mesh is None:
            return node == self.own
        places = [(address.host, address.port) for address in self.mesh.peers.addresses(node)]
        return await is_anybody_there(places, TRY_SECONDS, refusals_count=False)

    def sights(self) -> Mapping[NodeId, Sight]:
        """The other members, as the leader judges them by gossip."""
        members = self.mesh.gossip.members() if self.mesh is not None else {}
        return {id: sight_of(member, self.record(id)) for id, member in members.items() if id != self.own}

    def peers(self) -> tuple[tuple[NodeId, Address], ...]:
        """Where members are reached, this node first."""
        if self.mesh is None:
            return ()
        own = self.mesh.gossip.own.id
        members = sorted(self.mesh.gossip.members().values(), key=lambda member: member.id != own)
        return tuple(
            (member.id, member.addresses[0]) for member in members if member.state != "left" and member.addresses
        )

    def keys_held(self) -> Mapping[NodeId, tuple[int, ...]]:
        """Of each member that is not dead or gone: the gossip keys that it can open."""
        if self.mesh is None:
            return {}
        members = self.mesh.gossip.members()
        return {id: member.key_ids for id, member in members.items() if member.state in ("alive", "suspect")}
