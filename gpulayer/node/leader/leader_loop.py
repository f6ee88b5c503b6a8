"""What a leader owes its cluster, as long as it leads: plans, orders, who is let in, keys, who has the log.

Made anew for each term, when all that was agreed before is applied here; then it begins at once, without a grace
period. What it does is committed or it is not done: one that leads no more, and does not know it yet, changes nothing.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import assert_never

import structlog
import trio
from msgspec import Struct

from gpulayer.core.cluster.commands import Command, MarkLost, RetireKey, UseKey
from gpulayer.core.cluster.maintenance import overdue_drains
from gpulayer.core.cluster.node_blocks import overdue_blocks
from gpulayer.core.leader.core import (
    Leader,
    LeaderEvent,
    PlaceableChanged,
    ProposalFailed,
    Propose,
    StateAdvanced,
    said_by,
)
from gpulayer.core.leader.node_loss import (
    Braked,
    GiveLease,
    HostsJudged,
    HostTried,
    LeaseAsked,
    Looked,
    LossEffect,
    Losses,
    LossEvent,
    Sight,
    TryHost,
)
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
from gpulayer.model.cluster import ClusterState
from gpulayer.model.errors import GpulayerError
from gpulayer.model.ids import AttemptId, NodeId
from gpulayer.model.node_view import Table
from gpulayer.model.record import NodeFacts
from gpulayer.model.replica import ReplicaStatus
from gpulayer.model.units import Duration
from gpulayer.node.membership.admission import Admission
from gpulayer.node.raft.proposals import Proposal
from gpulayer.node.raft.raft_server import Voter
from gpulayer.node.raft.reconfigure import Members
from gpulayer.node.worker.orders import OrdersGiven
from gpulayer.runtime.drive import Inbox, drive, now
from gpulayer.runtime.pki import x509
from gpulayer.runtime.ticks import next_look
from gpulayer.wire.peer.messages import (
    CertificateGiven,
    CertificateWanted,
    HostTryAnswered,
    HostTryWanted,
    JoinForwardAnswered,
    JoinForwarded,
    JoinRejected,
    KeyRingGiven,
    PeerFrame,
)

log = structlog.get_logger()

# A key that was replaced opens what was sealed with it for another day: for nodes that are away, and slow to hear.
OLD_KEY_SECONDS = 24 * 3600.0
ROTATION_LOOKS_SECONDS = 1.0
MARK_LOOKS_SECONDS = 0.5
PLAN_PAUSE_SECONDS = 0.003
# With a thousand jobs that wait a look at them takes 10 ms, and each that is submitted is a new state. While the loop
# is late, states wait for so many times as long: the followers must hear of their leader, or they elect another.
PAUSE_PER_LATENESS = 4.0
PLAN_PAUSE_SECONDS_MAX = 0.2
# As many as one node passes on at a time; of all of them, a few are judged at once (Admission).
FORWARDED_MAX = 64
_BUSY = JoinRejected(code="no_leader", message=f"{FORWARDED_MAX} hosts are joining", hint="it is tried again")
_ALONE = JoinRejected(code="no_leader", message="this node is alone for good", hint="join another one")


class Outside(Struct, frozen=True, kw_only=True):
    """What a leader asks of the rest of its node. None of it waits, but `answers`."""

    table: Callable[[], Table]
    placeable: Callable[[], Mapping[NodeId, str]]
    leaving: Callable[[], Collection[NodeId]]
    distrusted: Callable[[], Collection[NodeId]]
    send: Callable[[NodeId, PeerFrame], None]
    """This node included."""
    tell_all: Callable[[PeerFrame], None]
    answers: Callable[[NodeId], Awaitable[bool]]
    """Whether a run of that node is alive now, asked and not remembered."""
    keys_held: Callable[[], Mapping[NodeId, tuple[int, ...]]]
    """Of each member that is not dead or gone: the gossip keys that it can open."""
    sights: Callable[[], Mapping[NodeId, Sight]]
    host_answers: Callable[[NodeId], Awaitable[bool]]
    """Whether anything on the host of that node does, when it is tried from here."""
    daemon_answers: Callable[[NodeId], Awaitable[bool]]
    """Whether the node itself does."""
    tell_of_brake: Callable[[Braked], None]
    tell_of_hosts: Callable[[], None]
    """`hosts` has changed."""


class Leading:
    def __init__(
        self, voter: Voter, *, observed_seconds: float, admission: Admission | None, planner: Planner, outside: Outside
    ) -> None:
        """`admission`: None on a node that is alone for good."""
        self.voter = voter
        self.term = voter.term
        self._outside = outside
        self._admission = admission
        self._leader = Leader(
            log_end=voter.state.value.index, observed_interval=Duration(observed_seconds), planner=planner
        )
        self._inbox: Inbox[LeaderEvent] = Inbox()
        self._losses = Losses(voter.own, now())
        self._losses_inbox: Inbox[LossEvent] = Inbox()
        self._given = OrdersGiven(send=outside.send, propose=voter.propose_nowait, state=lambda: voter.state.value)
        self.members = Members(voter, table=outside.table, leaving=outside.leaving, distrusted=outside.distrusted)
        self._forwarded = 0
        """Requests to join that nodes have passed on, under way."""
        self._plan_trouble = ""
        """Why plans are not committed now: said once, not with every try."""
        self._nursery: trio.Nursery | None = None
        self.hosts = HostsJudged()
        self.scope = trio.CancelScope()
        """Of all that it does."""

    # --- what it is told ------------------------------------------------------------------------------------------

    def node_said(
        self, node: NodeId, facts: NodeFacts | None, replicas: Mapping[AttemptId, ReplicaStatus], *, is_heard: bool
    ) -> None:
        """What a node says of itself, this one included, and whether it is alive."""
        self._inbox.put_nowait(said_by(node, facts, replicas, is_heard=is_heard))

    def members_changed(self) -> None:
        """Somebody is doubted, or is not any more."""
        self._losses_inbox.put_nowait(Looked(members=self._outside.sights()))

    def host_answers(self, node: NodeId) -> bool:
        """Whether something on the host of a node that is doubted, or dead, has answered since."""
        return self._losses.host_answers(node)

    def placeable_changed(self) -> None:
        self._inbox.put_nowait(PlaceableChanged(placeable=self._outside.placeable()))

    def link(self, node: NodeId, is_up: bool) -> None:
        if not is_up:
            self._given.node_gone(node)

    def from_peer(self, node: NodeId, frame: PeerFrame) -> bool:
        """One frame of a node, whom its certificate has shown; whether it was for a leader."""
        match frame:
            case OrdersAsked():
                assert self._nursery is not None, "it leads"
                self._nursery.start_soon(self._asked, node, frame)
            case OrdersHeard() | Reported() | Returned():
                self._given.from_node(node, frame)
            case JoinForwarded():
                assert self._nursery is not None, "it leads"
                if self._forwarded >= FORWARDED_MAX:
                    self._outside.send(node, JoinForwardAnswered(serial=frame.serial, answer=_BUSY))
                else:
                    self._forwarded += 1
                    self._nursery.start_soon(self._join, node, frame)
            case CertificateWanted():
                self._certify(node, frame)
            case LeaseWanted(serial=serial):
                assert self._nursery is not None, "it leads"
                self._nursery.start_soon(self._lease, node, serial)
            case HostTryAnswered(node=tried, has_answered=has_answered):
                self._losses_inbox.put_nowait(HostTried(node=tried, by=node, has_answered=has_answered))
            case _:
                return False
        return True

    async def _asked(self, node: NodeId, asked: OrdersAsked) -> None:
        """Orders are current only if this node still led when it was asked for them."""
        try:
            await self.voter.read()
        except GpulayerError as error:
            log.debug("orders.not_given", node=node, reason=error.message)  # it asks again
        else:
            self._given.from_node(node, asked)

    # --- life -----------------------------------------------------------------------------------------------------

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Until it is cancelled, after end()."""
        async with trio.open_nursery() as self._nursery:
            self._nursery.start_soon(drive, self._leader, self._inbox, self._perform)
            self._nursery.start_soon(drive, self._losses, self._losses_inbox, self._perform_loss)
            self._nursery.start_soon(self._given.run)
            self._nursery.start_soon(self._follow_state)
            self._nursery.start_soon(self._look_after_keys)
            self._nursery.start_soon(self._look_after_marks)
            self._given.led(self.term)
            self.placeable_changed()
            self.members_changed()
            task_status.started()
            if self._admission is not None:
                await self.members.run()
            else:
                await trio.sleep_forever()

    def end(self, leader: NodeId | None) -> None:
        """It leads no more: whoever took orders from it hears of it at once, and who does, if that is known."""
        self._given.leadership_lost(leader)

    async def _follow_state(self) -> None:
        """A new state goes to whoever works from it."""
        seen: ClusterState | None = None
        while True:
            await self.voter.state.wait_for(lambda value, seen=seen: value is not seen)  # type: ignore[misc]
            # Whoever waits for an answer goes first, and what comes together is planned at once.
            due_at = trio.current_time() + PLAN_PAUSE_SECONDS
            await trio.sleep_until(due_at)
            late_seconds = trio.current_time() - due_at
            if late_seconds > PLAN_PAUSE_SECONDS:
                await trio.sleep(min(PAUSE_PER_LATENESS * late_seconds, PLAN_PAUSE_SECONDS_MAX))
            state = self.voter.state.value
            ring_is_new = seen is not None and seen.key_ring.version != state.key_ring.version
            seen = state
            self._inbox.put_nowait(StateAdvanced(state=state))
            self._losses_inbox.put_nowait(StateAdvanced(state=state))
            self._given.advanced(state)
            if ring_is_new:
                self._outside.tell_all(KeyRingGiven(ring=state.key_ring))

    # --- plans ----------------------------------------------------------------------------------------------------

    def _perform(self, effect: Propose) -> None:
        assert self._nursery is not None
        if effect.if_there:
            self._nursery.start_soon(self._propose_if_there, effect)
        else:
            self._nursery.start_soon(self._plan_answered, self.voter.propose_nowait(effect.command))

    async def _propose_if_there(self, effect: Propose) -> None:
        unanswered = set()

        async def ask(node: NodeId) -> None:
            if not await self._outside.daemon_answers(node):
                unanswered.add(node)

        async with trio.open_nursery() as nursery:
            for node in effect.if_there:
                nursery.start_soon(ask, node)
        if unanswered:
            log.info("plan.made_again", unanswered=sorted(unanswered))
            self._inbox.put_nowait(ProposalFailed(command=effect.command, unanswered=frozenset(unanswered)))
        else:
            await self._plan_answered(self.voter.propose_nowait(effect.command))

    async def _plan_answered(self, proposal: Proposal) -> None:
        try:
            await proposal.wait()
            self._plan_trouble = ""
        except GpulayerError as error:
            if self.voter.failed is None:
                if error.code != self._plan_trouble:
                    log.warning("plan.not_committed", reason=error.message)
                self._plan_trouble = error.code
            else:
                # For good, and said already: nothing can be placed any more.
                self.placeable_changed()
            self._inbox.put_nowait(ProposalFailed(command=proposal.command))

    # --- who is lost ----------------------------------------------------------------------------------------------

    def _perform_loss(self, effect: LossEffect) -> None:
        assert self._nursery is not None
        match effect:
            case TryHost(node=node, by=by) if by == self.voter.own:
                self._nursery.start_soon(self._try_host, node)
            case TryHost(node=node, by=by):
                self._outside.send(by, HostTryWanted(node=node))
            case Propose(command=command):
                if isinstance(command, MarkLost):
                    log.warning(
                        "node.given_up", node=command.node, attempts=len(command.attempts), reason=command.reason.text
                    )
                self._nursery.start_soon(self._loss_answered, self.voter.propose_nowait(command))
            case GiveLease(node=node, serial=serial):
                self._outside.send(node, LeaseGiven(serial=serial))
            case Braked():
                self._outside.tell_of_brake(effect)
            case HostsJudged():
                self.hosts = effect
                self._outside.tell_of_hosts()
            case _:
                assert_never(effect)

    async def _lease(self, node: NodeId, serial: int) -> None:
        """Only while nobody else can have given its work to another node."""
        try:
            await self.voter.read()
        except GpulayerError as error:
            log.debug("lease.not_given", node=node, reason=error.message)  # it asks again
        else:
            self._losses_inbox.put_nowait(LeaseAsked(node=node, serial=serial))

    async def _try_host(self, node: NodeId) -> None:
        has_answered = await self._outside.host_answers(node)
        self._losses_inbox.put_nowait(HostTried(node=node, by=self.voter.own, has_answered=has_answered))

    async def _loss_answered(self, proposal: Proposal) -> None:
        try:
            await proposal.wait()
        except GpulayerError as error:
            log.info("node.not_given_up", reason=error.message)
            self._losses_inbox.put_nowait(ProposalFailed(command=proposal.command))

    # --- who is let in --------------------------------------------------------------------------------------------

    async def _join(self, node: NodeId, frame: JoinForwarded) -> None:
        try:
            answer = _ALONE if self._admission is None else await self._admission.admit(frame.request, frame.observed)
        finally:
            self._forwarded -= 1
        self._outside.send(node, JoinForwardAnswered(serial=frame.serial, answer=answer))

    def _certify(self, node: NodeId, wanted: CertificateWanted) -> None:
        """A member's new certificate, for the names that are its own."""
        state = self.voter.state.value
        if node not in state.nodes or state.authority is None:
            return
        others = {name for other in state.nodes.values() if other.id != node for name in (other.name, other.advertise)}
        others.discard(state.nodes[node].advertise)  # as when it joined: two may listen on one host
        try:
            names = tuple(name for name in x509.checked_names(wanted.names) if name not in others)
            pem = x509.issue(
                state.authority, node, state.cluster_id, wanted.public_key_pem, names, member_as_of=OrderStamp.of(state)
            )
        except GpulayerError as error:
            log.warning("certificate.refused", node=node, reason=error.message)
            return
        log.info("certificate.issued", node=node, names=names)
        self._outside.send(node, CertificateGiven(certificate_pem=pem))

    # --- marks of nodes -------------------------------------------------------------------------------------------

    async def _look_after_marks(self) -> None:
        """A block ends; what of a drained node has no other place is stopped when a person's patience is over."""
        while True:
            await self.voter.state.wait_for(
                lambda state: any(node.drained_by_utc is not None or node.blocks for node in state.nodes.values())
            )
            state, now_utc = self.voter.state.value, self.voter.now_utc()
            due: list[Command] = [*overdue_drains(state, now_utc), *overdue_blocks(state, now_utc)]
            for command in due:
                try:
                    await self.voter.propose(command)
                except GpulayerError as error:
                    log.warning("mark.not_ended", command=type(command).__name__, reason=error.message)
            await next_look(MARK_LOOKS_SECONDS)

    # --- gossip keys ----------------------------------------------------------------------------------------------

    async def _look_after_keys(self) -> None:
        """The steps of a rotation that a person has begun (`gpulayer cluster rotate-keys`)."""
        while True:
            await self.voter.state.wait_for(lambda state: bool(state.key_ring.rotation))
            command = self._next_step()
            if command is not None:
                try:
                    await self.voter.propose(command)
                except GpulayerError as error:
                    log.warning("keys.not_rotated", reason=error.message)
            await trio.sleep(ROTATION_LOOKS_SECONDS)

    def _next_step(self) -> Command | None:
        ring = self.voter.state.value.key_ring
        if ring.rotation == "installing":
            newest = ring.keys[-1].id
            lacking = [node for node, keys in self._outside.keys_held().items() if newest not in keys]
            return UseKey(key_id=newest) if not lacking else None
        if ring.rotation == "using" and self.voter.now_utc() >= ring.changed_at_utc + OLD_KEY_SECONDS:
            return RetireKey(key_id=ring.keys[-1].id)
        return None
