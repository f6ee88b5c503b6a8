"""Drive the leader's work: its duties (duties.py), the placements (planning.py) and the clean-up (forgetting.py).

This module decides when to propose. placement/ decides where replicas go, and cluster/ what a command does. A deposed
leader is harmless, because apply() validates every command again.
"""

from collections.abc import Mapping
from typing import assert_never

from msgspec import Struct

from gpulayer.core.base import Tick
from gpulayer.core.cluster.commands import Command
from gpulayer.core.leader.duties import Duties
from gpulayer.core.leader.gateway.reports import LoadObserved
from gpulayer.core.leader.jobs.forgetting import Forgetting
from gpulayer.core.leader.nodes.node_changes import OBSERVED_SECONDS
from gpulayer.core.leader.nodes.node_reports import NodeReported
from gpulayer.core.leader.scheduling.planning import Planning
from gpulayer.core.placement.cluster.view import View
from gpulayer.core.placement.explaining.what_if import WhatIf
from gpulayer.core.placement.plan import Planner
from gpulayer.model.ids import NodeId
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.units import NEVER, Duration, Instant


class StateAdvanced(Struct, frozen=True, kw_only=True):
    """A newer state was applied. Intermediate states may be skipped."""

    state: ClusterState


class ClosedNodesChanged(Struct, frozen=True, kw_only=True):
    """Why each node is unschedulable, or an empty string if it is schedulable.

    An omitted node is unschedulable. Before the first such event, all nodes are schedulable.
    """

    closed_nodes: Mapping[NodeId, str]


class ProposalFailed(Struct, frozen=True, kw_only=True):
    """A proposal was rejected, may not have committed, or was skipped for the `unanswered` nodes."""

    command: Command
    unanswered: frozenset[NodeId] = frozenset()


type LeaderEvent = StateAdvanced | ClosedNodesChanged | NodeReported | LoadObserved | ProposalFailed | Tick


class Propose(Struct, frozen=True, kw_only=True):
    """Propose a command. Answered by a StateAdvanced that includes it, or by ProposalFailed."""

    command: Command
    if_there: frozenset[NodeId] = frozenset()
    """Propose only if the daemons of all these nodes respond now."""


class Leader:
    """The leader's state machine. Each term has a new one. At most one plan and one ForgetJobs are in flight."""

    def __init__(
        self,
        *,
        log_end: int = 0,
        observed_interval: Duration = OBSERVED_SECONDS,
        planner: Planner | None = None,
        utc_offset: float | None = None,
    ) -> None:
        """`log_end` is the last log index at the election. Nothing is proposed before it is applied.

        `observed_interval` is the minimum time between two updates of one node. A shared `planner` saves time if it has
        already indexed the state. `utc_offset` turns an Instant into cluster time; without it, plans know no traffic.
        """
        self._log_end = log_end
        self._state = ClusterState()
        self.planner = planner or Planner()
        self._planning = Planning(self.planner, utc_offset)
        self._duties = Duties(self._planning, WhatIf(self.planner), observed_interval)
        self._forgetting = Forgetting()

    @property
    def deadline(self) -> Instant:
        if self._state.index < self._log_end:
            return NEVER
        return min(self._planning.deadline, self._duties.deadline, self._forgetting.deadline)

    def step(self, event: LeaderEvent, now: Instant) -> list[Propose]:
        self._take(event, now)
        # Loads are reported often, and only move the deadline.
        if self._state.index < self._log_end or isinstance(event, LoadObserved):
            return []
        # Node changes go before the plan, which may depend on them.
        proposals = [Propose(command=command) for command in self._duties.due(now)]
        if isinstance(event, NodeReported):
            return proposals  # records are frequent, and affect plans only once committed
        proposals += [Propose(command=command, if_there=nodes) for command, nodes in self._planning.due(now)]
        proposals += [Propose(command=command) for command in self._forgetting.due(self._state, now)]
        return proposals

    def _take(self, event: LeaderEvent, now: Instant) -> None:
        match event:
            case StateAdvanced(state=state):
                if state.index >= self._state.index:
                    before = self._state
                    self._state = state
                    self._planning.follow(before, state, now)
                    self._duties.follow(before, state, now)
                    self._forgetting.follow(state, now)
            case ClosedNodesChanged(closed_nodes=closed_nodes):
                self._planning.closed_nodes_reported = dict(closed_nodes)
            case NodeReported():
                self._planning.observe_node(event.node, event.statuses if event.is_alive else {}, now)
                self._duties.observe(event, now)
            case LoadObserved():
                self._planning.observe_loads(event, now)
            case ProposalFailed(command=command):
                self._planning.notice_failure(command, event.unanswered, now)
                self._forgetting.notice_failure(command)
            case Tick():
                pass
            case _:
                assert_never(event)

    def check(self) -> None:
        """Assert the invariants that hold between steps."""
        self._duties.check()
        self._planning.check()

    def closed_nodes(self) -> Mapping[NodeId, str]:
        """Return why nodes are unschedulable."""
        return self._planning.closed_nodes()

    def view(self, state: ClusterState, now: Instant) -> View:
        """Return the time and the traffic, as a plan would see them now."""
        return self._planning.view(state, now)
