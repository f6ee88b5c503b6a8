"""What every node owes its leader, which may be itself: it obeys its orders, reports, and passes joining hosts on.

Who leads is found here, too (core/orders/leader_discovery.py). What the leader owes the others is
node/leader/leader_loop.py.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass

import structlog
import trio
from msgspec import Struct

from gpulayer.core.orders.leader_discovery import LeaderSearch
from gpulayer.core.orders.messages import (
    FollowOrders,
    HeardOrders,
    LeaseGiven,
    Orders,
    OrdersConfirmed,
    OrdersDelta,
    OrdersDenied,
    RegistryLearned,
    ReportAnswered,
    ReturnWanted,
)
from gpulayer.core.orders.reports import LogReport
from gpulayer.core.replica.messages import Order
from gpulayer.model.address import Address
from gpulayer.model.ids import AttemptId, NodeId
from gpulayer.node.worker.orders import OrdersHere, SentReport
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


class Ways(Struct, frozen=True, kw_only=True):
    """How to reach others. None of it waits."""

    send: Callable[[NodeId, PeerFrame], None]
    """This node included."""
    reach: Callable[[NodeId], bool]
    """Whether a link to it stands; one is opened if not, and told of by link()."""
    voters: Callable[[], Collection[NodeId]]
    """Those that may be there."""
    on_leader: Callable[[NodeId | None], None]
    """Another node leads, or it is not known which."""


@dataclass(slots=True, eq=False)
class _Joining:
    answered: trio.Event
    answer: JoinAccepted | JoinRejected | None = None


class Following:
    def __init__(
        self,
        store: OrderStore,
        heard: HeardOrders | None,
        *,
        own: NodeId,
        first: NodeId | None,
        ways: Ways,
        on_orders: Callable[[FollowOrders], None],
        on_registry: Callable[[RegistryLearned], None],
        found: Callable[[], tuple[AttemptId, ...] | None],
        on_lease: Callable[[float], None],
    ) -> None:
        """`first`: who led when this node last heard of it. `found` and `on_lease`: as of OrdersHere."""
        self._ways = ways
        self._search = LeaderSearch(first, own=own)
        self._here = OrdersHere(
            store, heard, send=ways.send, on_orders=on_orders, on_registry=on_registry, found=found, on_lease=on_lease
        )
        self._asked: NodeId | None = None
        self._told: NodeId | None = None
        self._news = trio.Event()
        self._joins: dict[int, _Joining] = {}
        self._serial = 0

    @property
    def leader(self) -> NodeId | None:
        return self._search.leader

    @property
    def is_current(self) -> bool:
        """Its orders are, by the word of a leader of a moment ago."""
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

    # --- who leads --------------------------------------------------------------------------------------------------

    def agreed(self, leader: NodeId | None) -> None:
        """Who leads, by the copy of the log that lies here; None: it does not know, or there is none."""
        self._search.agreed(leader)
        self._look()

    def link(self, node: NodeId, is_up: bool) -> None:
        """A link to the leader carries orders as long as it stands."""
        if node != self._asked:
            return
        if is_up:
            self._here.leader_reached(node)
        else:
            self._search.unreached(node)
            self._asked = None
            self._unreached()
            self._look()

    def _look(self) -> None:
        self._search.look(self._ways.voters(), now())
        asked = self._search.asked
        if asked != self._asked:
            if self._asked is not None:
                self._unreached()
            self._asked = asked
            if asked is not None and self._ways.reach(asked):
                self._here.leader_reached(asked)
        if self._search.leader != self._told:
            self._told = self._search.leader
            self._ways.on_leader(self._told)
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
            self._look()

    # --- what it is told ----------------------------------------------------------------------------------------------

    def from_peer(self, node: NodeId, frame: PeerFrame) -> bool:
        """One frame of a node, whom its certificate has shown; whether it was for this half."""
        match frame:
            case Orders() | OrdersDelta() | OrdersConfirmed() | ReturnWanted():
                if self._search.confirmed(node):
                    self._look()
                self._here.from_leader(node, frame)
            case OrdersDenied(leader=leader):
                self._here.from_leader(node, frame)
                if node == self._asked:
                    self._search.denied(node, leader)
                    self._look()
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
        """For good. Started: the agent has been told what was kept."""
        async with trio.open_nursery() as nursery:
            await nursery.start(self._here.run)
            task_status.started()
            self._look()
            await self._search_on()

    async def admit(self, request: JoinRequest, observed: Address) -> JoinAccepted | JoinRejected:
        """Passed on to the leader."""
        leader = self._search.leader
        if leader is None or len(self._joins) >= JOINS_MAX:
            return _no_leader("nobody leads just now" if leader is None else f"{JOINS_MAX} hosts join already")
        self._serial += 1
        serial, joining = self._serial, _Joining(trio.Event())
        self._joins[serial] = joining
        try:
            self._ways.send(leader, JoinForwarded(serial=serial, observed=observed, request=request))
            with trio.move_on_after(JOIN_SECONDS):
                await joining.answered.wait()
        finally:
            del self._joins[serial]
        return joining.answer or _no_leader("the leader does not answer")


def _no_leader(why: str) -> JoinRejected:
    return JoinRejected(code="no_leader", message=f"nobody can be let in here now: {why}", hint="it is tried again")
