"""Start and stop the leader's loop as Raft roles change, and pass committed membership on to the mesh.

Every daemon has one `Leadership`, whether or not it leads. The *mesh* is the node's gossip and links to its peers. It
is None on the temporary node of `submit --target local`. The *registry* lists the admitted nodes. A node without the
Raft log learns it from the leader. A node is *closed* while it may get no new replicas, and otherwise *open*.

For example, this node wins an election. Requests for the leader wait in `_early_frames` until the status is *settled*,
which means that all earlier entries are applied. `_lead` then starts a LeaderLoop, and gives it each member's gossiped
*record* and those requests. From then on, `member_changed` and `record_changed` pass gossip's changes on to the loop.
"""

from collections.abc import Callable, Mapping

import structlog
import trio
from msgspec.structs import replace

from gpulayer.core.gossip.messages import MemberChanged
from gpulayer.core.leader.nodes.node_loss import member_view
from gpulayer.core.membership.access_control import prefers_leaders_registry
from gpulayer.core.orders.messages import (
    OrdersAsked,
    OrdersDenied,
    OrderStamp,
    RegistryLearned,
    ReportAnswered,
    Reported,
)
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.activity import Activity
from gpulayer.model.nodes.node_view import Table
from gpulayer.node.config import Config
from gpulayer.node.leader.clock_watch import correct_cluster_time
from gpulayer.node.leader.closed_nodes import ClosedNodes
from gpulayer.node.leader.leader_callbacks import LeaderCallbacks
from gpulayer.node.leader.leader_loop import LeaderLoop
from gpulayer.node.leader.notifier import DetailsOf
from gpulayer.node.leader.planning import Planning
from gpulayer.node.membership.admission import Admission
from gpulayer.node.membership.membership_file import MembershipFile
from gpulayer.node.node_context import NodeContext
from gpulayer.node.raft.raft_server import RaftStatus
from gpulayer.node.worker.node_events import NodeEvents
from gpulayer.node.worker.node_record import OwnRecord
from gpulayer.runtime.pki.secret_keys import open_value
from gpulayer.wire.peer.messages import CertificateWanted, JoinForwardAnswered, JoinForwarded, JoinRejected, PeerFrame

log = structlog.get_logger()

# One election. After that, the other voters notice by themselves that this node is gone.
HAND_OVER_SECONDS = 0.5
# Requests held between this node's election and its first commit: about one per node.
EARLY_MAX = 8192


class Leadership:
    """This node's reactions to changes of the leader, the registry and its peers."""

    def __init__(
        self,
        context: NodeContext,
        config: Config,
        *,
        own_record: OwnRecord,
        own_events: NodeEvents,
        planning: Planning,
        closed_nodes: ClosedNodes,
        membership_file: MembershipFile,
        table: Callable[[], Table],
        activity: Callable[[], Mapping[NodeId, Activity]],
        notice_details: DetailsOf,
        on_change: Callable[[], None],
    ) -> None:
        self._context = context
        self._node = context.own
        self._config = config
        self._own_record = own_record
        self._own_events = own_events
        self._membership = membership_file
        self._planning = planning
        self._closed_nodes = closed_nodes
        self._table = table
        self._on_change = on_change
        self._activity = activity
        self._notice_details = notice_details
        self._early_frames: list[tuple[NodeId, PeerFrame]] = []
        self._leaders_registry: RegistryLearned | None = None

    async def run(self, task_status: trio.TaskStatus[None]) -> None:
        """Run the leader loop whenever this node is the leader, until cancelled."""
        raft = self._context.raft
        seen = RaftStatus(why="not checked yet")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._follow_state)
            nursery.start_soon(correct_cluster_time, raft, self._lead_again)
            task_status.started()
            while True:
                status = await raft.status.wait_for(lambda value, seen=seen: value is not seen)  # type: ignore[misc]
                seen, leader_loop = status, self._context.leader_loop
                if leader_loop is not None and not (status.is_settled and status.term == leader_loop.term):
                    self._stop_leading(leader_loop, status)
                if status.is_settled and self._context.leader_loop is None:
                    await nursery.start(self._lead)
                self._context.session.raft_leader_changed(
                    status.leader if status.role in ("leader", "follower") else None
                )
                mesh = self._context.mesh
                if status.role == "none" and mesh is not None and mesh.peers.leader == self._node:
                    mesh.follow(None)  # a former leader whose log was lost or discarded
                self._own_record.publish()

    def _stop_leading(self, leader_loop: LeaderLoop, status: RaftStatus) -> None:
        self._context.leader_loop = None
        leader_loop.end(status.leader)
        leader_loop.scope.cancel()
        log.info("leader.ended", term=leader_loop.term, reason=status.why)

    def _lead_again(self) -> None:
        """Start a new leader loop, because the timers of this one are in the old cluster time."""
        status = replace(self._context.raft.status.value, why="cluster time was set back")
        if self._context.leader_loop is not None:
            self._stop_leading(self._context.leader_loop, status)
        self._context.raft.status.set(status)

    async def _lead(self, task_status: trio.TaskStatus[None]) -> None:
        raft = self._context.raft
        context = self._context
        leader_loop = LeaderLoop(
            raft,
            observed_seconds=self._config.observed_seconds,
            admission=self._admission() if context.mesh is not None else None,
            planner=self._planning.planner,
            callbacks=LeaderCallbacks(
                table=self._table,
                closed_nodes=self._closed_nodes.now,
                leaving=self._closed_nodes.leaving,
                distrusted=lambda: self._context.raft_peers.distrusted if self._context.raft_peers is not None else (),
                send=context.send,
                broadcast=context.broadcast,
                answers=context.answers,
                keys_held=context.keys_held,
                member_views=context.member_views,
                host_answers=context.host_answers,
                daemon_answers=context.daemon_answers,
                peer_tls=context.peer_tls,
                activity=self._activity,
                secret=lambda owner, name: open_value(
                    context.raft.state.value, owner, name, self._config.secrets_keys, self._config.name
                ),
                notice_details=self._notice_details,
                own_downtime=context.session.downtime,
                env=dict(self._config.env),
                report_throttle=self._own_events.report_throttle,
                on_lending=self._membership.note_lending,
                on_hosts_changed=self._own_record.publish,
            ),
        )
        with leader_loop.scope:
            async with trio.open_nursery() as nursery:
                await nursery.start(leader_loop.run)
                context.leader_loop = leader_loop
                log.info("leader.begun", term=leader_loop.term)
                self._own_record.notify_leader()
                if context.mesh is not None:
                    self.sync_registry()
                    context.mesh.expel_non_members()
                    context.mesh.keys.set_ring(context.state.key_ring, from_leader=True)
                    self._own_events.report_kept(context.mesh.peers.name_of)
                    if len(raft.last_known.nodes) > 1:
                        self._own_events.report_election(leader_loop.term)
                    for node in context.mesh.gossip.members():
                        self._report_to_leader_loop(node)
                self._closed_nodes.notify_if_changed()
                early = self._early_frames
                self._early_frames = []
                for node, frame in early:
                    leader_loop.from_peer(node, frame)
                task_status.started()

    async def _follow_state(self) -> None:
        """Pass each new state's registry and key ring to the mesh."""
        seen = None
        while True:
            before = seen
            seen = state = await self._context.raft.state.wait_for(lambda value, seen=seen: value is not seen)  # type: ignore[misc]
            if self._context.leads and (before is None or before.nodes is not state.nodes):
                self._own_record.publish()  # the leader's record carries the node restrictions
            self.sync_registry()
            mesh = self._context.mesh
            if mesh is not None and state.nodes:
                mesh.keys.set_ring(state.key_ring)
            self._on_change()

    def leader_changed(self, leader: NodeId | None) -> None:
        if self._context.mesh is not None:
            self._context.mesh.follow(leader)
            if self._context.relay is not None:
                self._context.relay.link(leader is not None and leader != self._node)
        if leader is not None:
            self._membership.note_leader(leader)
            if leader != self._node:
                self._own_events.leader_named(leader)
        self._on_change()

    def registry_learned(self, learned: RegistryLearned) -> None:
        self._leaders_registry = learned
        self.sync_registry()

    def sync_registry(self) -> None:
        """Give the mesh the later of two registries: the leader's and the local log's."""
        mesh = self._context.mesh
        state = self._context.state
        received = self._leaders_registry
        if mesh is None:
            return
        registry = {id: node.name for id, node in state.nodes.items()}
        as_of = OrderStamp.of(state)
        local = as_of if registry else None
        leads = self._context.raft.leads
        if received is not None and prefers_leaders_registry(received.stamp, local, is_leader=leads):
            registry = {id: registry.get(id) or mesh.peers.name_of(id) for id in received.nodes}
            as_of = received.stamp
        if registry:
            mesh.set_registry(registry, as_of)

    def _admission(self) -> Admission:
        raft = self._context.raft
        return Admission(
            voter=self._node,
            voter_name=self._config.name,
            advertise=self._config.advertise,
            state=lambda: raft.state.value,
            propose=raft.propose,
            answers=self._context.answers,
            peers=self._context.peers,
            secret=self._config.join_secret,
            now_utc=raft.now_utc,
        )

    async def hand_over(self) -> None:
        """Transfer leadership before a restart, to avoid an election timeout."""
        raft = self._context.raft
        if self._context.leads and not raft.is_alone:
            raft.hand_over()
            with trio.move_on_after(HAND_OVER_SECONDS):
                await raft.status.wait_for(lambda status: status.role != "leader")

    def member_changed(self, change: MemberChanged) -> None:
        node = change.after.id
        self._report_to_leader_loop(node)
        self._closed_nodes.notify_if_changed()
        if change.after.state == "dead":
            self._context.raft.unreachable(node, refused=False)
        mesh = self._context.mesh
        if mesh is None or node == self._node:
            return
        if self._context.leader_loop is not None:
            self._context.leader_loop.members_changed()
            self._own_events.report_member(
                change, mesh.peers.name_of, host_answers=self._context.leader_loop.host_answers(node)
            )
        elif self._context.leader in (None, node, self._node):  # this node may be about to lead
            self._own_events.keep_member_change(change)

    def record_changed(self, node: NodeId) -> None:
        self._report_to_leader_loop(node)
        # A record can only open its node, and checking all nodes for each record would cost too much.
        if not self._closed_nodes.is_open(node):
            self._closed_nodes.notify_if_changed()

    def _report_to_leader_loop(self, node: NodeId) -> None:
        leader_loop = self._context.leader_loop
        mesh = self._context.mesh
        if leader_loop is not None and mesh is not None and node != self._node:
            member = mesh.gossip.member(node)
            record = mesh.peers.record(node)
            is_alive = member is not None and member.state == "alive" and not mesh.gossip.is_stale(node)
            statuses = {attempt: reported.status for attempt, reported in record.replicas.items()}
            leader_loop.node_reported(node, record.facts, statuses, is_alive=is_alive, load=record.load)
            if member is not None and member_view(member, record).outcomes:
                leader_loop.members_changed()  # a peer may pass on a node's last outcomes after its death

    def defer_or_refuse(self, node: NodeId, frame: OrdersAsked | Reported | JoinForwarded | CertificateWanted) -> None:
        """Handle a request for the leader while no leader loop runs here: keep it if one is about to start."""
        status = self._context.raft.status.value
        if status.role == "leader" and len(self._early_frames) < EARLY_MAX:
            self._early_frames.append((node, frame))  # the leader loop is about to start
            return
        leader = self._context.leader
        match frame:
            case OrdersAsked(serial=serial):
                self._context.send(node, OrdersDenied(serial=serial, leader=leader))
            case Reported(serial=serial):
                text = "this node is not the leader"
                self._context.send(node, ReportAnswered(serial=serial, code="unreachable", message=text))
            case JoinForwarded(serial=serial):
                answer = JoinRejected(
                    code="no_leader",
                    message="the contacted node is no longer the leader",
                    hint="the join is retried automatically",
                )
                self._context.send(node, JoinForwardAnswered(serial=serial, answer=answer))
            case CertificateWanted():
                pass  # the node retries
