"""Whether anything answers at an address: a connection that is opened, and closed again at once."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Literal, TypeAlias

import trio

Found: TypeAlias = Literal["reached", "silent", "refused"]


async def knock(address: str, port: int) -> Found:
    """Takes as long as the kernel has patience: the caller bounds it."""
    family = trio.socket.AF_INET6 if ":" in address else trio.socket.AF_INET
    with trio.socket.socket(family, trio.socket.SOCK_STREAM) as tried:
        try:
            await tried.connect((address, port))
        except ConnectionRefusedError:
            return "refused"
        except OSError:
            return "silent"
        # Nobody listens, and the kernel has put the two ends of one socket together.
        return "refused" if tried.getsockname()[:2] == tried.getpeername()[:2] else "reached"


async def is_anybody_there(places: Iterable[tuple[str, int]], seconds: float, *, refusals_count: bool = True) -> bool:
    """Whether one of them answers in time. A refusal is an answer, too, if it counts: somebody's kernel is up."""
    answers = ("reached", "refused") if refusals_count else ("reached",)
    has_answered = False
    with trio.move_on_after(seconds):
        async with trio.open_nursery() as nursery:

            async def look(address: str, port: int) -> None:
                nonlocal has_answered
                if await knock(address, port) in answers:
                    has_answered = True
                    nursery.cancel_scope.cancel()

            for address, port in places:
                nursery.start_soon(look, address, port)
    return has_answered
