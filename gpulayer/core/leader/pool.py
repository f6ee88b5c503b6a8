"""Make room that the planner cannot make alone: by yields (yields.py) and by moves (defragmenter.py).

Pure; runs on the leader, and is created anew for each term. It takes the same events as the autoscaler, and a proposal
that has no effect is decided again.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import assert_never

from gpulayer.core.base import Tick
from gpulayer.core.cluster.commands import Command
from gpulayer.core.leader.autoscaler import AutoscalerEvent, LoadObserved, is_serving
from gpulayer.core.leader.core import NodeReported, Propose, StateAdvanced
from gpulayer.core.leader.defragmenter import Defragmenter
from gpulayer.core.leader.yields import Yields
from gpulayer.core.placement.plan import Planner
from gpulayer.model.cluster import ClusterState
from gpulayer.model.features import level_of
from gpulayer.model.ids import AttemptId, NodeId
from gpulayer.model.units import NEVER, Instant

_LEVEL = level_of("MakeRoom")


class Pool:
    def __init__(
        self, planner: Planner, placeable: Callable[[], Mapping[NodeId, str]], now: Instant, now_utc: float
    ) -> None:
        self._planner, self._utc_offset, self._state = planner, now_utc - now, ClusterState()
        self._ready_since: dict[AttemptId, float] = {}
        self._failing: set[AttemptId] = set()
        self._reported: dict[NodeId, frozenset[AttemptId]] = {}
        self._yields = Yields(
            lambda state, *details: planner.rooms(state, placeable(), *details), self._ready_since, now, now_utc
        )
        self._defragmenter = Defragmenter(
            lambda state, *details: planner.moves(state, placeable(), *details), self._ready_since, self._failing
        )

    @property
    def deadline(self) -> Instant:
        is_on = self._state.feature_level >= _LEVEL
        return min(self._yields.deadline, self._defragmenter.deadline) if is_on else NEVER

    def step(self, event: AutoscalerEvent, now: Instant) -> list[Propose]:
        match event:
            case StateAdvanced(state=state):
                before, self._state = self._state, state
                self._yields.follow(before, state, now)
                self._defragmenter.follow(state, now)
            case NodeReported():
                self._observe(event, now)
            case LoadObserved():
                self._yields.observe(self._state, event, now)
            case Tick():
                pass
            case _:
                assert_never(event)
        if now < self.deadline:
            return []
        self._planner.index.follow(self._state)
        has_queue = bool(self._planner.index.queue.jobs)
        commands: list[Command] = [*self._yields.due(self._state, now)]
        if not commands:  # both would count on the same room
            commands += self._defragmenter.due(self._state, now, now + self._utc_offset, has_queue=has_queue)
        return [Propose(command=command) for command in commands]

    def _observe(self, report: NodeReported, now: Instant) -> None:
        statuses = report.statuses if report.is_alive else {}
        is_first = report.node not in self._reported
        for attempt in self._reported.get(report.node, frozenset()) - statuses.keys():
            self._ready_since.pop(attempt, None)
            self._failing.discard(attempt)
        self._reported[report.node] = frozenset(statuses)
        for attempt, status in statuses.items():
            if not is_serving(status):
                self._ready_since.pop(attempt, None)
            elif attempt not in self._ready_since:
                # The node's clock is used only for what happened before this term.
                since_utc = status.ready_since_utc if is_first else None
                self._ready_since[attempt] = now if since_utc is None else min(now, since_utc - self._utc_offset)
            if status.state == "backing_off" or status.start_failed:
                self._failing.add(attempt)
            else:
                self._failing.discard(attempt)
