"""The one planner of this node, kept warm: it plans where this node leads, explains to whoever asks, and looks over
what another leader has planned.

The last of these is a watch, not a gate: it comes after the plan is applied, takes a small part of the time, and what
it has no time for is left out.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

import trio

from gpulayer.core.leader.plan_check import can_be_checked, difference
from gpulayer.core.placement.index import Index
from gpulayer.core.placement.plan import Planner
from gpulayer.core.replicated_state import PlanMade
from gpulayer.node.raft.raft_server import Voter

# Of a plan so many placements are made again, which takes some 10 ms with 2,000 nodes: the loop has other things to do.
PLACEMENTS_CHECKED_MAX = 32
# At most this part of the time goes into it.
TIME_PART_MAX = 0.05


class Planning:
    """`run` it; `planner` may be used at any time, in the loop's thread."""

    def __init__(self, voter: Voter, *, tell: Callable[[str], None]) -> None:
        """`tell` hears what is not as it should be."""
        self.planner = Planner()
        self._voter, self._tell = voter, tell
        self._newest: PlanMade | None = None
        self._wanted = trio.Event()
        self._counts = {"plans_checked": 0, "plans_not_checked": 0, "plans_that_differ": 0}

    def counters(self) -> Mapping[str, int]:
        return self._counts

    def look_over(self, plan: PlanMade) -> None:
        """Soon, unless a newer one comes before that."""
        if self._newest is not None or not can_be_checked(plan):
            self._counts["plans_not_checked"] += 1
        if can_be_checked(plan):
            self._newest = plan
            self._wanted.set()

    async def run(self) -> None:
        """For good."""
        await self._warm_up()
        while True:
            await self._wanted.wait()
            self._wanted = trio.Event()
            plan, self._newest = self._newest, None
            if plan is None:
                continue
            began = trio.current_time()
            found = difference(self.planner, plan, placements_max=PLACEMENTS_CHECKED_MAX)
            self._counts["plans_checked"] += 1
            if found:
                self._counts["plans_that_differ"] += 1
                self._tell(found)
            await trio.sleep((trio.current_time() - began) / TIME_PART_MAX)

    async def _warm_up(self) -> None:
        """What is free on thousands of nodes takes a fifth of a second to put together: beside the loop, once."""
        state = await self._voter.state.wait_for(lambda state: bool(state.nodes))
        index = Index()
        await trio.to_thread.run_sync(index.follow, state)
        if not self.planner.index.state.nodes:
            self.planner.index = index
