"""Wake the requests that wait for a change of the replicated state or of a replica's status."""

from collections.abc import Callable

from gpulayer.runtime.watch import Watch


class Changes:
    def __init__(self) -> None:
        self._version: Watch[int] = Watch(0)

    @property
    def version(self) -> int:
        """A counter that increases with every change."""
        return self._version.value

    def notify(self) -> None:
        self._version.set(self.version + 1)

    async def wait(self, seen: int) -> int:
        """Wait until `version` exceeds `seen`, and return it."""
        return await self._version.wait_for(lambda version: version > seen)

    async def wait_until(self, condition: Callable[[], bool]) -> None:
        await self._version.wait_for(lambda _: condition())
