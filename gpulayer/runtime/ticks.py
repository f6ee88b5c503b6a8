"""Align periodic tasks to one tick, so that an idle daemon wakes once per interval.

A daemon has about ten such tasks, and waking up costs more than most of their work.
"""

from __future__ import annotations

import trio


async def next_tick(every_seconds: float) -> None:
    """Sleep until trio's clock reaches the next multiple of `every_seconds`."""
    await trio.sleep_until(next_tick_at(every_seconds))


def next_tick_at(every_seconds: float) -> float:
    return (trio.current_time() // every_seconds + 1) * every_seconds
