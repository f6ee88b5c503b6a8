"""Let unauthenticated callers take turns, so that none can flood the provider or keep the others waiting.

Only the provider can tell a wrong code from a right one, so every attempt costs it a request. An attempt therefore
holds a slot at each of several nested levels, and a failed one keeps its slots for a while. Waiters are served in
order, and a caller has only as many of them at a level as the level before lets through.
"""

from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

import trio

from gpulayer.core.fair_slots import LIMIT_CODE
from gpulayer.model.errors import Unreachable

# With its wait at the leader and the provider's time, a request ends before the page gives up, after 30 s.
WAIT_SECONDS_MAX = 8.0
FAILURE_SECONDS = 1.0


class Turns:
    def __init__(self, *slots: int) -> None:
        """`slots` has the number for one key at each level, from the narrowest level to the widest."""
        self._slots = slots
        # A key is stored only while a request uses it, so the server's limit on connections bounds these.
        self._semaphores: dict[tuple[int, str], trio.Semaphore] = {}
        self._users: Counter[tuple[int, str]] = Counter()

    @asynccontextmanager
    async def turn(self, *keys: str) -> AsyncIterator[None]:
        """Wait for a slot of each key. Raises Unreachable after WAIT_SECONDS_MAX."""
        async with AsyncExitStack() as held:
            with trio.move_on_after(WAIT_SECONDS_MAX) as waiting:
                for level, key in enumerate(keys):
                    await held.enter_async_context(self._slot(level, key))
            if waiting.cancelled_caught:
                raise Unreachable("too many sign-ins are in progress", hint="try again in a minute", code=LIMIT_CODE)
            not_before = trio.current_time() + FAILURE_SECONDS
            try:
                yield
            except BaseException:
                with trio.CancelScope(shield=True):  # hanging up must not shorten it
                    await trio.sleep_until(not_before)
                raise

    @asynccontextmanager
    async def _slot(self, level: int, key: str) -> AsyncIterator[None]:
        name = (level, key)
        semaphore = self._semaphores.setdefault(name, trio.Semaphore(self._slots[level]))
        self._users[name] += 1
        try:
            async with semaphore:
                yield
        finally:
            self._users[name] -= 1
            if not self._users[name]:
                del self._users[name], self._semaphores[name]
