"""Start the leader's duties for one term, and give each its input: new states, nodes' records, and peers' frames.

    placement_driver.py    places replicas, and does the main core's other duties, such as rollouts
    loss_driver.py         gives up the replicas of lost nodes, and grants leases
    member_requests.py     admits hosts, and renews certificates
    timed_duties.py        schedules, budgets, idle jobs, drains' deadlines and key rotation

The loop itself drives the autoscaler. It also holds the publishers, which send each node its assignments (*orders*) and
each gateway its catalog.

leadership.py creates the loop. A *core* is a state machine without I/O, and its *driver* feeds it events and carries
out its effects. A *plan* is a set of placements. A node's *record* is what it gossips about itself and its replicas. A
node is *closed* while it may get no new replicas. A *lease* lets a node keep running its --stop-after replicas.

For example, a job is submitted. `_follow_state` passes the new state to the placement driver, which proposes a plan.
Once that has committed, `_publish_plans` sends the assignment to its node. The node's report of the job's end arrives
in `from_peer`, and the publisher of assignments proposes it.

A new loop starts for each term, as soon as all earlier entries are applied, without a grace period. It acts only
through commits, so a deposed leader that has not noticed yet changes nothing.
"""

import math
from collections.abc import Awaitable, Callable, Mapping

import structlog
import trio

from gpulayer.core.cluster.nodes.feature_levels import is_paused
from gpulayer.core.leader.core import Propose, StateAdvanced
from gpulayer.core.leader.gateway.reports import LoadObserved
from gpulayer.core.leader.gateway.unlistings import Unlistings
from gpulayer.core.leader.monitoring.crash_loops import CrashLoops
from gpulayer.core.leader.nodes.node_loss import (
    HostProbed,
    HostsClassified,
    MembersObserved,
)
from gpulayer.core.leader.nodes.node_reports import node_report
from gpulayer.core.leader.services.autoscaler import Autoscaler, AutoscalerEvent
from gpulayer.core.orders.messages import (
    LeaseWanted,
    OrdersAsked,
    OrdersHeard,
    Reported,
    Returned,
)
from gpulayer.core.placement.plan import Planner
from gpulayer.core.weights.warming import newly_claimed
from gpulayer.model.errors import GpulayerError
from gpulayer.model.ids import AttemptId, NodeId
from gpulayer.model.jobs.replicas.replica import ReplicaStatus
from gpulayer.model.nodes.record import Load, NodeFacts
from gpulayer.model.state.cluster import ClusterState
from gpulayer.node.gateway.catalog_publisher import CatalogPublisher
from gpulayer.node.gateway.url_keys import UrlKeySealer
from gpulayer.node.leader import timed_duties
from gpulayer.node.leader.ca_rotator import CaRotator
from gpulayer.node.leader.leader_callbacks import LeaderCallbacks
from gpulayer.node.leader.loss_driver import LossDriver
from gpulayer.node.leader.member_requests import MemberRequests
from gpulayer.node.leader.notifier import Notifier
from gpulayer.node.leader.placement_driver import PlacementDriver
from gpulayer.node.membership.admission import Admission
from gpulayer.node.raft.proposals import Proposal
from gpulayer.node.raft.raft_server import RaftServer
from gpulayer.node.raft.reconfigure import VoterManager
from gpulayer.node.worker.orders import AssignmentPublisher
from gpulayer.runtime.drive import Inbox, drive, now
from gpulayer.wire.peer.messages import (
    AllUnlisted,
    CertificateWanted,
    GatewayUnlisted,
    HostTryAnswered,
    JoinForwarded,
    KeyRingGiven,
    LoadReported,
    PeerFrame,
    TrustHeld,
    WeightsAwaited,
)

log = structlog.get_logger()

PLAN_PAUSE_SECONDS = 0.003
# Each submission is a new state. When the event loop lags, planning pauses for this multiple of the lag, so that
# heartbeats still reach the followers in time. It does not after a node's report, which may have freed a GPU.
PAUSE_PER_LATENESS = 4.0
PLAN_PAUSE_SECONDS_MAX = 0.2
# A plan costs more in a larger cluster, so changes that keep coming are planned together there.
PLAN_INTERVAL_SECONDS_PER_NODE = 0.001


class LeaderLoop:
    def __init__(
        self,
        raft: RaftServer,
        *,
        observed_seconds: float,
        admission: Admission | None,
        planner: Planner,
        callbacks: LeaderCallbacks,
    ) -> None:
        """`admission` is None on a private node: the temporary one of `submit --target local`, which has no peers."""
        self.raft = raft
        self.term = raft.term
        self._callbacks = callbacks
        self._is_private = admission is None
        self._nursery: trio.Nursery | None = None
        self.scope = trio.CancelScope()
        """Cancels the whole loop."""

        self._placement = PlacementDriver(raft, callbacks, self._start_soon, planner, observed_seconds)
        self._losses = LossDriver(raft, callbacks, self._start_soon)
        self._member_requests = MemberRequests(raft, callbacks, self._start_soon, admission)
        self.autoscaler = Autoscaler(now(), raft.now_utc())
        self._autoscaler_inbox: Inbox[AutoscalerEvent] = Inbox()
        self._orders = AssignmentPublisher(
            send=callbacks.send, propose=raft.propose_nowait, state=lambda: raft.state.value
        )
        self.catalog = CatalogPublisher(raft.own, send=callbacks.send, broadcast=callbacks.broadcast)
        self._url_keys = UrlKeySealer()
        self.members = VoterManager(
            raft,
            table=callbacks.table,
            leaving=callbacks.leaving,
            distrusted=callbacks.distrusted,
            on_lending=callbacks.on_lending,
        )
        self.notifier = Notifier(raft, callbacks.secret, callbacks.notice_details, callbacks.env)
        self._crash_loops = CrashLoops()
        self._unlistings = Unlistings()
        self.ca_rotator = CaRotator(raft, callbacks.send)
        self._has_reports = False
        """Whether a node has reported on a replica since the cores got the last state."""

    @property
    def hosts(self) -> HostsClassified:
        return self._losses.hosts

    # --- inputs ---------------------------------------------------------------------------------------------------

    def node_reported(
        self,
        node: NodeId,
        facts: NodeFacts | None,
        replicas: Mapping[AttemptId, ReplicaStatus],
        *,
        is_alive: bool,
        load: Load | None = None,
    ) -> None:
        """Take a node's current record and liveness. This node's own record comes this way too."""
        report = node_report(node, facts, replicas, is_alive=is_alive, load=load)
        self._placement.inbox.put_nowait(report)
        self._autoscaler_inbox.put_nowait(report)
        self._crash_loops.observe(node, replicas, is_alive=is_alive)

    def members_changed(self) -> None:
        """Take note that a member's gossip state has changed."""
        self._losses.inbox.put_nowait(MembersObserved(members=self._callbacks.member_views()))

    def host_answers(self, node: NodeId) -> bool:
        """Return whether the host of a suspect or dead node has responded to a probe since."""
        return self._losses.detector.host_answers(node)

    def closed_nodes_changed(self) -> None:
        self._placement.closed_nodes_changed()

    def link(self, node: NodeId, is_up: bool) -> None:
        if not is_up:
            self._orders.node_gone(node)

    def from_peer(self, node: NodeId, frame: PeerFrame) -> bool:
        """Handle a frame from an authenticated node, and return whether it was meant for the leader."""
        if isinstance(frame, OrdersAsked | Reported):
            timed_duties.propose_refund(self.raft, node, frame.downtime)  # ahead of whatever else the node reports
        match frame:
            case OrdersAsked():
                self._start_soon(self._send_orders, node, frame)
            case OrdersHeard() | Reported() | Returned():
                self._has_reports |= isinstance(frame, Reported)
                self._orders.from_node(node, frame)
            case JoinForwarded():
                self._member_requests.take_join(node, frame)
            case LoadReported(worker=worker, loads=loads):
                observed = LoadObserved(node=node, worker=worker, loads=loads)
                self._placement.inbox.put_nowait(observed)
                self._autoscaler_inbox.put_nowait(observed)
            case GatewayUnlisted(attempts=attempts):
                for instance in self._unlistings.confirm(self.raft.state.value, node, attempts):
                    self._callbacks.send(instance.node, AllUnlisted(attempt=instance.id))
            case CertificateWanted():
                self._member_requests.certify(node, frame)
            case TrustHeld():
                self.ca_rotator.held(node, frame)
            case LeaseWanted(serial=serial):
                self._start_soon(self._losses.grant_lease, node, serial)
            case HostTryAnswered(node=tried, has_answered=has_answered):
                self._losses.inbox.put_nowait(HostProbed(node=tried, by=node, has_answered=has_answered))
            case _:
                return False
        return True

    async def _send_orders(self, node: NodeId, asked: OrdersAsked) -> None:
        """Confirm leadership first: only then are the assignments in the response current."""
        try:
            await self.raft.read()
        except GpulayerError as error:
            log.debug("orders.not_given", node=node, reason=error.message)  # the node retries
        else:
            self._orders.from_node(node, asked)
            self.catalog.send_to(node)

    # --- lifecycle ------------------------------------------------------------------------------------------------

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run until cancelled. Call `end` before cancelling."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            nursery.start_soon(self._placement.run)
            nursery.start_soon(self._placement.lend_view)
            nursery.start_soon(self._losses.run)
            nursery.start_soon(drive, self.autoscaler, self._autoscaler_inbox, self._perform_scaling)
            nursery.start_soon(self._start_timed_duties)
            nursery.start_soon(self._orders.run)
            nursery.start_soon(self._follow_state)
            nursery.start_soon(self._publish_plans)
            self._orders.led(self.term)
            self.closed_nodes_changed()
            self.members_changed()
            task_status.started()
            if self._is_private:
                await trio.sleep_forever()
            else:
                await self.members.run()

    async def _start_timed_duties(self) -> None:
        """Some of them act before they commit, as by sending a notice, so a pause must not only refuse the commit."""
        raft = self.raft
        await raft.state.wait_for(lambda state: not is_paused(state))
        self._start_soon(timed_duties.end_idle_jobs, raft, self._callbacks, self._perform_scaling)
        self._start_soon(timed_duties.keep_timetable, raft, self._callbacks.own_downtime)
        self._start_soon(timed_duties.announce_crash_loops, raft, self._crash_loops)
        self._start_soon(timed_duties.rotate_keys, raft, self._callbacks)
        self._start_soon(timed_duties.expire_restrictions, raft)
        self._start_soon(self.notifier.run)
        self._start_soon(self.ca_rotator.run)

    def _start_soon(self, function: Callable[..., Awaitable[object]], *arguments: object) -> None:
        assert self._nursery is not None, "the loop is running"
        self._nursery.start_soon(function, *arguments)

    def end(self, leader: NodeId | None) -> None:
        """Tell all subscribed nodes that this node is no longer the leader, and which node is, if known."""
        self._orders.leadership_lost(leader)

    async def _publish_plans(self) -> None:
        """Send the assignments of each committed plan without the pause of `_follow_state`."""
        state = self.raft.state.value
        while True:
            state = await self.raft.state.wait_for(lambda new, old=state: new.planned_at != old.planned_at)  # type: ignore[misc]
            self._orders.advanced(state)

    async def _follow_state(self) -> None:
        """Pass each new state to the cores. States that follow each other closely are passed as one."""
        seen: ClusterState | None = None
        next_at = -math.inf
        while True:
            await self.raft.state.wait_for(lambda value, seen=seen: value is not seen)  # type: ignore[misc]
            await self._pause_for_more_changes(next_at)
            state = self.raft.state.value
            self._has_reports = False
            interval_seconds = min(PLAN_PAUSE_SECONDS_MAX, len(state.nodes) * PLAN_INTERVAL_SECONDS_PER_NODE)
            next_at = trio.current_time() + interval_seconds
            self._pass_on(seen, state)
            seen = state

    async def _pause_for_more_changes(self, not_before: float) -> None:
        """Let pending responses go first, and wait longer if the event loop lags."""
        due_at = max(not_before, trio.current_time() + PLAN_PAUSE_SECONDS)
        await trio.sleep_until(due_at)
        late_seconds = trio.current_time() - due_at
        if late_seconds > PLAN_PAUSE_SECONDS and not self._has_reports:
            await trio.sleep(min(PAUSE_PER_LATENESS * late_seconds, PLAN_PAUSE_SECONDS_MAX))

    def _pass_on(self, before: ClusterState | None, state: ClusterState) -> None:
        if before is not None:
            # A node that is being cleared for a model can read its weights meanwhile.
            for node, references in newly_claimed(before, state).items():
                self._callbacks.send(node, WeightsAwaited(references=tuple(references)))
        for inbox in (self._placement.inbox, self._losses.inbox, self._autoscaler_inbox):
            inbox.put_nowait(StateAdvanced(state=state))
        self._orders.advanced(state)
        self.catalog.advanced(self._url_keys.with_keys(state))
        if before is not None and before.key_ring.version != state.key_ring.version:
            self._callbacks.broadcast(KeyRingGiven(ring=state.key_ring))

    # --- autoscaling ----------------------------------------------------------------------------------------------

    def _perform_scaling(self, effect: Propose) -> None:
        self._start_soon(self._scaling_answered, self.raft.propose_nowait(effect.command))

    async def _scaling_answered(self, proposal: Proposal) -> None:
        try:
            await proposal.wait()
        except GpulayerError as error:
            log.debug("autoscaler.not_committed", reason=error.message)  # the autoscaler decides again
