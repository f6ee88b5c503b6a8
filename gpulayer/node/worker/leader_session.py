"""Maintain this node's session with the leader, which may be itself: assignments, reports and forwarded joins.

core/orders/leader_discovery.py finds the leader. node/leader/leader_loop.py is the other side.
"""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass

import structlog
import trio
from msgspec import Struct

from gpulayer.core.orders.leader_discovery import LeaderSearch
from gpulayer.core.orders.messages import (
    FollowOrders,
    LeaseGiven,
    Orders,
    OrdersConfirmed,
    OrdersDelta,
    OrdersDenied,
    ReceivedOrders,
    RegistryLearned,
    ReportAnswered,
    ReturnWanted,
)
from gpulayer.core.orders.reports import LogReport
from gpulayer.core.replica.messages import Order
from gpulayer.model.ids import AttemptId, NodeId
from gpulayer.model.nodes.address import Address
from gpulayer.model.nodes.node import Downtime
from gpulayer.node.worker.orders import AssignmentSubscriber, SentReport
from gpulayer.runtime.drive import now
from gpulayer.runtime.storage.order_store import OrderStore
from gpulayer.wire.peer.messages import (
    JoinAccepted,
    JoinForwardAnswered,
    JoinForwarded,
    JoinRejected,
    JoinRequest,
    PeerFrame,
)

log = structlog.get_logger()

JOIN_SECONDS = 15.0
JOINS_MAX = 64


class SessionTransport(Struct, frozen=True, kw_only=True):
    """The session's access to other nodes. No callback may block."""

    send: Callable[[NodeId, PeerFrame], None]
    """Also delivers to this node."""
    reach: Callable[[NodeId], bool]
    """Returns whether a link is open. If not, it opens one, and `link` reports the result."""
    voters: Callable[[], Collection[NodeId]]
    """Returns the voters that may be alive."""
    announced: Callable[[], Collection[NodeId] | None] = lambda: None
    members: Callable[[], int] = lambda: 1
    on_leader: Callable[[NodeId | None], None]
    """Called with the new leader, or None if it is unknown."""


@dataclass(slots=True, eq=False)
class _Joining:
    answered: trio.Event
    answer: JoinAccepted | JoinRejected | None = None


class LeaderSession:
    def __init__(
        self,
        store: OrderStore,
        received: ReceivedOrders | None,
        *,
        own: NodeId,
        first: NodeId | None,
        transport: SessionTransport,
        on_orders: Callable[[FollowOrders], None],
        on_registry: Callable[[RegistryLearned], None],
        found: Callable[[], tuple[AttemptId, ...] | None],
        on_lease: Callable[[float], None],
        secrets_key: bytes = b"",
        downtime: Downtime | None = None,
    ) -> None:
        """`first` is the last known leader. The last four arguments are passed to AssignmentSubscriber."""
        self.downtime = downtime
        self._transport = transport
        self._search = LeaderSearch(first, own=own)
        self._here = AssignmentSubscriber(
            store,
            received,
            send=transport.send,
            on_orders=on_orders,
            on_registry=on_registry,
            found=found,
            on_lease=on_lease,
            secrets_key=secrets_key,
            downtime=downtime,
        )
        self._asked: NodeId | None = None
        self._reported_leader: NodeId | None = None
        self._news = trio.Event()
        self._joins: dict[int, _Joining] = {}
        self._serial = 0

    @property
    def leader(self) -> NodeId | None:
        return self._search.leader

    @property
    def is_current(self) -> bool:
        """Whether a leader has confirmed this node's assignments recently."""
        return self._here.is_current

    @property
    def orders(self) -> Mapping[AttemptId, Order]:
        return self._here.orders

    @property
    def warnings(self) -> tuple[str, ...]:
        return self._here.warnings

    def is_withdrawn(self, attempt: AttemptId) -> bool:
        return self._here.is_withdrawn(attempt)

    def forget_orders(self) -> None:
        self._here.forget_orders()

    def report_nowait(self, report: LogReport) -> SentReport:
        return self._here.report_nowait(report)

    def raft_leader_changed(self, leader: NodeId | None) -> None:
        """Take the leader according to the local Raft server, or None if it knows none."""
        self._search.leader_elected(leader)
        self._poll_search()

    def link(self, node: NodeId, is_up: bool) -> None:
        """Take note that a link opened or closed. A subscription to assignments lasts as long as its link."""
        if node != self._asked:
            return
        if is_up:
            self._here.leader_reached(node)
        else:
            self._search.unreached(node)
            self._asked = None
            self._unreached()
            self._poll_search()

    def hurry(self) -> None:
        """Search for the leader now, because a request is waiting for it."""
        self._poll_search(is_urgent=True)

    def _poll_search(self, *, is_urgent: bool = False) -> None:
        has_leases = any(order.spec.stop_after_seconds is not None for order in self.orders.values())
        self._search.poll(
            self._transport.voters(),
            now(),
            self._transport.members(),
            announced=self._transport.announced(),
            is_urgent=is_urgent or has_leases,
        )
        asked = self._search.asked
        if asked != self._asked:
            if self._asked is not None:
                self._unreached()
            self._asked = asked
            if asked is not None and self._transport.reach(asked):
                self._here.leader_reached(asked)
        if self._search.leader != self._reported_leader:
            self._reported_leader = self._search.leader
            self._transport.on_leader(self._reported_leader)
        self._news.set()

    def _unreached(self) -> None:
        self._here.leader_unreached()
        for joining in self._joins.values():
            joining.answered.set()

    async def _search_on(self) -> None:
        while True:
            self._news = trio.Event()
            with trio.move_on_at(self._search.deadline):
                await self._news.wait()
                continue
            self._poll_search()

    def from_peer(self, node: NodeId, frame: PeerFrame) -> bool:
        """Handle a frame from an authenticated node, and return whether it was meant for this session."""
        match frame:
            case Orders() | OrdersDelta() | OrdersConfirmed() | ReturnWanted():
                if self._search.confirmed(node):
                    self._poll_search()
                self._here.from_leader(node, frame)
            case OrdersDenied(leader=leader):
                self._here.from_leader(node, frame)
                if node == self._asked:
                    self._search.denied(node, leader)
                    self._poll_search()
            case LeaseGiven(serial=serial):
                self._here.lease_given(node, serial)
            case ReportAnswered():
                self._here.from_leader(node, frame)
            case JoinForwardAnswered(serial=serial, answer=answer) if node == self._asked:
                joining = self._joins.get(serial)
                if joining is not None:
                    joining.answer = answer
                    joining.answered.set()
            case _:
                return False
        return True

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run until cancelled. The task counts as started once the agent has the stored assignments."""
        async with trio.open_nursery() as nursery:
            await nursery.start(self._here.run)
            task_status.started()
            self._poll_search()
            await self._search_on()

    async def admit(self, request: JoinRequest, observed: Address) -> JoinAccepted | JoinRejected:
        """Forward a join request to the leader and return its response."""
        leader = self._search.leader
        if leader is None or len(self._joins) >= JOINS_MAX:
            return _no_leader(
                "the cluster has no leader" if leader is None else f"{JOINS_MAX} hosts are already joining"
            )
        self._serial += 1
        serial = self._serial
        joining = _Joining(trio.Event())
        self._joins[serial] = joining
        try:
            self._transport.send(leader, JoinForwarded(serial=serial, observed=observed, request=request))
            with trio.move_on_after(JOIN_SECONDS):
                await joining.answered.wait()
        finally:
            del self._joins[serial]
        return joining.answer or _no_leader("the leader does not respond")


def _no_leader(why: str) -> JoinRejected:
    return JoinRejected(
        code="no_leader", message=f"cannot admit nodes now: {why}", hint="the join is retried automatically"
    )
