"""Publish each node's assignments from the leader: a delta on every change, and a confirmation every second. Pure.

The publisher tracks which nodes have subscribed and what each was last sent. A node that it does not know subscribes
again.
"""

from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import assert_never

from msgspec import Struct

from gpulayer.core.base import Tick
from gpulayer.core.leader.core import StateAdvanced
from gpulayer.core.orders.changes import OrderChanges, all_orders, bytes_of, order_changes
from gpulayer.core.orders.messages import (
    LeaderToNode,
    Orders,
    OrdersAsked,
    OrdersConfirmed,
    OrdersDelta,
    OrdersDenied,
    OrdersHeard,
    OrderStamp,
    Reported,
    ReturnWanted,
)
from gpulayer.core.replica.messages import Order
from gpulayer.model.ids import AttemptId, NodeId
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.units import NEVER, Duration, Instant

CONFIRM_SECONDS = Duration(1.0)
# A batch takes a few milliseconds, so other tasks can run even if a thousand nodes subscribed at once.
CONFIRM_BATCH = 64
# Confirmations that are due within this window are sent together, which reduces the leader's wakeups.
CONFIRM_WITH = Duration(0.25)
# Half of a link frame, which leaves room for one more order: its command and environment are at most 512 KiB.
MESSAGE_BYTES = 512 * 1024
NODE_BYTES = 20


class TermStarted(Struct, frozen=True, kw_only=True):
    """This node leads in `term`, and has applied its log up to the election."""

    term: int


class LeadershipLost(Struct, frozen=True, kw_only=True):
    """This node no longer leads. `leader` is its successor, if known."""

    leader: NodeId | None = None


class OrdersRequested(Struct, frozen=True, kw_only=True):
    """An authenticated node requests its orders. The latest StateAdvanced must precede this event."""

    node: NodeId
    message: OrdersAsked


class OrdersAcknowledged(Struct, frozen=True, kw_only=True):
    """A node acknowledges that its orders are durable."""

    node: NodeId
    message: OrdersHeard


class NodeGone(Struct, frozen=True, kw_only=True):
    """A node's link is down. The node subscribes again when it reconnects."""

    node: NodeId


type PublisherEvent = (
    TermStarted | LeadershipLost | StateAdvanced | OrdersRequested | OrdersAcknowledged | NodeGone | Tick
)


class ToNode(Struct, frozen=True, kw_only=True):
    """Send a message to a node."""

    node: NodeId
    message: LeaderToNode


@dataclass(slots=True)
class _Subscription:
    """One node's subscription. `stamp` is what it was last sent, and `heard` is what it acknowledged as durable."""

    node: NodeId
    serial: int
    stamp: OrderStamp
    confirm_at: Instant
    heard: OrderStamp


class OrderPublisher:
    """The publisher's state machine: events in, messages to nodes out."""

    def __init__(self) -> None:
        self._state: ClusterState | None = None
        self._term: int | None = None
        self._leader: NodeId | None = None
        self._orders: dict[NodeId, dict[AttemptId, Order]] = {}
        """The orders by node; empty unless this node leads."""
        self._lines: dict[NodeId, _Subscription] = {}
        self._due: deque[_Subscription] = deque()
        """Subscriptions sorted by `confirm_at`. Some may have been closed."""

    @property
    def deadline(self) -> Instant:
        return self._due[0].confirm_at if self._due else NEVER

    def acknowledged(self, node: NodeId) -> OrderStamp | None:
        """Return the stamp that a node has acknowledged as durable, or None if it has not subscribed."""
        line = self._lines.get(node)
        return line.heard if line is not None else None

    def step(self, event: PublisherEvent, now: Instant) -> list[ToNode]:
        match event:
            case TermStarted(term=term):
                self._lines.clear()
                self._due.clear()
                self._term = term
                self._leader = None
                self._orders = all_orders(self._state) if self._state is not None else {}
                return []
            case LeadershipLost(leader=leader):
                return self._lost(leader)
            case StateAdvanced(state=state):
                return self._advanced(state)
            case OrdersRequested(node=node, message=message):
                return [ToNode(node=node, message=each) for each in self._answers(node, message, now)]
            case OrdersAcknowledged(node=node, message=OrdersHeard(stamp=stamp)):
                if (line := self._lines.get(node)) is not None:
                    line.heard = max(line.heard, stamp)
                return []
            case NodeGone(node=node):
                self._lines.pop(node, None)
                return []
            case Tick():
                return self._confirm(now)
            case _:
                assert_never(event)

    def check(self) -> None:
        """Assert the invariants that hold between steps."""
        assert self._term is not None or not (self._lines or self._orders), "a non-leader has subscriptions or orders"
        waiting = {id(line) for line in self._due}
        for node, line in self._lines.items():
            assert line.node == node
            assert id(line) in waiting, f"{node} is never confirmed"
            assert self._stamp() >= line.stamp, f"{node} was sent a stamp from the future"
        assert all(a.confirm_at <= b.confirm_at for a, b in zip(self._due, list(self._due)[1:], strict=False))
        if self._term is not None and self._state is not None:
            assert self._orders == all_orders(self._state), "the orders differ from the state"

    # --- requests and confirmations -------------------------------------------------------------------------------

    def _stamp(self) -> OrderStamp:
        assert self._term is not None
        assert self._state is not None
        return OrderStamp(self._state.generation, self._term, self._state.index)

    def _answers(self, node: NodeId, asked: OrdersAsked, now: Instant) -> Sequence[LeaderToNode]:
        if self._term is None or self._state is None:
            return [OrdersDenied(serial=asked.serial, leader=self._leader)]
        if (generation := _lost_generation(self._state, node)) is not None:
            return [ReturnWanted(generation=generation)]
        stamp = self._stamp()
        line = self._lines.get(node)
        if line is None:
            line = _Subscription(node, asked.serial, stamp, Instant(now + CONFIRM_SECONDS), asked.heard)
            self._lines[node] = line
            self._due.append(line)
        line.serial, line.stamp, line.heard = asked.serial, stamp, asked.heard
        registry = tuple(sorted(self._state.nodes))
        parts = _parts(self._orders.get(node, {}).values(), taken=len(registry) * NODE_BYTES)
        return [
            Orders(
                serial=asked.serial,
                stamp=stamp,
                orders=orders,
                registry=registry if part == 0 else (),
                part=part,
                parts=len(parts),
            )
            for part, orders in enumerate(parts)
        ]

    def _confirm(self, now: Instant) -> list[ToNode]:
        outgoing: list[ToNode] = []
        if self.deadline > now:
            return outgoing
        while self._due and self._due[0].confirm_at <= now + CONFIRM_WITH and len(outgoing) < CONFIRM_BATCH:
            line = self._due.popleft()
            if self._lines.get(line.node) is line:
                outgoing.append(ToNode(node=line.node, message=OrdersConfirmed(stamp=line.stamp)))
                line.confirm_at = Instant(now + CONFIRM_SECONDS)
                self._due.append(line)
        return outgoing

    def _lost(self, leader: NodeId | None) -> list[ToNode]:
        denied = [
            ToNode(node=line.node, message=OrdersDenied(serial=line.serial, leader=leader))
            for line in self._lines.values()
        ]
        self._term = None
        self._leader = leader
        self._lines.clear()
        self._due.clear()
        self._orders = {}
        return denied

    # --- deltas ---------------------------------------------------------------------------------------------------

    def _advanced(self, state: ClusterState) -> list[ToNode]:
        before = self._state
        if before is not None and state.index <= before.index:
            return []
        self._state = state
        if self._term is None:
            return []
        if before is None:
            self._orders = all_orders(state)
            return []
        changes = order_changes(before, state)
        self._take_over(changes)
        admitted, removed = _registry_changes(before, state)
        # A lost node gets no delta, or it would stop replicas that reconciliation may let it keep.
        lost = self._lose(before, state)
        # Registry changes go to every node, and order changes only to the affected one.
        concerned = self._lines.keys() if admitted or removed else changes.keys() & self._lines.keys()
        stamp = self._stamp()
        outgoing: list[ToNode] = lost
        for node in sorted(concerned):
            line = self._lines[node]
            own = changes.get(node) or OrderChanges()
            delta = OrdersDelta(
                after=line.stamp,
                stamp=stamp,
                changed=tuple(own.changed.values()),
                gone=tuple(own.gone),
                admitted=admitted,
                removed=removed,
            )
            line.stamp = stamp
            # For an oversized delta, send only the new stamp. The node sees the gap and requests all orders in parts.
            fits = sum(map(bytes_of, delta.changed)) <= MESSAGE_BYTES
            outgoing.append(ToNode(node=node, message=delta if fits else OrdersConfirmed(stamp=stamp)))
        return outgoing

    def _lose(self, before: ClusterState, state: ClusterState) -> list[ToNode]:
        if before.nodes is state.nodes:
            return []
        lost = {node: _lost_generation(state, node) for node in sorted(self._lines)}
        wanted = [
            ToNode(node=node, message=ReturnWanted(generation=generation))
            for node, generation in lost.items()
            if generation is not None
        ]
        for each in wanted:
            del self._lines[each.node]
        return wanted

    def _take_over(self, changes: Mapping[NodeId, OrderChanges]) -> None:
        for node, change in changes.items():
            orders = self._orders.setdefault(node, {})
            for attempt in change.gone:
                del orders[attempt]
            orders |= change.changed
            if not orders:
                del self._orders[node]


def _parts(orders: Iterable[Order], *, taken: int) -> list[tuple[Order, ...]]:
    """Split orders into at least one part. `taken` bytes of the first part are already used."""
    parts: list[list[Order]] = [[]]
    for order in orders:
        size = bytes_of(order)
        if taken and taken + size > MESSAGE_BYTES:
            parts.append([])
            taken = 0
        parts[-1].append(order)
        taken += size
    return [tuple(part) for part in parts]


def whose_report(state: ClusterState, report: Reported) -> NodeId | None:
    """Return the only node that may send this report: the attempt's current or last assignee.

    Return None for an obsolete attempt, such as one on a node that was declared lost.
    """
    content = report.report
    job = state.jobs.get(content.job)
    if job is None or (replica := job.find_replica(content.replica)) is None:
        return None
    instance = replica.instance(content.attempt)
    if instance is not None:
        return instance.node
    return replica.last_node if replica.assignment is None and replica.attempts == content.attempt else None


def _lost_generation(state: ClusterState, node: NodeId) -> int | None:
    """Return a lost node's generation, or None if the node is not lost."""
    known = state.nodes.get(node)
    return known.generation if known is not None and known.lost_at_utc is not None else None


def _registry_changes(before: ClusterState, after: ClusterState) -> tuple[tuple[NodeId, ...], tuple[NodeId, ...]]:
    if before.nodes is after.nodes or before.nodes.keys() == after.nodes.keys():
        return (), ()
    return (
        tuple(sorted(after.nodes.keys() - before.nodes.keys())),
        tuple(sorted(before.nodes.keys() - after.nodes.keys())),
    )
