"""Run the leader's duties: placement, assignments, autoscaling, node loss, admission, key rotation and voter selection.

A new loop starts for each term, as soon as all earlier entries are applied, without a grace period. It acts only
through commits, so a deposed leader that has not noticed yet changes nothing.
"""

from __future__ import annotations

import math
import secrets
import time
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from typing import assert_never

import structlog
import trio
from msgspec import Struct

from gpulayer.core.cluster.access.credentials import KEY_BYTES
from gpulayer.core.cluster.commands import Command, MarkLost, RefundDowntime
from gpulayer.core.cluster.nodes.key_rotation import next_step
from gpulayer.core.cluster.nodes.maintenance import overdue_drains
from gpulayer.core.cluster.nodes.node_blocks import overdue_blocks
from gpulayer.core.leader.access_ends import AccessEnds
from gpulayer.core.leader.core import ClosedNodesChanged, Leader, LeaderEvent, ProposalFailed, Propose, StateAdvanced
from gpulayer.core.leader.gateway.reports import LoadObserved
from gpulayer.core.leader.gateway.unlistings import Unlistings
from gpulayer.core.leader.jobs.timetable import Timetable
from gpulayer.core.leader.monitoring.crash_loops import CrashLoops
from gpulayer.core.leader.nodes.node_loss import (
    FailoverPauseChanged,
    GiveLease,
    HostProbed,
    HostsClassified,
    LeaseAsked,
    LossDetector,
    LossEffect,
    LossEvent,
    MembersObserved,
    MemberView,
    ProbeHost,
)
from gpulayer.core.leader.nodes.node_reports import node_report
from gpulayer.core.leader.scheduling import budget_ends
from gpulayer.core.leader.scheduling.idle_gpus import IdleGpus
from gpulayer.core.leader.services.autoscaler import Autoscaler, AutoscalerEvent
from gpulayer.core.membership.joining import renewal_names
from gpulayer.core.orders.messages import (
    LeaseGiven,
    LeaseWanted,
    OrdersAsked,
    OrdersHeard,
    OrderStamp,
    Reported,
    Returned,
)
from gpulayer.core.placement.plan import Planner
from gpulayer.core.placement.view import View
from gpulayer.core.weights.warming import newly_claimed
from gpulayer.model import ids
from gpulayer.model.access.trust import GossipKey
from gpulayer.model.errors import GpulayerError
from gpulayer.model.ids import AttemptId, NodeId
from gpulayer.model.jobs.replica import ReplicaStatus
from gpulayer.model.nodes.activity import Activity
from gpulayer.model.nodes.node import Downtime
from gpulayer.model.nodes.node_view import Table
from gpulayer.model.nodes.record import Load, NodeFacts
from gpulayer.model.scheduling.idle_holds import is_refund_due
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.state.features import level_of
from gpulayer.model.units import Duration
from gpulayer.node.gateway.catalog_publisher import CatalogPublisher
from gpulayer.node.gateway.url_keys import UrlKeySealer
from gpulayer.node.leader.ca_rotator import CaRotator
from gpulayer.node.leader.notifier import DetailsOf, Notifier
from gpulayer.node.membership.admission import Admission
from gpulayer.node.raft.proposals import Proposal
from gpulayer.node.raft.raft_server import RaftServer
from gpulayer.node.raft.reconfigure import VoterManager
from gpulayer.node.worker.orders import AssignmentPublisher
from gpulayer.runtime.cron import first_after
from gpulayer.runtime.drive import Inbox, drive, now
from gpulayer.runtime.pki import x509
from gpulayer.runtime.ticks import next_tick
from gpulayer.wire.peer.messages import (
    AllUnlisted,
    CertificateGiven,
    CertificateWanted,
    GatewayUnlisted,
    HostTryAnswered,
    HostTryWanted,
    JoinForwardAnswered,
    JoinForwarded,
    JoinRejected,
    KeyRingGiven,
    LoadReported,
    PeerFrame,
    TrustHeld,
    WeightsAwaited,
)

log = structlog.get_logger()

ROTATION_POLL_SECONDS = 1.0
MARK_POLL_SECONDS = 0.5
IDLE_POLL_SECONDS = 2.0
TIMETABLE_POLL_SECONDS = 1.0
PLAN_PAUSE_SECONDS = 0.003
# Each submission is a new state. When the event loop lags, planning pauses for this multiple of the lag, so that
# heartbeats still reach the followers in time. It does not after a node's report, which may have freed a GPU.
PAUSE_PER_LATENESS = 4.0
PLAN_PAUSE_SECONDS_MAX = 0.2
# A plan costs more in a larger cluster, so changes that keep coming are planned together there.
PLAN_INTERVAL_SECONDS_PER_NODE = 0.001
# As many as one node forwards at a time. Admission validates only a few concurrently.
FORWARDED_MAX = 64
_WARMING_LEVEL = level_of("WeightsAwaited")
_BUSY = JoinRejected(
    code="no_leader", message=f"{FORWARDED_MAX} hosts are already joining", hint="the join is retried automatically"
)
_ALONE = JoinRejected(code="no_leader", message="this node is private and accepts no peers", hint="join another node")


class LeaderCallbacks(Struct, frozen=True, kw_only=True):
    """The leader loop's callbacks into the rest of the node. The synchronous ones must not block."""

    table: Callable[[], Table]
    closed_nodes: Callable[[], Mapping[NodeId, str]]
    leaving: Callable[[], Collection[NodeId]]
    distrusted: Callable[[], Collection[NodeId]]
    send: Callable[[NodeId, PeerFrame], None]
    """Also delivers to this node."""
    broadcast: Callable[[PeerFrame], None]
    answers: Callable[[NodeId], Awaitable[bool]]
    """Returns whether the node is currently alive."""
    keys_held: Callable[[], Mapping[NodeId, tuple[int, ...]]]
    """Returns the gossip key ids of each live member."""
    member_views: Callable[[], Mapping[NodeId, MemberView]]
    host_answers: Callable[[NodeId], Awaitable[bool]]
    """Probes whether anything on the node's host responds."""
    daemon_answers: Callable[[NodeId], Awaitable[bool]]
    """Probes whether the node's daemon responds."""
    activity: Callable[[], Mapping[NodeId, Activity]]
    secret: Callable[[str, str], str | None]
    """Returns the value of an owner's secret."""
    notice_details: DetailsOf
    report_throttle: Callable[[FailoverPauseChanged], None]
    on_lending: Callable[[], None]
    """Called before this node lends the only vote."""
    on_hosts_changed: Callable[[], None]
    """Called when `hosts` has changed."""
    env: Mapping[str, str] = {}
    """The node's `[env]`."""
    own_downtime: Downtime | None = None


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
        """`admission` is None on a private node."""
        self.raft = raft
        self.term = raft.term
        self._callbacks = callbacks
        self._admission = admission
        self._leader = Leader(
            log_end=raft.state.value.index,
            observed_interval=Duration(observed_seconds),
            planner=planner,
            utc_offset=raft.now_utc() - now(),
        )
        self._inbox: Inbox[LeaderEvent] = Inbox()
        self._losses = LossDetector(raft.own, now())
        self._losses_inbox: Inbox[LossEvent] = Inbox()
        self.autoscaler = Autoscaler(now(), raft.now_utc())
        self._autoscaler_inbox: Inbox[AutoscalerEvent] = Inbox()
        self._given = AssignmentPublisher(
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
        self._forwarded = 0
        """The number of forwarded join requests in progress."""
        self.notifier = Notifier(raft, callbacks.secret, callbacks.notice_details, callbacks.env)
        self._crash_loops = CrashLoops()
        self._unlistings = Unlistings()
        self.ca_rotator = CaRotator(raft, callbacks.send)
        self._has_reports = False
        """Whether a node has reported on a replica since the cores got the last state."""
        self._plan_trouble = ""
        """The code of the last failure to commit a plan, so that it is logged only once."""
        self._nursery: trio.Nursery | None = None
        self.hosts = HostsClassified()
        self.scope = trio.CancelScope()
        """Cancels the whole loop."""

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
        self._inbox.put_nowait(report)
        self._autoscaler_inbox.put_nowait(report)
        self._crash_loops.observe(node, replicas, is_alive=is_alive)

    def members_changed(self) -> None:
        """Take note that a member's gossip state has changed."""
        self._losses_inbox.put_nowait(MembersObserved(members=self._callbacks.member_views()))

    def host_answers(self, node: NodeId) -> bool:
        """Return whether the host of a suspect or dead node has responded to a probe since."""
        return self._losses.host_answers(node)

    def closed_nodes_changed(self) -> None:
        self._inbox.put_nowait(ClosedNodesChanged(closed_nodes=self._callbacks.closed_nodes()))

    def link(self, node: NodeId, is_up: bool) -> None:
        if not is_up:
            self._given.node_gone(node)

    def from_peer(self, node: NodeId, frame: PeerFrame) -> bool:
        """Handle a frame from an authenticated node, and return whether it was meant for the leader."""
        if isinstance(frame, OrdersAsked | Reported):
            self._refund(node, frame.downtime)
        match frame:
            case OrdersAsked():
                assert self._nursery is not None, "the loop is running"
                self._nursery.start_soon(self._asked, node, frame)
            case OrdersHeard() | Reported() | Returned():
                self._has_reports |= isinstance(frame, Reported)
                self._given.from_node(node, frame)
            case JoinForwarded():
                assert self._nursery is not None, "the loop is running"
                if self._forwarded >= FORWARDED_MAX:
                    self._callbacks.send(node, JoinForwardAnswered(serial=frame.serial, answer=_BUSY))
                else:
                    self._forwarded += 1
                    self._nursery.start_soon(self._join, node, frame)
            case LoadReported(worker=worker, loads=loads):
                observed = LoadObserved(node=node, worker=worker, loads=loads)
                self._inbox.put_nowait(observed)
                self._autoscaler_inbox.put_nowait(observed)
            case GatewayUnlisted(attempts=attempts):
                for instance in self._unlistings.confirm(self.raft.state.value, node, attempts):
                    self._callbacks.send(instance.node, AllUnlisted(attempt=instance.id))
            case CertificateWanted():
                self._certify(node, frame)
            case TrustHeld():
                self.ca_rotator.held(node, frame)
            case LeaseWanted(serial=serial):
                assert self._nursery is not None, "the loop is running"
                self._nursery.start_soon(self._lease, node, serial)
            case HostTryAnswered(node=tried, has_answered=has_answered):
                self._losses_inbox.put_nowait(HostProbed(node=tried, by=node, has_answered=has_answered))
            case _:
                return False
        return True

    def _refund(self, node: NodeId, downtime: Downtime | None) -> Proposal | None:
        """Propose the refund for a host that was off, ahead of whatever else its node reports."""
        if downtime is None or not is_refund_due(self.raft.state.value, node, downtime):
            return None
        return self.raft.propose_nowait(RefundDowntime(node=node, downtime=downtime))

    async def _asked(self, node: NodeId, asked: OrdersAsked) -> None:
        """Confirm leadership first: only then are the assignments in the response current."""
        try:
            await self.raft.read()
        except GpulayerError as error:
            log.debug("orders.not_given", node=node, reason=error.message)  # the node retries
        else:
            self._given.from_node(node, asked)
            self.catalog.send_to(node)

    # --- lifecycle ------------------------------------------------------------------------------------------------

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run until cancelled. Call `end` before cancelling."""
        async with trio.open_nursery() as self._nursery:
            self._nursery.start_soon(drive, self._leader, self._inbox, self._perform)
            self._nursery.start_soon(drive, self._losses, self._losses_inbox, self._perform_loss)
            self._nursery.start_soon(drive, self.autoscaler, self._autoscaler_inbox, self._perform_scaling)
            self._nursery.start_soon(self._lend_view)
            self._nursery.start_soon(self._end_idle_jobs)
            self._nursery.start_soon(self._keep_timetable)
            self._nursery.start_soon(self._announce_crash_loops)
            self._nursery.start_soon(self.notifier.run)
            self._nursery.start_soon(self.ca_rotator.run)
            self._nursery.start_soon(self._given.run)
            self._nursery.start_soon(self._follow_state)
            self._nursery.start_soon(self._publish_plans)
            self._nursery.start_soon(self._rotate_keys)
            self._nursery.start_soon(self._expire_restrictions)
            self._given.led(self.term)
            self.closed_nodes_changed()
            self.members_changed()
            task_status.started()
            if self._admission is not None:
                await self.members.run()
            else:
                await trio.sleep_forever()

    def end(self, leader: NodeId | None) -> None:
        """Tell all subscribed nodes that this node is no longer the leader, and which node is, if known."""
        self._given.leadership_lost(leader)

    async def _publish_plans(self) -> None:
        """Send the assignments of each committed plan without the pause of `_follow_state`."""
        state = self.raft.state.value
        while True:
            state = await self.raft.state.wait_for(lambda new, old=state: new.planned_at != old.planned_at)  # type: ignore[misc]
            self._given.advanced(state)

    async def _follow_state(self) -> None:
        """Pass each new state to the cores."""
        seen: ClusterState | None = None
        next_at = -math.inf
        while True:
            await self.raft.state.wait_for(lambda value, seen=seen: value is not seen)  # type: ignore[misc]
            # Let pending responses go first, and batch the changes that arrive together.
            due_at = max(next_at, trio.current_time() + PLAN_PAUSE_SECONDS)
            await trio.sleep_until(due_at)
            late_seconds = trio.current_time() - due_at
            if late_seconds > PLAN_PAUSE_SECONDS and not self._has_reports:
                await trio.sleep(min(PAUSE_PER_LATENESS * late_seconds, PLAN_PAUSE_SECONDS_MAX))
            state = self.raft.state.value
            self._has_reports = False
            ring_is_new = seen is not None and seen.key_ring.version != state.key_ring.version
            if seen is not None and state.feature_level >= _WARMING_LEVEL:
                for node, references in newly_claimed(seen, state).items():
                    self._callbacks.send(node, WeightsAwaited(references=tuple(references)))
            seen = state
            next_at = trio.current_time() + min(
                PLAN_PAUSE_SECONDS_MAX, len(state.nodes) * PLAN_INTERVAL_SECONDS_PER_NODE
            )
            self._inbox.put_nowait(StateAdvanced(state=state))
            self._losses_inbox.put_nowait(StateAdvanced(state=state))
            self._autoscaler_inbox.put_nowait(StateAdvanced(state=state))
            self._given.advanced(state)
            self.catalog.advanced(self._url_keys.with_keys(state))
            if ring_is_new:
                self._callbacks.broadcast(KeyRingGiven(ring=state.key_ring))

    # --- plans ----------------------------------------------------------------------------------------------------

    async def _lend_view(self) -> None:
        """Let the explanations on this node see the traffic, for as long as it leads."""
        planner = self._leader.planner
        own = planner.view_of = lambda state: self._leader.view(state, now())
        try:
            await trio.sleep_forever()
        finally:
            if planner.view_of is own:  # the next term may have begun already
                planner.view_of = lambda state: View(max(state.time_utc, self.raft.now_utc()))

    def _perform(self, effect: Propose) -> None:
        assert self._nursery is not None
        if effect.if_there - {self.raft.own}:
            self._nursery.start_soon(self._propose_if_there, effect)
        else:
            self._nursery.start_soon(self._plan_answered, self.raft.propose_nowait(effect.command))

    async def _propose_if_there(self, effect: Propose) -> None:
        unanswered = set()

        async def ask(node: NodeId) -> None:
            if not await self._callbacks.daemon_answers(node):
                unanswered.add(node)

        async with trio.open_nursery() as nursery:
            for node in effect.if_there:
                nursery.start_soon(ask, node)
        if unanswered:
            log.info("plan.made_again", unanswered=sorted(unanswered))
            self._inbox.put_nowait(ProposalFailed(command=effect.command, unanswered=frozenset(unanswered)))
        else:
            await self._plan_answered(self.raft.propose_nowait(effect.command))

    async def _plan_answered(self, proposal: Proposal) -> None:
        try:
            await proposal.wait()
            self._plan_trouble = ""
        except GpulayerError as error:
            if self.raft.failed is None:
                if error.code != self._plan_trouble:
                    log.warning("plan.not_committed", reason=error.message)
                self._plan_trouble = error.code
            else:
                # The storage failure is permanent and already logged. Stop placing.
                self.closed_nodes_changed()
            self._inbox.put_nowait(ProposalFailed(command=proposal.command))

    # --- autoscaling ----------------------------------------------------------------------------------------------

    async def _end_idle_jobs(self) -> None:
        idle = IdleGpus()
        while True:
            await next_tick(IDLE_POLL_SECONDS)
            for command in idle.due(self.raft.state.value, self._callbacks.activity(), self.raft.now_utc()):
                self._perform_scaling(Propose(command=command))

    async def _keep_timetable(self) -> None:
        timetable = Timetable(_first_after, lambda: ids.job_id(secrets.token_bytes(8)))
        access_ends = AccessEnds()
        # Until this host's downtime is refunded, budgets look spent, and that would cancel an agent's jobs.
        if (refund := self._refund(self.raft.own, self._callbacks.own_downtime)) is not None:
            with suppress(GpulayerError):  # the node's request for its assignments repeats it
                await refund.wait()
        while True:
            await next_tick(TIMETABLE_POLL_SECONDS)
            state = self.raft.state.value
            now_utc = self.raft.callbacks.now_utc()
            commands: list[Command] = [*access_ends.due(state, now_utc), *timetable.due(state, now_utc)]
            # Cluster time doubts a jump of the clock for a while, and a cancellation cannot be undone.
            commands += budget_ends.due(state, self.raft.now_utc())
            for proposal in [self.raft.propose_nowait(command) for command in commands]:
                with suppress(GpulayerError):  # the next round decides again
                    await proposal.wait()

    async def _announce_crash_loops(self) -> None:
        while True:
            await next_tick(IDLE_POLL_SECONDS)
            for command in self._crash_loops.due(self.raft.state.value, now(), time.time()):
                try:
                    await self.raft.propose(command)
                except GpulayerError:
                    self._crash_loops.retry(command)

    def _perform_scaling(self, effect: Propose) -> None:
        assert self._nursery is not None
        self._nursery.start_soon(self._scaling_answered, self.raft.propose_nowait(effect.command))

    async def _scaling_answered(self, proposal: Proposal) -> None:
        try:
            await proposal.wait()
        except GpulayerError as error:
            log.debug("autoscaler.not_committed", reason=error.message)  # the autoscaler decides again

    # --- node loss ------------------------------------------------------------------------------------------------

    def _perform_loss(self, effect: LossEffect) -> None:
        assert self._nursery is not None
        match effect:
            case ProbeHost(node=node, by=by) if by == self.raft.own:
                self._nursery.start_soon(self._try_host, node)
            case ProbeHost(node=node, by=by):
                self._callbacks.send(by, HostTryWanted(node=node))
            case Propose(command=command):
                if isinstance(command, MarkLost):
                    log.warning(
                        "node.loss_commands",
                        node=command.node,
                        attempts=len(command.attempts),
                        reason=command.reason.text,
                    )
                self._nursery.start_soon(self._loss_answered, self.raft.propose_nowait(command))
            case GiveLease(node=node, serial=serial):
                self._callbacks.send(node, LeaseGiven(serial=serial))
            case FailoverPauseChanged():
                self._callbacks.report_throttle(effect)
            case HostsClassified():
                self.hosts = effect
                self._callbacks.on_hosts_changed()
            case _:
                assert_never(effect)

    async def _lease(self, node: NodeId, serial: int) -> None:
        """Confirm leadership before a lease is granted, so that no other leader can have moved the node's work."""
        try:
            await self.raft.read()
        except GpulayerError as error:
            log.debug("lease.not_given", node=node, reason=error.message)  # the node retries
        else:
            self._losses_inbox.put_nowait(LeaseAsked(node=node, serial=serial))

    async def _try_host(self, node: NodeId) -> None:
        has_answered = await self._callbacks.host_answers(node)
        self._losses_inbox.put_nowait(HostProbed(node=node, by=self.raft.own, has_answered=has_answered))

    async def _loss_answered(self, proposal: Proposal) -> None:
        try:
            await proposal.wait()
        except GpulayerError as error:
            log.info("node.not_given_up", reason=error.message)
            self._losses_inbox.put_nowait(ProposalFailed(command=proposal.command))

    # --- admission ------------------------------------------------------------------------------------------------

    async def _join(self, node: NodeId, frame: JoinForwarded) -> None:
        try:
            answer = _ALONE if self._admission is None else await self._admission.admit(frame.request, frame.observed)
        finally:
            self._forwarded -= 1
        self._callbacks.send(node, JoinForwardAnswered(serial=frame.serial, answer=answer))

    def _certify(self, node: NodeId, wanted: CertificateWanted) -> None:
        """Issue a member's new certificate, without any name that belongs to another node."""
        state = self.raft.state.value
        if node not in state.nodes or state.authority is None:
            return
        try:
            names = renewal_names(state, node, x509.checked_names(wanted.names))
            pem = x509.issue(
                state.authority, node, state.cluster_id, wanted.public_key_pem, names, member_as_of=OrderStamp.of(state)
            )
        except GpulayerError as error:
            log.warning("certificate.refused", node=node, reason=error.message)
            return
        log.info("certificate.issued", node=node, names=names)
        self._callbacks.send(node, CertificateGiven(certificate_pem=pem))

    # --- node restrictions ----------------------------------------------------------------------------------------

    async def _expire_restrictions(self) -> None:
        """End expired blocks, and stop the replicas that remain on a drained node after its deadline."""
        while True:
            await self.raft.state.wait_for(
                lambda state: any(node.drained_by_utc is not None or node.blocks for node in state.nodes.values())
            )
            state = self.raft.state.value
            now_utc = self.raft.now_utc()
            due: list[Command] = [*overdue_drains(state, now_utc), *overdue_blocks(state, now_utc)]
            for command in due:
                try:
                    await self.raft.propose(command)
                except GpulayerError as error:
                    log.warning("mark.not_ended", command=type(command).__name__, reason=error.message)
            await next_tick(MARK_POLL_SECONDS)

    # --- gossip keys ----------------------------------------------------------------------------------------------

    async def _rotate_keys(self) -> None:
        """Replace the keys that a removed host knew, and advance a rotation that an administrator has started."""
        while True:
            await self.raft.state.wait_for(lambda state: bool(state.key_ring.rotation or state.key_ring.exposed))
            command = next_step(self.raft.state.value, self._callbacks.keys_held(), self.raft.now_utc(), _new_key)
            if command is not None:
                try:
                    await self.raft.propose(command)
                except GpulayerError as error:
                    log.warning("keys.not_rotated", reason=error.message)
            await trio.sleep(ROTATION_POLL_SECONDS)


def _new_key() -> GossipKey:
    return x509.new_gossip_key(secrets.token_bytes(KEY_BYTES))


def _first_after(cron: str, timezone: str, at_utc: float) -> float:
    try:
        return first_after(cron, timezone, at_utc)
    except GpulayerError as error:  # this node lacks the time zone; the next leader may have it
        log.warning("schedule.not_timed", reason=error.message)
        return 0.0
