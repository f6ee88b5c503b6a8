"""Align periodic tasks to one tick, so that an idle daemon wakes once per interval; pace bursts.

A daemon has about thirty periodic tasks, and waking up costs more than most of their work.
"""

import math

import trio

_waiting = trio.lowlevel.RunVar[dict[float, trio.lowlevel.ParkingLot]]("waiting for a tick")


async def next_tick(every_seconds: float) -> None:
    """Sleep until trio's clock reaches the next multiple of `every_seconds`."""
    tick = next_tick_at(every_seconds)
    await _share_timer(tick)
    while trio.current_time() < tick:  # the task with the timer was cancelled
        await _share_timer(tick)


async def _share_timer(tick: float) -> None:
    """A timer costs several times as much as a wake-up, so the first task sets one, and wakes the others."""
    waiting = _waiting.get({})
    if tick in waiting:
        await waiting[tick].park()
        return
    _waiting.set(waiting)
    waiting[tick] = trio.lowlevel.ParkingLot()
    try:
        await trio.sleep_until(tick)
    finally:
        waiting.pop(tick).unpark_all()


def next_tick_at(every_seconds: float) -> float:
    return (trio.current_time() // every_seconds + 1) * every_seconds


class Pace:
    """Spaces a repeated action: closely in a short burst, and widely under sustained load, which then makes batches."""

    def __init__(self, *, burst: int, seconds_min: float, seconds_max: float) -> None:
        self._burst = burst
        self._seconds_min = seconds_min
        self._seconds_max = seconds_max
        self._paid_at = -math.inf
        """When the actions so far would be over, at one per `seconds_max`."""

    def pause_after(self, now: float) -> float:
        """Count an action, and return the seconds to wait before the next."""
        self._paid_at = min(max(self._paid_at, now), now + self._burst * self._seconds_max) + self._seconds_max
        return max(self._seconds_min, self._paid_at - now - self._burst * self._seconds_max)
