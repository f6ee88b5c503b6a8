"""When to look, for whoever looks again and again: all of them in one moment.

To wake takes a process that has nothing to do longer than most of what it then looks at, and a daemon has ten such
tasks.
"""

from __future__ import annotations

import trio


async def next_look(every_seconds: float) -> None:
    """Sleeps until the clock of the loop is at a multiple of `every_seconds`: at most so long."""
    await trio.sleep_until(next_look_at(every_seconds))


def next_look_at(every_seconds: float) -> float:
    return (trio.current_time() // every_seconds + 1) * every_seconds
