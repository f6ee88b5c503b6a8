"""Share a fixed number of slots between callers, so that a few of them cannot take all.

A caller gets another slot only while it holds less than twice the number that are free. A single caller can therefore
use two thirds of the slots, a second one two thirds of the rest, and so on.
"""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

from gpulayer.model.errors import Unreachable

HELD_PER_FREE_MAX = 2
LIMIT_CODE = "too_many_requests"


class FairSlots:
    def __init__(self, capacity: int) -> None:
        self._capacity = capacity
        self._held: Counter[str] = Counter()

    @contextmanager
    def slot(self, caller: str, what: str) -> Iterator[None]:
        """Hold a slot, or raise Unreachable. `what` names the slots in the error, as in "streams to gpu1"."""
        held = self._held[caller]
        used = self._held.total()
        if held >= HELD_PER_FREE_MAX * (self._capacity - used):
            share = f", and {caller or 'this caller'} has {held} of them, which is one caller's share" if held else ""
            raise Unreachable(
                f"too many {what}: {used} of at most {self._capacity} are open{share}",
                hint="end some watches, followed logs or sessions, or use another node with --url",
                code=LIMIT_CODE,
            )
        self._held[caller] += 1
        try:
            yield
        finally:
            self._held[caller] -= 1
            if not self._held[caller]:
                del self._held[caller]
