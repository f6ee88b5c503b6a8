"""The worker's event loop: epoll and callbacks, without tasks.

See docs/contributing/decisions/0035-gateway.md says why.
"""

import heapq
import itertools
import math
import select
import traceback
from collections import deque
from collections.abc import Callable
from time import monotonic
from typing import Protocol

# The resolution of every handler's deadline.
SWEEP_SECONDS = 0.5
# How long background steps may run before the sockets are polled again.
BACKGROUND_SECONDS = 0.002


class Handler(Protocol):
    deadline: float
    """When `expire` is due."""

    def handle(self, events: int) -> None: ...
    def expire(self) -> None: ...
    def close(self) -> None: ...


class Loop:
    """An exception in a callback is a bug. It is passed to `report` and closes one connection, not the worker."""

    def __init__(self, report: Callable[[str], None]) -> None:
        self.now = monotonic()
        """The time at which the current batch of events was received."""
        self.poll = select.epoll()
        self.is_running = True
        self.deferred: list[Callable[[], None]] = []
        """Called once, after the current batch of events."""
        self.background: deque[tuple[Callable[[], None], Handler]] = deque()
        """The next step of each long computation, with its connection. However many wait, a batch runs only a few."""
        self._handlers: dict[int, Handler] = {}
        self._removed: set[int] = set()
        self._timers: list[tuple[float, int, Callable[[], None]]] = []
        self._serials = itertools.count()
        self._report = report
        self.every(SWEEP_SECONDS, self._sweep)

    def add(self, fd: int, handler: Handler, events: int) -> None:
        self.poll.register(fd, events)
        self._handlers[fd] = handler

    def remove(self, fd: int) -> None:
        """Forget a descriptor that is about to be closed."""
        del self._handlers[fd]
        # Its number may be reused within this batch, whose remaining events are not for the new socket.
        self._removed.add(fd)

    def handlers(self) -> list[Handler]:
        return list(self._handlers.values())

    def later(self, seconds: float, callback: Callable[[], None]) -> None:
        heapq.heappush(self._timers, (self.now + seconds, next(self._serials), callback))

    def every(self, seconds: float, callback: Callable[[], None]) -> None:
        def repeat() -> None:
            self.later(seconds, repeat)
            callback()

        self.later(seconds, repeat)

    def run(self) -> None:
        handlers = self._handlers
        removed = self._removed
        timers = self._timers
        deferred = self.deferred
        background = self.background
        while self.is_running:
            ready = self.poll.poll(0.0 if background else max(0.0, timers[0][0] - self.now), 256)
            now = self.now = monotonic()
            if removed:
                removed.clear()
            for fd, events in ready:
                if fd not in removed:
                    handler = handlers[fd]
                    try:
                        handler.handle(events)
                    except Exception as error:  # noqa: BLE001
                        self._fail(error, handler)
            while timers[0][0] <= now:
                self._call(heapq.heappop(timers)[2])
            if background:
                until = monotonic() + BACKGROUND_SECONDS
                while background and monotonic() < until:
                    self._call(*background.popleft())
            while deferred:
                self._call(deferred.pop())

    def _sweep(self) -> None:
        for handler in [each for each in self._handlers.values() if each.deadline <= self.now]:
            if handler.deadline <= self.now:
                handler.deadline = math.inf
                self._call(handler.expire, handler)

    def _call(self, callback: Callable[[], None], handler: Handler | None = None) -> None:
        try:
            callback()
        except Exception as error:  # noqa: BLE001
            self._fail(error, handler)

    def _fail(self, error: Exception, handler: Handler | None) -> None:
        # Without the exception's message, which could quote a request.
        self._report("".join(traceback.format_tb(error.__traceback__)) + type(error).__name__)
        if handler is not None:
            self._call(handler.close)
