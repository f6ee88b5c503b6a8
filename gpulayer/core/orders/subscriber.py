"""Subscribe to this node's assignments (orders), apply deltas, and track whether they are current.

Pure. node/worker/orders.py drives it, runtime/storage/order_store.py persists the orders, and the agent executes them.

    ask ── Orders with the request's serial ──> answered ── OrdersConfirmed, OrdersDelta ──> …
     ^                                             │
     └── a gap, a stall, a new link, OrdersDenied, three seconds of silence

Invariants (P4):
- Orders are durable before they are acted on.
- No stamp below the highest one received is accepted, even after a restart.
- While a request is pending, only its response counts. A confirmation that was buffered during a stall proves nothing.
"""

from collections import deque
from typing import assert_never

from msgspec.structs import replace

from gpulayer.core.base import Tick
from gpulayer.core.orders import messages as msg
from gpulayer.core.replica.messages import Order
from gpulayer.model.ids import NodeId
from gpulayer.model.units import NEVER, Duration, Instant

# Three confirmation intervals, so that one may be lost and the next be late.
CURRENT_SECONDS = Duration(3.0)
ASK_AGAIN_SECONDS = Duration(1.0)
# Shorter stalls are normal on a busy host, and leave buffered confirmations fresh enough.
PAUSE_SECONDS_MAX = Duration(1.0)
HISTORY_MAX = 200

NOTHING_RECEIVED = msg.ReceivedOrders(stamp=msg.BEFORE_ALL)
_LONG_AGO = Instant(-NEVER)


class OrderSubscriber:
    """The subscriber's state machine. Its first Tick is due at once, and emits the stored orders."""

    def __init__(self, kept: msg.ReceivedOrders | None = None) -> None:
        """`kept` is the stored orders, or None if the node has never received any."""
        self._durable = kept or NOTHING_RECEIVED
        self._heard = self._durable
        """The latest orders. Once they are persisted, this is the same object as `_durable`."""
        self._writing: msg.ReceivedOrders | None = None
        self._leader: NodeId | None = None
        self._serial = 0
        self._ask_at = NEVER
        self._is_answered = False
        self._answer: msg.ReceivedOrders | None = None
        """The latest response, until it is durable. Older orders are not current in the meantime."""
        self._current_until = _LONG_AGO
        self._emitted: msg.FollowOrders | None = None
        self._parts: list[msg.Orders] = []
        """The parts of an incomplete response."""
        self._refused = ""
        self._history: deque[tuple[Instant, str]] = deque(maxlen=HISTORY_MAX)

    @property
    def deadline(self) -> Instant:
        if self._emitted is None:
            return _LONG_AGO
        return min(self._ask_at, self._current_until if self._emitted.is_current or self._is_answered else NEVER)

    @property
    def stamp(self) -> msg.OrderStamp:
        """The highest stamp received."""
        return self._heard.stamp

    @property
    def is_current(self) -> bool:
        """Whether the orders last passed to the agent were current."""
        return self._emitted is not None and self._emitted.is_current

    @property
    def refused(self) -> str:
        """Why the latest response was rejected, if it was. Users see it, since it does not resolve itself."""
        return self._refused

    def history(self) -> tuple[tuple[Instant, str], ...]:
        return tuple(self._history)

    def step(self, event: msg.SubscriberEvent, now: Instant) -> list[msg.SubscriberEffect]:
        effects = self._begin() if self._emitted is None else []
        match event:
            case msg.LeaderReached(node=node):
                self._leader = node
                self._ask(now, f"connected to leader {node}")
            case msg.LeaderUnreached():
                self._leader = None
                self._is_answered = False
                self._ask_at = NEVER
                self._note(now, "no leader is reachable")
            case msg.FromLeader(node=node, message=message):
                if node == self._leader:  # otherwise a late message from an old link
                    effects += self._from_leader(message, now)
            case msg.OrdersPersisted(stamp=stamp):
                effects += self._persisted(stamp)
            case msg.Paused(seconds=seconds):
                if seconds > PAUSE_SECONDS_MAX:
                    self._distrust(now, f"stalled for {seconds:.1f} s")
            case Tick():
                pass
            case _:
                assert_never(event)
        return [*effects, *self._proceed(now)]

    def check(self) -> None:
        """Assert the invariants that hold between steps."""
        assert self._durable.stamp <= self._heard.stamp, "the durable stamp is ahead of the received one"
        if self._writing is None:
            assert self._durable is self._heard, "received orders are not being persisted"
        else:
            assert self._durable.stamp <= self._writing.stamp <= self._heard.stamp
        if self._emitted is not None:
            assert self._emitted.orders is self._durable.orders, "the agent has orders that are not durable"
            assert not self._emitted.is_current or self._answer is None, (
                "orders older than the response count as current"
            )
        assert self._leader is not None or self._ask_at == NEVER, "a request is scheduled without a leader"
        assert not (self._is_answered and self._ask_at != NEVER), "a request is scheduled after its response"

    # --- requests -------------------------------------------------------------------------------------------------

    def _ask(self, now: Instant, why: str) -> None:
        self._is_answered = False
        self._serial += 1
        self._parts = []
        self._ask_at = now if self._leader is not None else NEVER
        self._note(now, f"requesting assignments: {why}")

    def _distrust(self, now: Instant, why: str) -> None:
        """Mark the orders as stale until a new request is answered."""
        self._current_until = _LONG_AGO
        self._ask(now, why)

    def _begin(self) -> list[msg.SubscriberEffect]:
        self._emitted = msg.FollowOrders(orders=self._durable.orders, is_current=False)
        return [*_learned(self._durable), self._emitted]

    def _proceed(self, now: Instant) -> list[msg.SubscriberEffect]:
        effects: list[msg.SubscriberEffect] = []
        if self._is_answered and self._current_until <= now:
            self._ask(now, f"no confirmation for {CURRENT_SECONDS:g} s")
        if self._ask_at <= now:
            assert self._leader is not None
            self._ask_at = Instant(now + ASK_AGAIN_SECONDS)
            effects.append(
                msg.ToLeader(node=self._leader, message=msg.OrdersAsked(serial=self._serial, heard=self.stamp))
            )
        if self._writing is None and self._heard is not self._durable:
            self._writing = self._heard
            effects.append(
                msg.Persist(stamp=self._heard.stamp, orders=self._heard.orders, registry=self._heard.registry)
            )
        is_current = now < self._current_until and self._answer is None
        emitted = self._emitted
        if emitted is None or emitted.is_current != is_current or emitted.orders is not self._durable.orders:
            self._emitted = msg.FollowOrders(orders=self._durable.orders, is_current=is_current)
            effects.append(self._emitted)
            if emitted is not None and emitted.is_current != is_current:
                self._note(
                    now, f"assignments at {_text(self._durable.stamp)} are {'' if is_current else 'not '}current"
                )
        return effects

    # --- responses ------------------------------------------------------------------------------------------------

    def _from_leader(
        self,
        message: msg.Orders | msg.OrdersDelta | msg.OrdersConfirmed | msg.OrdersDenied | msg.ReturnWanted,
        now: Instant,
    ) -> list[msg.SubscriberEffect]:
        match message:
            case msg.Orders():
                return self._part(message, now) if message.serial == self._serial else []
            case msg.OrdersDelta():
                # A delta that precedes the response may predate the request, and the response includes it anyway.
                return self._changed(message, now) if self._is_answered else []
            case msg.OrdersConfirmed(stamp=stamp):
                if self._is_answered and stamp == self.stamp:
                    self._current_until = Instant(now + CURRENT_SECONDS)
                elif self._is_answered and stamp > self.stamp:
                    self._distrust(now, f"{_text(stamp)} was confirmed, but only {_text(self.stamp)} was received")
                return []
            case msg.OrdersDenied(leader=leader):
                if self._is_answered:
                    self._distrust(now, "the leader stepped down")
                self._ask_at = Instant(now + ASK_AGAIN_SECONDS)
                self._note(now, f"request denied; the leader is {leader or 'unknown'}")
                return []
            case msg.ReturnWanted(generation=generation):
                if self._is_answered:
                    self._distrust(now, f"this node was declared lost (generation {generation})")
                self._ask_at = Instant(now + ASK_AGAIN_SECONDS)
                return []
            case _:
                assert_never(message)

    def _part(self, part: msg.Orders, now: Instant) -> list[msg.SubscriberEffect]:
        """Collect one part of a response. Parts arrive in order, so a misfit belongs to a lost response."""
        if part.part == 0:
            self._parts = []
        elif part.part != len(self._parts) or self._parts[0].stamp != part.stamp or self._parts[0].parts != part.parts:
            return []
        self._parts.append(part)
        if len(self._parts) < part.parts:
            if not self._is_answered:
                self._ask_at = Instant(now + ASK_AGAIN_SECONDS)  # more parts are coming
            return []
        first = self._parts[0]
        orders = tuple(order for each in self._parts for order in each.orders)
        self._parts = []
        return self._answered(replace(first, orders=orders), now)

    def _answered(self, answer: msg.Orders, now: Instant) -> list[msg.SubscriberEffect]:
        if answer.stamp < self.stamp:
            text = (
                f"ignoring assignments at {_text(answer.stamp)} from {self._leader}: already received "
                f"{_text(self.stamp)}"
            )
            if text != self._refused:
                self._note(now, text)
            self._refused = text
            return []  # keep asking until a leader is at least as up to date
        self._refused = ""
        self._is_answered = True
        self._ask_at = NEVER
        self._current_until = Instant(now + CURRENT_SECONDS)
        before = self._heard
        self._receive(msg.ReceivedOrders(stamp=answer.stamp, orders=answer.orders, registry=answer.registry), now)
        self._answer = self._heard if self._heard is not self._durable else None
        # Report even an unchanged registry, because a node may have joined and left in between.
        return _learned(self._heard) if self._heard is not before else []

    def _changed(self, delta: msg.OrdersDelta, now: Instant) -> list[msg.SubscriberEffect]:
        if delta.stamp <= self.stamp:
            return []  # duplicate
        if delta.after != self.stamp:
            self._distrust(now, f"missed {_text(delta.after)}")
            return []
        self._current_until = Instant(now + CURRENT_SECONDS)
        orders = {order.assignment.id: order for order in self._heard.orders}
        for attempt in delta.gone:
            orders.pop(attempt, None)
        orders |= {order.assignment.id: order for order in delta.changed}
        registry = self._heard.registry
        if delta.admitted or delta.removed:
            registry = tuple(sorted({*registry, *delta.admitted} - set(delta.removed)))
        self._receive(msg.ReceivedOrders(stamp=delta.stamp, orders=tuple(orders.values()), registry=registry), now)
        return _learned(self._heard) if delta.admitted or delta.removed else []

    def _receive(self, heard: msg.ReceivedOrders, now: Instant) -> None:
        before = self._heard
        if _same(heard.orders, before.orders):
            # Reuse the object, so that the agent sees no change. If the stamp is the same too, skip the disk write.
            heard = replace(heard, orders=before.orders)
            if heard == before:
                return
        self._heard = heard
        self._note(now, f"received {len(heard.orders)} assignments at {_text(heard.stamp)}")

    def _persisted(self, stamp: msg.OrderStamp) -> list[msg.SubscriberEffect]:
        if self._writing is None or self._writing.stamp != stamp:
            return []
        self._durable = self._writing
        self._writing = None
        # The write that completed may predate the response.
        if self._answer is not None and (self._durable is self._answer or stamp > self._answer.stamp):
            self._answer = None
        if self._leader is None:
            return []
        return [msg.ToLeader(node=self._leader, message=msg.OrdersHeard(stamp=stamp))]

    def _note(self, now: Instant, text: str) -> None:
        self._history.append((now, text))


def _learned(heard: msg.ReceivedOrders) -> list[msg.SubscriberEffect]:
    """Report the registry without waiting for the disk. If it is lost, the leader sends it again."""
    return [msg.RegistryLearned(nodes=frozenset(heard.registry), stamp=heard.stamp)] if heard.registry else []


def _same(new: tuple[Order, ...], old: tuple[Order, ...]) -> bool:
    return len(new) == len(old) and {o.assignment.id: o for o in new} == {o.assignment.id: o for o in old}


def _text(stamp: msg.OrderStamp) -> str:
    return f"term {stamp.term} index {stamp.index}" + (
        f" of generation {stamp.generation}" if stamp.generation != 1 else ""
    )
