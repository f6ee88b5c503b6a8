"""Drive both sides of the assignment protocol in core/orders.

Every node runs the subscriber, and the leader also runs the publisher. Neither knows about links: the daemon delivers
incoming messages, and `send` takes outgoing ones. The leader subscribes to itself like any other node.
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import Protocol, assert_never

import structlog
import trio
from msgspec.structs import replace

from gpulayer.core.cluster.commands import Reconcile
from gpulayer.core.cluster.nodes.feature_levels import PAUSE_TEXT, is_paused
from gpulayer.core.leader.core import StateAdvanced
from gpulayer.core.orders import messages as msg
from gpulayer.core.orders.lease import Leases
from gpulayer.core.orders.publisher import (
    LeadershipLost,
    NodeGone,
    OrderPublisher,
    OrdersAcknowledged,
    OrdersRequested,
    PublisherEvent,
    TermStarted,
    ToNode,
    whose_report,
)
from gpulayer.core.orders.reports import LogReport, is_from_gateway
from gpulayer.core.orders.subscriber import PAUSE_SECONDS_MAX, OrderSubscriber
from gpulayer.core.replica.messages import Order
from gpulayer.model.errors import BY_CODE, GpulayerError, Refused, StorageFailed, Unreachable
from gpulayer.model.ids import AttemptId, NodeId
from gpulayer.model.jobs.replicas.replica import DeviceShare
from gpulayer.model.nodes.node import Downtime
from gpulayer.model.state.cluster import ClusterState
from gpulayer.runtime.drive import Inbox, drive, uptime
from gpulayer.runtime.drive import now as clock
from gpulayer.runtime.pki.secret_keys import sealed_for_node
from gpulayer.runtime.storage.order_store import OrderStore
from gpulayer.runtime.ticks import next_tick

log = structlog.get_logger()

# How often the process checks whether it was paused.
BEAT_SECONDS = 0.5
LEASE_SECONDS = 1.0
# The retry interval for a failed write of the assignments.
PERSIST_AGAIN_SECONDS = 1.0
# The agent repeats uncommitted reports at the same interval.
REPORT_SECONDS = 5.0
# Uncommitted reports per node. The node repeats any that are refused.
REPORTS_WAITING_MAX = 1024


# --- subscriber -------------------------------------------------------------------------------------------------------


@dataclass(slots=True, eq=False)
class SentReport:
    """A report that waits to be committed."""

    report: LogReport
    _deadline: float = field(default_factory=lambda: trio.current_time() + REPORT_SECONDS)
    _answered: trio.Event = field(default_factory=trio.Event)
    _error: GpulayerError | None = None

    def resolve(self, error: GpulayerError | None) -> None:
        if not self._answered.is_set():
            self._error = error
            self._answered.set()

    async def wait(self) -> None:
        """Wait for the commit. Raise the leader's rejection, or Unreachable if the outcome is unknown."""
        if not self._answered.is_set():
            with trio.move_on_at(self._deadline):
                await self._answered.wait()
        if not self._answered.is_set():
            raise Unreachable(
                f"the leader has not responded for {REPORT_SECONDS:g} s", hint="the report is retried automatically"
            )
        if self._error is not None:
            raise self._error


class AssignmentSubscriber:
    """This node's assignments. Only `run` blocks.

    - `send` delivers to the leader, and may drop the message.
    - `on_orders` passes assignments to the agent, in order. `on_registry` passes on the node list.
    - `found` returns the local attempts for a leader that had marked this node lost, or None if not known yet.
    - `on_lease` renews the `--stop-after` leases from the given uptime.
    - `secrets_key` is the key with which the leader encrypts the secrets in the assignments.
    - `downtime` is the time for which the host was off before this boot, which the leader refunds.
    """

    def __init__(
        self,
        store: OrderStore,
        received: msg.ReceivedOrders | None,
        *,
        send: Callable[[NodeId, msg.NodeToLeader | msg.LeaseWanted], None],
        on_orders: Callable[[msg.FollowOrders], None],
        on_registry: Callable[[msg.RegistryLearned], None],
        found: Callable[[], tuple[AttemptId, ...] | None] = lambda: (),
        on_lease: Callable[[float], None] = lambda _: None,
        uptime: Callable[[], float] = uptime,
        secrets_key: bytes = b"",
        downtime: Downtime | None = None,
    ) -> None:
        """`received` is what the store recovered. `uptime` returns the host's uptime in seconds, including sleep."""
        self._store = store
        self._secrets_key = secrets_key
        self._downtime = downtime
        self._send = send
        self._on_orders = on_orders
        self._on_registry = on_registry
        self._found = found
        self._on_lease = on_lease
        self._uptime = uptime
        self._leases = Leases()
        self._subscriber = OrderSubscriber(received)
        self._inbox: Inbox[msg.SubscriberEvent] = Inbox()
        self._orders: Mapping[AttemptId, Order] = _by_attempt(received.orders if received is not None else ())
        self._to_write, self._write_wanted = trio.open_memory_channel[msg.ReceivedOrders](1)
        self._leader: NodeId | None = None
        self._serial = 0
        self._reports: dict[int, SentReport] = {}
        self._beat = uptime()
        self._trouble = ""

    # --- state ----------------------------------------------------------------------------------------------------

    @property
    def orders(self) -> Mapping[AttemptId, Order]:
        """The durable assignments that the agent got last, or initially the stored ones."""
        return self._orders

    @property
    def is_current(self) -> bool:
        return self._subscriber.is_current

    @property
    def stamp(self) -> msg.OrderStamp:
        return self._subscriber.stamp

    @property
    def warnings(self) -> tuple[str, ...]:
        return tuple(text for text in (self._subscriber.refused, self._trouble) if text)

    def is_withdrawn(self, attempt: AttemptId) -> bool:
        """Return whether the attempt should no longer run here."""
        order = self._orders.get(attempt)
        return order is None or order.assignment.withdrawn is not None

    def devices(self) -> Mapping[AttemptId, tuple[DeviceShare, ...]]:
        """Return the devices that each assignment holds."""
        return {id: order.assignment.devices for id, order in self._orders.items() if order.assignment.devices}

    # --- inputs ---------------------------------------------------------------------------------------------------

    def leader_reached(self, node: NodeId) -> None:
        """Take note of a new link to the leader, even if the leader is the same."""
        self._give_up_reports()
        self._leader = node
        self._inbox.put_nowait(msg.LeaderReached(node=node))

    def leader_unreached(self) -> None:
        self._give_up_reports()
        self._leader = None
        self._inbox.put_nowait(msg.LeaderUnreached())

    def from_leader(self, node: NodeId, message: msg.LeaderToNode) -> None:
        """Handle a message from an authenticated node. Only the leader's messages have an effect."""
        if isinstance(message, msg.ReportAnswered):
            sent = self._reports.pop(message.serial, None) if node == self._leader else None
            if sent is not None:
                sent.resolve(_error_of(message))
            return
        self._enqueue(msg.FromLeader(node=node, message=message))
        if isinstance(message, msg.ReturnWanted) and node == self._leader and (found := self._found()) is not None:
            self._send(node, msg.Returned(generation=message.generation, found=found))

    def forget_orders(self) -> None:
        """Drop all assignments of a removed node, which stops its replicas."""
        self._orders = {}
        self._on_orders(msg.FollowOrders(orders=(), is_current=True))

    def lease_given(self, node: NodeId, serial: int) -> None:
        since = self._leases.given(serial) if node == self._leader else None
        if since is not None:
            self._on_lease(since)

    async def _keep_leases(self) -> None:
        while True:
            await next_tick(LEASE_SECONDS)
            if self._leader is not None and (wanted := self._leases.ask(self._orders.values(), self._uptime())):
                self._send(self._leader, wanted)

    # --- reports --------------------------------------------------------------------------------------------------

    def report_nowait(self, report: LogReport) -> SentReport:
        """Send a report without waiting. The leader gets reports in call order."""
        sent = SentReport(report)
        if self._leader is None:
            sent.resolve(Unreachable("no leader is reachable", hint="the report is retried automatically"))
            return sent
        self._serial += 1
        self._reports[self._serial] = sent
        while len(self._reports) > REPORTS_WAITING_MAX:
            oldest = self._reports.pop(next(iter(self._reports)))
            oldest.resolve(Unreachable("too many reports are pending", hint="the report is retried automatically"))
        downtime = None if self.is_current else self._downtime  # a leader that has sent orders has got it
        self._send(self._leader, msg.Reported(serial=self._serial, report=report, downtime=downtime))
        return sent

    def _give_up_reports(self) -> None:
        """Fail the pending reports, whose responses were lost with the link."""
        reports = self._reports
        self._reports = {}
        for sent in reports.values():
            sent.resolve(Unreachable("the link to the leader was lost", hint="the report is retried automatically"))

    # --- lifecycle ------------------------------------------------------------------------------------------------

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run until cancelled. The task counts as started once the agent has the stored assignments."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._write)
            nursery.start_soon(self._watch_clock)
            nursery.start_soon(self._keep_leases)
            nursery.start_soon(drive, self._subscriber, self._inbox, self._perform)
            task_status.started()

    def _perform(self, effect: msg.SubscriberEffect) -> None:
        match effect:
            case msg.ToLeader(node=node, message=msg.OrdersAsked() as asked):
                self._send(node, replace(asked, secrets_key=self._secrets_key, downtime=self._downtime))
            case msg.ToLeader(node=node, message=message):
                self._send(node, message)
            case msg.Persist(stamp=stamp, orders=orders, registry=registry):
                # Only one write is pending at a time, so the channel has room.
                self._to_write.send_nowait(msg.ReceivedOrders(stamp=stamp, orders=orders, registry=registry))
            case msg.FollowOrders(orders=orders):
                self._orders = _by_attempt(orders)
                self._on_orders(effect)
            case msg.RegistryLearned():
                self._on_registry(effect)
            case _:
                assert_never(effect)

    async def _write(self) -> None:
        async for received in self._write_wanted:
            while True:
                try:
                    await trio.to_thread.run_sync(self._store.persist, received)
                    break
                except StorageFailed as error:
                    if error.message != self._trouble:
                        log.error("orders.not_kept", reason=error.message, hint=error.hint)
                    self._trouble = error.message
                await trio.sleep(PERSIST_AGAIN_SECONDS)
            self._trouble = ""
            self._enqueue(msg.OrdersPersisted(stamp=received.stamp))

    def _enqueue(self, event: msg.FromLeader | msg.OrdersPersisted) -> None:
        """Queue an event after checking for a pause, so that a message delayed by one does not count as fresh."""
        self._check_for_pause()
        self._inbox.put_nowait(event)

    async def _watch_clock(self) -> None:
        while True:
            await next_tick(BEAT_SECONDS)
            self._check_for_pause()

    def _check_for_pause(self) -> None:
        now = self._uptime()
        stood_still = now - self._beat - BEAT_SECONDS
        self._beat = now
        if stood_still > PAUSE_SECONDS_MAX:
            self._inbox.put_nowait(msg.Paused(seconds=stood_still))


def _by_attempt(orders: tuple[Order, ...]) -> Mapping[AttemptId, Order]:
    return {order.assignment.id: order for order in orders}


def _error_of(answer: msg.ReportAnswered) -> GpulayerError | None:
    if not answer.code:
        return None
    return BY_CODE.get(answer.code, Refused)(answer.message, code=answer.code)


# --- publisher --------------------------------------------------------------------------------------------------------


class Proposed(Protocol):
    """A command that waits to be committed."""

    def wait(self) -> Awaitable[object]:
        """Wait until the command is applied, or raise a GpulayerError."""


class AssignmentPublisher:
    """Publishes assignments and commits the nodes' reports. Only `run` blocks.

    `send` may drop a message, because the node asks again. `propose` appends commands in call order. `state` returns
    the latest applied state.
    """

    def __init__(
        self,
        *,
        send: Callable[[NodeId, msg.LeaderToNode], None],
        propose: Callable[[LogReport | Reconcile], Proposed],
        state: Callable[[], ClusterState],
    ) -> None:
        self._send = send
        self._propose = propose
        self._state = state
        self._publisher = OrderPublisher()
        self._inbox: Inbox[PublisherEvent] = Inbox()
        self._is_leading = False
        self._waiting: Counter[NodeId] = Counter()
        self._secrets_keys: dict[NodeId, bytes] = {}
        self._nursery: trio.Nursery | None = None

    def led(self, term: int) -> None:
        """Start publishing. The log must be applied up to this node's election."""
        self._is_leading = True
        self._inbox.put_nowait(StateAdvanced(state=self._state()))
        self._inbox.put_nowait(TermStarted(term=term))

    def leadership_lost(self, leader: NodeId | None = None) -> None:
        """Notify every node at once, so that `run` can be cancelled afterwards."""
        self._is_leading = False
        for effect in self._publisher.step(LeadershipLost(leader=leader), clock()):
            self._perform(effect)

    def advanced(self, state: ClusterState) -> None:
        """Take a newer applied state. States may be skipped."""
        self._inbox.put_nowait(StateAdvanced(state=state))

    def node_gone(self, node: NodeId) -> None:
        """Take note that the link to a node has closed."""
        self._inbox.put_nowait(NodeGone(node=node))

    def from_node(self, node: NodeId, message: msg.NodeToLeader) -> None:
        """Handle a message from an authenticated node."""
        match message:
            case msg.OrdersAsked():
                self._secrets_keys[node] = message.secrets_key
                # The response must not be older than the request.
                self._inbox.put_nowait(StateAdvanced(state=self._state()))
                self._inbox.put_nowait(OrdersRequested(node=node, message=message))
            case msg.OrdersHeard():
                self._inbox.put_nowait(OrdersAcknowledged(node=node, message=message))
            case msg.Reported():
                self._reported(node, message)
            case msg.Returned(generation=generation, found=found):
                if self._is_leading and self._nursery is not None:
                    command = Reconcile(node=node, generation=generation, found=found)
                    self._nursery.start_soon(self._reconciled, node, self._propose(command))
            case _:
                assert_never(message)

    async def run(self) -> None:
        async with trio.open_nursery() as self._nursery:
            await drive(self._publisher, self._inbox, self._perform)

    def _perform(self, effect: ToNode) -> None:
        node = effect.node
        message = effect.message
        if isinstance(message, msg.Orders):
            message = replace(message, orders=self._sealed_for(node, message.orders))
        elif isinstance(message, msg.OrdersDelta):
            message = replace(message, changed=self._sealed_for(node, message.changed))
        self._send(node, message)

    def _sealed_for(self, node: NodeId, orders: tuple[Order, ...]) -> tuple[Order, ...]:
        """Encrypt the secrets in a node's orders with the key that came with its request."""
        authority = self._state().authority
        key = self._secrets_keys.get(node, b"")
        return tuple(
            replace(order, secrets=tuple(sealed_for_node(each, authority, key) for each in order.secrets))
            if order.secrets
            else order
            for order in orders
        )

    def _reported(self, node: NodeId, message: msg.Reported) -> None:
        if not self._is_leading or self._nursery is None:
            self._answer(node, message, code="unreachable", text="this node is not the leader")
        elif is_paused(self._state()):
            self._answer(node, message, code="unreachable", text=PAUSE_TEXT)  # unlike a refusal, this is repeated
        elif not is_from_gateway(message.report) and whose_report(self._state(), message) != node:
            # A late report from a node that was marked lost, or a report about another node's attempt.
            text = f"the attempt is not assigned to {node}"
            log.warning("report.refused", node=node, report=type(message.report).__name__, job=message.report.job)
            self._answer(node, message, code="refused", text=text)
        elif self._waiting[node] >= REPORTS_WAITING_MAX:
            self._answer(
                node,
                message,
                code="unreachable",
                text=f"{REPORTS_WAITING_MAX} reports from this node are already pending",
            )
        else:
            self._waiting[node] += 1
            self._nursery.start_soon(self._committed, node, message, self._propose(message.report))

    async def _reconciled(self, node: NodeId, proposal: Proposed) -> None:
        """Log the result. The node needs no response, because it keeps asking for its assignments."""
        try:
            await proposal.wait()
            log.info("node.returned", node=node)
        except GpulayerError as error:
            log.info("node.not_reconciled", node=node, reason=error.message)

    async def _committed(self, node: NodeId, message: msg.Reported, proposal: Proposed) -> None:
        try:
            await proposal.wait()
            self._answer(node, message)
        except GpulayerError as error:
            self._answer(node, message, code=error.code, text=error.message)
        finally:
            self._waiting[node] -= 1
            if not self._waiting[node]:
                del self._waiting[node]

    def _answer(self, node: NodeId, message: msg.Reported, *, code: str = "", text: str = "") -> None:
        self._send(node, msg.ReportAnswered(serial=message.serial, code=code, message=text))
