"""The lag of the event loop, on a simulated clock."""

import trio
import trio.testing

from gpulayer.runtime.observe.lag import LagMonitor
from gpulayer.runtime.ticks import next_tick_at


async def test_the_quantiles_show_how_late_the_loop_has_woken(mock_clock):
    monitor = LagMonitor()
    assert monitor.quantile(0.5) == 0
    async with trio.open_nursery() as nursery:
        nursery.start_soon(monitor.run)
        await trio.testing.wait_all_tasks_blocked()
        for late in (0.25, 0.125, 0.375):
            mock_clock.jump(next_tick_at(1.0) - trio.current_time() + late)
            await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    assert [round(monitor.quantile(part), 3) for part in (0, 0.5, 1)] == [0.125, 0.25, 0.375]
    assert (monitor.count, round(monitor.sum_seconds, 3)) == (3, 0.75)
