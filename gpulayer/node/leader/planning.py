"""Keep this node's planner warm. It plans on the leader, explains placements, and audits other leaders' plans.

The audit is best-effort: it runs after a plan is applied, within a time budget, and skips plans when it is behind.
"""

import time
from collections.abc import Callable, Mapping

import trio

from gpulayer.core.leader.scheduling.plan_check import can_be_checked, difference
from gpulayer.core.placement.cluster.index import Index
from gpulayer.core.placement.cluster.view import View
from gpulayer.core.placement.plan import Planner
from gpulayer.core.replicated_state import PlanMade
from gpulayer.node.raft.raft_server import RaftServer

# Placements to recompute per plan. This takes about 10 ms with 2,000 nodes.
PLACEMENTS_CHECKED_MAX = 32
# The largest share of time that audits may take.
TIME_PART_MAX = 0.002


class Planning:
    """Owns `planner`, which may be used at any time from the event loop's thread."""

    def __init__(self, raft: RaftServer, *, report: Callable[[str], None]) -> None:
        """`report` receives a description of each plan that differs."""
        self.planner = Planner()
        self.planner.view_of = lambda state: View(max(state.time_utc, raft.now_utc()))
        self._raft = raft
        self._report = report
        self._newest: PlanMade | None = None
        self._wanted = trio.Event()
        self._counts = {"plans_checked": 0, "plans_not_checked": 0, "plans_that_differ": 0}

    def counters(self) -> Mapping[str, int]:
        return self._counts

    def audit(self, plan: PlanMade) -> None:
        """Queue a plan for audit, replacing any plan that still waits."""
        if self._newest is not None or not can_be_checked(plan):
            self._counts["plans_not_checked"] += 1
        if can_be_checked(plan):
            self._newest = plan
            self._wanted.set()

    async def run(self) -> None:
        await self._warm_up()
        while True:
            await self._wanted.wait()
            self._wanted = trio.Event()
            plan = self._newest
            self._newest = None
            if plan is None:
                continue
            began = time.thread_time()
            found = difference(self.planner, plan, placements_max=PLACEMENTS_CHECKED_MAX)
            self._counts["plans_checked"] += 1
            if found:
                self._counts["plans_that_differ"] += 1
                self._report(found)
            await trio.sleep((time.thread_time() - began) / TIME_PART_MAX)

    async def _warm_up(self) -> None:
        """Build the capacity index once in a thread, because it takes 0.2 s for thousands of nodes."""
        state = await self._raft.state.wait_for(lambda state: bool(state.nodes))
        index = Index()
        await trio.to_thread.run_sync(index.follow, state)
        if not self.planner.index.state.nodes:
            self.planner.index = index
