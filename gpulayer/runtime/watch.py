"""Hold a latest value that tasks can wait on, such as the current leader.

Intermediate values can be missed; use an Inbox for events that must all be delivered.
"""

from collections.abc import Callable

import trio


class Watch[T]:
    """A value with one writer and any number of readers. Values should be immutable."""

    def __init__(self, value: T) -> None:
        self._value = value
        self._waiting = trio.lowlevel.ParkingLot()

    @property
    def value(self) -> T:
        return self._value

    def set(self, value: T) -> None:
        self._value = value
        self._waiting.unpark_all()

    async def wait_for(self, predicate: Callable[[T], bool]) -> T:
        """Wait until the value satisfies `predicate`, and return it. Short-lived values can be missed."""
        await trio.lowlevel.checkpoint_if_cancelled()
        while not predicate(value := self._value):
            await self._waiting.park()
        return value
