"""Test the loop that drives a core, and Watch."""

import math
from functools import partial

import pytest
import trio
import trio.testing

from gpulayer.core.base import Tick
from gpulayer.model.units import Instant
from gpulayer.runtime.drive import Inbox, InboxFull, drive, uptime
from gpulayer.runtime.watch import Watch


class Countdown:
    """A core that echoes its events; `alarm` requests a Tick two seconds later."""

    def __init__(self) -> None:
        self.deadline = math.inf
        self.steps = 0

    def step(self, event: str | Tick, now: Instant) -> list[tuple[str, float]]:
        self.steps += 1
        if isinstance(event, Tick):
            self.deadline = math.inf
            return [("tick", now)]
        if event == "alarm":
            self.deadline = now + 2
        return [(event, now), (event + "!", now)]


async def test_effects_come_in_the_order_of_events(nursery: trio.Nursery) -> None:
    inbox: Inbox[str] = Inbox()
    done: list[tuple[str, float]] = []
    nursery.start_soon(drive, Countdown(), inbox, done.append)
    for word in ("a", "b", "c"):
        inbox.put_nowait(word)
    await trio.testing.wait_all_tasks_blocked()
    assert [word for word, _ in done] == ["a", "a!", "b", "b!", "c", "c!"]


async def test_a_tick_comes_at_the_deadline_and_an_idle_core_is_left_alone(
    nursery: trio.Nursery, autojump_clock: trio.testing.MockClock
) -> None:
    inbox: Inbox[str] = Inbox()
    core = Countdown()
    done: list[tuple[str, float]] = []
    nursery.start_soon(drive, core, inbox, done.append)
    start = trio.current_time()
    inbox.put_nowait("alarm")
    await trio.sleep(3600)
    assert done[-1][0] == "tick"
    assert done[-1][1] == pytest.approx(start + 2)
    assert core.steps == 2


async def test_events_that_wait_are_heard_before_a_deadline_that_has_passed(
    nursery: trio.Nursery, autojump_clock: trio.testing.MockClock
) -> None:
    """After a pause, the loop delivers the queued events before the Tick that would detect silence."""
    inbox: Inbox[str] = Inbox()
    core = Countdown()
    core.deadline = trio.current_time() - 5
    done: list[tuple[str, float]] = []
    inbox.put_nowait("late")
    nursery.start_soon(drive, core, inbox, done.append)
    await trio.sleep(1)
    assert [word for word, _ in done] == ["late", "late!", "tick"]


async def test_a_core_is_told_that_its_host_has_slept_before_it_hears_anything_else(nursery: trio.Nursery) -> None:
    ahead = 0.0
    inbox: Inbox[str] = Inbox()
    done: list[str] = []
    nursery.start_soon(
        partial(
            drive,
            Countdown(),
            inbox,
            lambda effect: done.append(effect[0]),
            slept=lambda seconds: f"slept {seconds:.0f} s",
            uptime=lambda: uptime() + ahead,
        )
    )
    for word, ahead in (("a", 0.0), ("b", 60.0), ("c", 60.0)):  # noqa: B007
        inbox.put_nowait(word)
        await trio.testing.wait_all_tasks_blocked()
    assert done == ["a", "a!", "slept 60 s", "slept 60 s!", "b", "b!", "c", "c!"]


async def test_a_full_inbox_refuses() -> None:
    inbox: Inbox[int] = Inbox(most=2)
    inbox.put_nowait(1)
    inbox.put_nowait(2)
    with pytest.raises(InboxFull, match="2 waiting"):
        inbox.put_nowait(3)
    assert await inbox.take(at_most=10, until=math.inf) == [1, 2]


async def test_take_gives_no_more_than_asked_for() -> None:
    inbox: Inbox[int] = Inbox()
    for number in range(5):
        inbox.put_nowait(number)
    assert await inbox.take(at_most=3, until=math.inf) == [0, 1, 2]
    assert len(inbox) == 2


async def test_waiting_for_a_state_ends_when_it_is_reached(nursery: trio.Nursery) -> None:
    watch = Watch(0)
    seen: list[int] = []

    async def wait() -> None:
        seen.append(await watch.wait_for(lambda value: value >= 2))

    nursery.start_soon(wait)
    await trio.testing.wait_all_tasks_blocked()
    watch.set(1)
    await trio.testing.wait_all_tasks_blocked()
    assert not seen
    watch.set(3)
    await trio.testing.wait_all_tasks_blocked()
    assert seen == [3]
    assert watch.value == 3


async def test_a_state_that_holds_already_is_not_waited_for() -> None:
    with trio.fail_after(60):
        assert await Watch("ready").wait_for(lambda value: value == "ready") == "ready"


async def test_an_event_that_is_handed_over_is_handled_at_once_and_keeps_the_order_and_the_deadline(
    nursery: trio.Nursery, autojump_clock: trio.testing.MockClock
) -> None:
    inbox: Inbox[str] = Inbox()
    done: list[str] = []

    def perform(effect: tuple[str, float]) -> None:
        done.append(effect[0])
        if effect[0] == "a":
            inbox.hand_over("b")

    nursery.start_soon(drive, Countdown(), inbox, perform)
    await trio.testing.wait_all_tasks_blocked()
    inbox.hand_over("alarm")
    assert done == ["alarm", "alarm!"]
    await trio.sleep(3)
    inbox.hand_over("a")
    inbox.hand_over("c")
    await trio.testing.wait_all_tasks_blocked()
    assert done[2:] == ["tick", "a", "a!", "b", "b!", "c", "c!"]
