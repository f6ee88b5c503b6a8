"""Wait for a condition in trio."""

from collections.abc import Callable

import trio


async def wait_for(holds: Callable[[], bool], seconds: float = 60) -> None:
    with trio.fail_after(seconds):
        while not holds():  # noqa: ASYNC110
            await trio.sleep(0.005)
