"""Give a node's components shared access to its Raft server, leader session, leader loop and mesh.

daemon.py fills the context during start-up. Until then it behaves like an isolated node without any state.
"""

from collections.abc import Callable, Collection, Mapping
from ssl import SSLContext

from gpulayer.core.leader.nodes.node_loss import MemberView, member_view
from gpulayer.core.replica.messages import Order
from gpulayer.model.ids import AttemptId, NodeId
from gpulayer.model.nodes.address import Address
from gpulayer.model.nodes.member import LEADS
from gpulayer.model.nodes.record import NodeRecord
from gpulayer.model.state.cluster import ClusterState
from gpulayer.node.leader.leader_loop import LeaderLoop
from gpulayer.node.membership.mesh import Mesh
from gpulayer.node.raft.peers import RaftPeers
from gpulayer.node.raft.raft_server import RaftServer
from gpulayer.node.rpc.peer_http import BulkRequests
from gpulayer.node.worker.event_relay import EventRelay
from gpulayer.node.worker.leader_session import LeaderSession
from gpulayer.runtime.net.frame_stream import FrameStream
from gpulayer.runtime.net.tcp_probe import any_responds
from gpulayer.wire.peer.messages import PeerFrame

# The probe timeout for a suspect host: long for a network, but short compared with the failover delay.
TRY_SECONDS = 0.5
ENDPOINTS_TRIED = 16


class NodeContext:
    """References to the parts of a running node."""

    def __init__(self, own: NodeId, raft: RaftServer, to_self: Callable[[PeerFrame], None]) -> None:
        """`to_self` receives the frames that this node sends to itself, such as a leader's own assignments."""
        self.own = own
        self.raft = raft
        self.leader_session: LeaderSession | None = None
        self.leader_loop: LeaderLoop | None = None
        """Set while this node is the leader and has applied all earlier entries."""
        self.mesh: Mesh | None = None
        """Always None on a private node."""
        self.bulk: BulkRequests | None = None
        self.raft_peers: RaftPeers | None = None
        self.relay: EventRelay | None = None
        self._to_self = to_self

    @property
    def has_log(self) -> bool:
        return self.raft.has_log

    @property
    def leads(self) -> bool:
        return self.leader_loop is not None

    @property
    def leader(self) -> NodeId | None:
        """The last known leader."""
        if self.leader_loop is not None:
            return self.own
        return self.leader_session.leader if self.leader_session is not None else None

    @property
    def state(self) -> ClusterState:
        """The state of the local log; empty if the node has none."""
        return self.raft.state.value

    @property
    def session(self) -> LeaderSession:
        """The session with the leader, for callers that run after start-up has created it."""
        assert self.leader_session is not None
        return self.leader_session

    @property
    def orders(self) -> Mapping[AttemptId, Order]:
        """This node's assignments."""
        return self.leader_session.orders if self.leader_session is not None else {}

    def is_withdrawn(self, attempt: AttemptId) -> bool:
        return self.leader_session is None or self.leader_session.is_withdrawn(attempt)

    def record(self, node: NodeId) -> NodeRecord:
        """Return a node's gossiped record."""
        return self.mesh.peers.record(node) if self.mesh is not None else NodeRecord()

    def send(self, node: NodeId, frame: PeerFrame) -> None:
        if node == self.own:
            self._to_self(frame)
        elif self.mesh is not None:
            self.mesh.send(node, frame)

    def broadcast(self, frame: PeerFrame) -> None:
        if self.mesh is not None:
            self.mesh.broadcast(frame)

    def reach(self, node: NodeId) -> bool:
        """Return whether a link to the node is open. If not, start opening one."""
        if node == self.own:
            return True
        return self.mesh is not None and self.mesh.reach(node)

    async def open_blob_stream(self, node: NodeId) -> FrameStream:
        assert self.mesh is not None, "a private node has no peers"
        return await self.mesh.open_stream(node, "blobs")

    def member_count(self) -> int:
        return 1 if self.mesh is None else len(self.mesh.gossip.members())

    def voters(self) -> Collection[NodeId]:
        """Return the other nodes that may be alive and whose records say that they vote."""
        if self.mesh is None:
            return ()
        # Every node asks this several times a second during an election, when the whole table would cost too much.
        peers = self.mesh.peers
        members = self.mesh.gossip.members()
        return [
            id
            for id, member in members.items()
            if id != self.own and member.state in ("alive", "suspect") and peers.is_voter(id)
        ]

    def announced_leaders(self) -> Collection[NodeId] | None:
        """Return the other live nodes that say they lead; None if no member says so, not even a dead one."""
        members = self.mesh.gossip.members().values() if self.mesh is not None else ()
        leaders = [member for member in members if member.flags & LEADS and member.id != self.own]
        return [member.id for member in leaders if member.state == "alive"] if leaders else None

    async def answers(self, node: NodeId) -> bool:
        """Return whether gossip, which probes every half second, considers the node alive or suspect."""
        member = self.mesh.gossip.member(node) if self.mesh is not None else None
        return member is not None and member.state in ("alive", "suspect")

    async def host_answers(self, node: NodeId) -> bool:
        """Probe whether the node's daemon, or any service that it lists, responds."""
        if self.mesh is None:
            return False
        places = [(address.host, address.port) for address in self.mesh.peers.addresses(node)]
        records = self.mesh.peers.record(node).replicas.values()
        listed = [record.status.endpoint for record in records if not record.is_on_loopback]
        places += [(endpoint.address, endpoint.port) for endpoint in listed if endpoint is not None][:ENDPOINTS_TRIED]
        return await any_responds(places, TRY_SECONDS)

    async def daemon_answers(self, node: NodeId) -> bool:
        """Probe whether the node's peer port accepts a connection.

        Recent gossip is not enough. A host that dies before it gets an assignment looks like one that is partitioned
        while running it, so the attempt would be used up. The probe shrinks that window to one commit.
        """
        if node == self.own or self.mesh is None:
            return node == self.own
        places = [(address.host, address.port) for address in self.mesh.peers.addresses(node)]
        return await any_responds(places, TRY_SECONDS, refusals_count=False)

    def peer_tls(self) -> SSLContext:
        assert self.mesh is not None, "only called for a peer"
        return self.mesh.contexts.client

    def member_views(self) -> Mapping[NodeId, MemberView]:
        """Return the leader's view of each other member, from gossip."""
        members = self.mesh.gossip.members() if self.mesh is not None else {}
        return {id: member_view(member, self.record(id)) for id, member in members.items() if id != self.own}

    def peers(self) -> tuple[tuple[NodeId, Address], ...]:
        """Return each member's address, this node's first."""
        if self.mesh is None:
            return ()
        own = self.mesh.gossip.own.id
        members = sorted(self.mesh.gossip.members().values(), key=lambda member: member.id != own)
        return tuple(
            (member.id, member.addresses[0]) for member in members if member.state != "left" and member.addresses
        )

    def keys_held(self) -> Mapping[NodeId, tuple[int, ...]]:
        """Return the gossip key ids of each live member."""
        if self.mesh is None:
            return {}
        members = self.mesh.gossip.members()
        return {id: member.key_ids for id, member in members.items() if member.state in ("alive", "suspect")}
