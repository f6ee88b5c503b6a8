"""Run a pure core: feed it events, perform its effects in order, and send it a Tick at its deadline.

The loop uses trio's clock, so tests can autojump it. It wakes only for an event or a deadline.
"""

import math
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import Protocol

import trio

from gpulayer.core.base import Tick
from gpulayer.model.units import Instant
from gpulayer.shim import linux

# The most events handled before the loop checks the deadline and yields.
EVENTS_PER_TURN = 512
# Far above normal use (a few events per replica). If a core stalls, failing is better than unbounded memory.
INBOX_MAX = 100_000
# Shorter suspensions are ignored.
SLEPT_SECONDS_MIN = 0.1


class InboxFull(Exception):
    """The core has stopped consuming its events."""


class Core[E, F](Protocol):
    """A state machine. `deadline` is when it needs a Tick, or infinity while it is idle."""

    @property
    def deadline(self) -> float: ...

    def step(self, event: E | Tick, now: Instant) -> Sequence[F]: ...


class Inbox[E]:
    """A FIFO queue with many producers and one consumer."""

    def __init__(self, most: int = INBOX_MAX) -> None:
        self._events: deque[E] = deque()
        self._most = most
        self._taker = trio.lowlevel.ParkingLot()
        self._is_woken = False
        self._waiting: tuple[Callable[[E], float], trio.CancelScope] | None = None

    def __len__(self) -> int:
        return len(self._events)

    def put_nowait(self, event: E) -> None:
        """Queue an event without blocking. Raises InboxFull."""
        if len(self._events) >= self._most:
            raise InboxFull(f"inbox is full: cannot add {type(event).__name__} to {len(self._events)} waiting events")
        self._events.append(event)
        self._taker.unpark()

    def hand_over(self, event: E) -> None:
        """Have an idle consumer handle the event at once, in the caller's task; otherwise queue it.

        This saves a turn of the event loop, which costs more than most events. The caller must not be a callback.
        """
        waiting = self._waiting
        self._waiting = None
        if waiting is None or self._events:
            self.put_nowait(event)
        else:
            handle, timer = waiting
            timer.deadline = handle(event)
        self._waiting = waiting

    def wake(self) -> None:
        """Make `take` return even without events, because the deadline has changed."""
        self._is_woken = True
        self._taker.unpark()

    async def take(self, *, at_most: int, until: float, handle: Callable[[E], float] | None = None) -> list[E]:
        """Wait for events and return them. Return [] once `until` has passed, or after `wake`.

        Meanwhile, `handle` gets the events of `hand_over`, and returns the new `until`.
        """
        if self._events:
            await trio.lowlevel.checkpoint()
        else:
            with trio.CancelScope(deadline=until) as timer:
                self._waiting = None if handle is None else (handle, timer)
                try:
                    while not self._events and not self._is_woken:
                        await self._taker.park()
                finally:
                    self._waiting = None
        self._is_woken = False
        return self.take_nowait(at_most)

    def take_nowait(self, at_most: int) -> list[E]:
        return [self._events.popleft() for _ in range(min(at_most, len(self._events)))]


def now() -> Instant:
    """Return the time on the clock that all cores use."""
    return Instant(trio.current_time())


def uptime() -> float:
    """Return the seconds since boot. Unlike `now`, this includes time spent suspended."""
    return linux.boot_time()


class HostSleep:
    """Measures how long the host was suspended, by comparing `uptime` with the monotonic clock."""

    def __init__(self, uptime: Callable[[], float] = uptime) -> None:
        self._uptime = uptime
        self._ahead = math.inf

    def since_last_call(self) -> float:
        """Return the seconds suspended since the previous call, or 0 on the first call."""
        before = time.monotonic()
        total = self._uptime()
        # In this order, a pause between the clock reads can only underestimate the suspension.
        slept = total - time.monotonic() - self._ahead
        self._ahead = total - before
        return max(0.0, slept)


async def drive[E, F](
    core: Core[E, F],
    inbox: Inbox[E],
    perform: Callable[[F], None],
    *,
    refill: Callable[[], object] | None = None,
    slept: Callable[[float], E] | None = None,
    uptime: Callable[[], float] = uptime,
) -> None:
    """Run the core until cancelled.

    - `perform` must not block; its results come back as events.
    - `refill` moves unread input into the inbox, and is called before each Tick.
    - `slept` builds the event that reports a host suspension in seconds, delivered before any other.
    """
    sleep = HostSleep(uptime)
    sleep.since_last_call()

    def handle(*events: E) -> float:
        if slept is not None and (seconds := sleep.since_last_call()) > SLEPT_SECONDS_MIN:
            events = (slept(seconds), *events)
        for event in events:
            for effect in core.step(event, now()):
                perform(effect)
        return core.deadline

    while True:
        events = await inbox.take(at_most=EVENTS_PER_TURN, until=core.deadline, handle=handle)
        if refill is not None and now() >= core.deadline:
            refill()
            events += inbox.take_nowait(EVENTS_PER_TURN)
        handle(*events)
        # Tick only after draining the inbox, so that a late loop does not suspect peers whose messages are waiting.
        if now() >= core.deadline:
            for effect in core.step(Tick(), now()):
                perform(effect)
