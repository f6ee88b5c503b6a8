"""The guard of a node's disk blames a job only for what its own processes have written."""

from types import SimpleNamespace

import pytest
import trio

from gpulayer.core.disk.levels import GIB, Space
from gpulayer.node.worker import sandbox_watch
from tests.core.cluster.states import batch
from tests.core.replica.story import order


@pytest.mark.parametrize(("starts_after_seconds", "is_stopped"), [(0, True), (3.5, False)])
async def test_an_input_that_arrives_before_the_start_is_no_growth(
    autojump_clock, nursery, monkeypatch, starts_after_seconds, is_stopped
):
    """The sandbox grows by 1 GiB in each of three seconds, which leaves 1 GiB above the floor."""
    ordered, began, events = order(batch()), trio.current_time(), []
    attempt = ordered.assignment.id
    written = 0

    def running():
        return [attempt] if trio.current_time() - began >= starts_after_seconds else []

    def space_of(*_):
        nonlocal written
        written = min(3, int(trio.current_time() - began)) * GIB
        return Space(total_bytes=100 * GIB, free_bytes=5 * GIB - written, free_min_bytes=0)

    async def without_thread(function, *arguments, **_):
        return function(*arguments)

    monkeypatch.setattr(sandbox_watch, "space_of", space_of)
    monkeypatch.setattr(trio.to_thread, "run_sync", without_thread)
    sandboxes = SimpleNamespace(sizes=lambda attempts: dict.fromkeys(attempts, written))
    supervisor = SimpleNamespace(sandboxes=sandboxes, running=running)
    watch = sandbox_watch.watch_sandboxes
    nursery.start_soon(watch, None, 0, supervisor, lambda: 0, lambda: {attempt: ordered}, events.append)
    await trio.sleep(10)
    assert [each.attempt for each in events] == [attempt] * is_stopped
