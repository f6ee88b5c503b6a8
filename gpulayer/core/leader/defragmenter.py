"""Decide when replicas move so that a waiting job fits, and call off moves that fail. Pure; runs on the leader.

The moves for one job are in progress at a time. The limits rest on replicated times, so a new leader keeps them.
"""

from __future__ import annotations

from collections.abc import Callable, Container

from gpulayer.core.cluster.commands import Defragment, EndMoves, Move
from gpulayer.core.placement.defragmentation import Moves
from gpulayer.model.cluster import Claim, ClusterState, Job
from gpulayer.model.ids import AttemptId
from gpulayer.model.replica import Assignment
from gpulayer.model.units import NEVER, Instant

POLL_SECONDS = 2.0
POLL_SECONDS_PER_NODE = 0.05
# Room often appears by itself right after a submission.
WAIT_SECONDS = 5.0
# The least time between two rounds of moves in the cluster, and between two moves of one job.
INTERVAL_SECONDS = 60.0
JOB_INTERVAL_SECONDS = 3600.0
# A move is called off if the replacement is not placed, or not ready, after this long.
UNPLACED_SECONDS_MAX = 60.0
MOVE_SECONDS_MAX = 1800.0

FindMoves = Callable[[ClusterState, Callable[[Job], bool], Callable[[Job, Assignment], bool]], Moves | None]


class Defragmenter:
    def __init__(self, find_moves: FindMoves, ready: Container[AttemptId], failing: Container[AttemptId]) -> None:
        """The caller keeps `ready` and `failing` current."""
        self.deadline: Instant = NEVER
        self._find_moves, self._ready, self._failing = find_moves, ready, failing

    def follow(self, state: ClusterState, now: Instant) -> None:
        if len(state.nodes) > 1:
            self.deadline = min(self.deadline, Instant(now + POLL_SECONDS + POLL_SECONDS_PER_NODE * len(state.nodes)))

    def due(self, state: ClusterState, now: Instant, now_utc: float, *, has_queue: bool) -> list[Defragment | EndMoves]:
        if now < self.deadline:
            return []
        self.deadline = NEVER
        moving = [copy for copy in state.instances() if copy.makes_room_for is not None and not copy.withdrawn]
        if moving or has_queue:
            self.follow(state, now)
        if moving:
            failed = next((copy for copy in moving if self._has_failed(state, copy, now_utc)), None)
            return [] if failed is None or failed.makes_room_for is None else [EndMoves(job=failed.makes_room_for)]
        latest_utc = max((job.moved_at_utc for job in state.job_table.active.values()), default=now_utc)
        if not has_queue or now_utc < latest_utc + INTERVAL_SECONDS:
            return []

        def is_movable(job: Job, copy: Assignment) -> bool:
            is_rested = not job.moved_at_utc or now_utc >= job.moved_at_utc + JOB_INTERVAL_SECONDS
            return is_rested and (job.spec.kind == "batch" or copy.id in self._ready)

        found = self._find_moves(state, lambda job: now_utc >= job.submitted_at_utc + WAIT_SECONDS, is_movable)
        if found is None:
            return []
        moves = (Move(attempt=copy.id, to=Claim(node=to.node, devices=to.devices)) for copy, to in found.destinations)
        claim = Claim(node=found.room.node, devices=found.room.devices)
        return [Defragment(job=found.job.id, claim=claim, moves=tuple(moves))]

    def _has_failed(self, state: ClusterState, copy: Assignment, now_utc: float) -> bool:
        waiting = None if copy.makes_room_for is None else state.jobs.get(copy.makes_room_for)
        mover = state.jobs[copy.replica.job]
        heirs = [each for each in mover.replica(copy.replica.index).others if not each.withdrawn]
        if waiting is None or not waiting.claims or any(each.id in self._failing for each in heirs):
            return True
        return now_utc - mover.moved_at_utc > (MOVE_SECONDS_MAX if heirs else UNPLACED_SECONDS_MAX)
