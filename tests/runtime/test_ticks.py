"""Test that periodic tasks wake on a shared tick."""

import pytest
import trio
import trio.testing

from gpulayer.runtime.ticks import Pace, next_tick


async def test_looks_that_began_at_different_times_are_due_together(autojump_clock: trio.testing.MockClock) -> None:
    seen: dict[str, list[float]] = {"each second": [], "twice": []}

    async def look(name: str, began_at: float, every_seconds: float) -> None:
        await trio.sleep(began_at)
        for _ in range(4):
            await next_tick(every_seconds)
            seen[name].append(round(trio.current_time(), 6))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(look, "each second", 0.3, 1.0)
        nursery.start_soon(look, "twice", 0.7, 0.5)
    assert len(set(seen["each second"])) == len(set(seen["twice"])) == 4
    assert set(seen["each second"][:2]) <= set(seen["twice"])


def test_a_pace_slows_down_after_a_burst_and_recovers_when_idle() -> None:
    pace, now, pauses = Pace(burst=5, seconds_min=0.02, seconds_max=0.1), 0.0, []
    for _ in range(50):
        pauses.append(pace.pause_after(now))
        now += pauses[-1]
    assert pauses[:5] == [0.02] * 5
    assert pauses[10:] == pytest.approx([0.1] * 40)
    assert [pace.pause_after(now + 1) for _ in range(5)] == [0.02] * 5


async def test_the_other_tasks_wake_on_time_when_the_first_one_is_cancelled(autojump_clock):
    woken = []

    async def wait(patience):
        with trio.move_on_after(patience):
            await next_tick(10)
        woken.append(trio.current_time())

    async with trio.open_nursery() as nursery:
        for patience in (5, 99, 1, 99):
            nursery.start_soon(wait, patience)
            await trio.sleep(1)
    assert woken == [3, 5, 10, 10]
