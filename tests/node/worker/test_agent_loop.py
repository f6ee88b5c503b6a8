"""Detection of stalled supervision."""

import trio.testing

from gpulayer.core.agent.core import Agent
from gpulayer.core.base import Tick
from gpulayer.model.ids import NodeId
from gpulayer.node.worker.agent_loop import AgentLoop


async def test_time_without_anything_to_do_is_no_standstill(mock_clock: trio.testing.MockClock) -> None:
    """An idle node must not be `sluggish`, also if it is checked just as an event arrives."""
    loop = AgentLoop(Agent(node=NodeId("n-1"), advertise="127.0.0.1"), perform=lambda _: None, on_stepped=lambda: None)
    mock_clock.jump(600)
    loop.put_nowait(Tick())
    assert loop.waits_seconds() == 0
    mock_clock.jump(7)
    loop.put_nowait(Tick())
    assert loop.waits_seconds() == 7
