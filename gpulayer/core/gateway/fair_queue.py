"""Order the calls that wait for one service, fairly between keys. Pure.

Each key is a flow, whose calls leave in the order of their arrival. The next flow is the one with the fewest calls at
the replicas, and among those the one that was served longest ago. Background flows come after all others.
"""

from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Protocol


class Waiting(Protocol):
    flow: str
    is_background: bool


class FairQueue[T: Waiting]:
    """The caller calls `finished` once for each `started`, whether or not the call has waited."""

    def __init__(self) -> None:
        self.size = 0
        self._waiting: dict[str, dict[T, None]] = {}
        self._running: dict[str, int] = {}
        self._served_at: dict[str, int] = {}
        """For the flows that are waiting."""
        self._turn = 0

    def __contains__(self, call: T) -> bool:
        return call in self._waiting.get(call.flow, ())

    def __iter__(self) -> Iterator[T]:
        return chain.from_iterable(self._waiting.values())

    def is_idle(self, flow: str) -> bool:
        return flow not in self._running and flow not in self._waiting

    def add(self, call: T) -> None:
        if call.flow not in self._waiting:
            # A flow that sends one call at a time goes to the back of the line each time.
            self._waiting[call.flow], self._served_at[call.flow] = {}, self._turn - 1
        self._waiting[call.flow][call] = None
        self.size += 1

    def discard(self, call: T) -> None:
        if call in self:
            del self._waiting[call.flow][call]
            self.size -= 1
            if not self._waiting[call.flow]:
                del self._waiting[call.flow], self._served_at[call.flow]

    def started(self, flow: str) -> None:
        self._running[flow] = self._running.get(flow, 0) + 1
        if self.size:
            self._turn += 2
            if flow in self._served_at:
                self._served_at[flow] = self._turn

    def finished(self, flow: str) -> None:
        if count := self._running.pop(flow) - 1:
            self._running[flow] = count

    def flows(self) -> Iterator[Iterable[T]]:
        """Yield the waiting calls of each flow, the next flow first."""
        return (self._waiting[flow] for flow in sorted(self._waiting, key=self._rank))

    def surplus(self) -> T:
        """Return the call to refuse when the queue is full: the newest of the longest flow, background first."""
        calls = max(self._waiting.values(), key=lambda calls: (next(iter(calls)).is_background, len(calls)))
        return next(reversed(calls))

    def _rank(self, flow: str) -> tuple[bool, int, int]:
        return next(iter(self._waiting[flow])).is_background, self._running.get(flow, 0), self._served_at[flow]


def share_of(slots: int, here: int, elsewhere: int) -> int:
    """Return how many of the slots one worker may fill, from the requests that each side has."""
    return max(1, -(-slots * here // (here + elsewhere))) if elsewhere and slots > 0 else slots
