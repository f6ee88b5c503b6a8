"""Drive the agent core, and notify readers of its state after each step."""

from collections.abc import Callable

import trio

from gpulayer.core.agent.core import Agent
from gpulayer.core.replica.messages import AgentEffect, AgentEvent
from gpulayer.model.units import Instant
from gpulayer.runtime.drive import Inbox, drive


class AgentLoop:
    """Queues events from the start. Call `run` after putting the initial ones."""

    def __init__(self, agent: Agent, *, perform: Callable[[AgentEffect], None], on_stepped: Callable[[], None]) -> None:
        """Neither callback may block."""
        self._agent = agent
        self._perform = perform
        self._on_stepped = on_stepped
        self._inbox: Inbox[AgentEvent] = Inbox()
        self._waits_since = 0.0

    def put_nowait(self, event: AgentEvent) -> None:
        if not len(self._inbox):
            self._waits_since = trio.current_time()
        self._inbox.put_nowait(event)

    async def run(self) -> None:
        await drive(self, self._inbox, self._perform)

    def waits_seconds(self) -> float:
        """Return how long events have been waiting without a step."""
        return trio.current_time() - self._waits_since if len(self._inbox) else 0.0

    @property
    def deadline(self) -> Instant:
        return self._agent.deadline

    def step(self, event: AgentEvent, now: Instant) -> list[AgentEffect]:
        effects = self._agent.step(event, now)
        self._waits_since = now
        self._on_stepped()
        return effects
