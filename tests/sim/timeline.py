"""Simulate time with a heap of scheduled calls."""

import heapq
from collections.abc import Callable
from typing import Any


class Timeline:
    """`now` is in seconds since the start. Calls that are due at the same instant run in scheduling order."""

    def __init__(self) -> None:
        self.now = 0.0
        self._due: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self._made = 0

    def at(self, when: float, call: Callable[..., None], *arguments: Any) -> None:
        self._made += 1
        heapq.heappush(self._due, (when if when > self.now else self.now, self._made, call, arguments))

    def after(self, seconds: float, call: Callable[..., None], *arguments: Any) -> None:
        self.at(self.now + seconds, call, *arguments)

    def run_until(self, end: float, stop: Callable[[], bool] | None = None) -> bool:
        """Run the calls due up to `end`. Return True early if `stop()` holds after a call."""
        due = self._due
        while due and due[0][0] <= end:
            self.now, _, call, arguments = heapq.heappop(due)
            call(*arguments)
            if stop is not None and stop():
                return True
        self.now = end
        return False
