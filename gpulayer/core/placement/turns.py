"""Order the waiting jobs of one plan fairly between their owners.

Priority comes first. Within a priority, the next turn goes to the owner with the smallest share (shares.py), and among
equals to the earlier submission. A turn ends when another owner's share is smaller, so large jobs alternate.

If several owners wait at one priority, two kinds of jobs have a turn ahead of that order:

- A service that is replacing instances. Otherwise an update or a drain would hand its GPUs to another owner.
- One starving job of each owner who holds less than an equal share. Its reservation drains the other owners, who would
  then hold less, go first, and refill the reserved node.

Services that a request has woken follow these two, longest wait first, however many owners wait.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from heapq import heapify, heappop, heappush, heapreplace
from typing import NamedTuple, TypeAlias

from gpulayer.core.placement.draft import Draft
from gpulayer.core.placement.index import Index
from gpulayer.core.placement.queue import Position, gpus_at_once
from gpulayer.model.cluster import Job
from gpulayer.model.ids import JobId
from gpulayer.model.policy import UNITS_PER_MILLI
from gpulayer.model.units import MILLI

# A job starves once it has waited this long, and no job of its owner that is as large has ended in that time.
STARVING_SECONDS = 300.0

_Lane: TypeAlias = list[tuple[Position, int, Sequence[Position]]]
"""A heap with the next job of each of an owner's classes: its position, a tie-breaker, and the class."""


class Turn(NamedTuple):
    job: Job
    most: int | None = None
    """How many replicas may be placed before another owner has a turn. None: all."""
    is_last: bool = False
    """No job comes after it, so a reservation would be useless."""
    is_ahead: bool = False
    """It precedes the fair order."""


def turns(index: Index, draft: Draft, *, skips: bool = True, wanted: Collection[JobId] = ()) -> Iterator[Turn]:
    """Yield the turns of a plan. The caller adds each to the draft before it asks for the next.

    With `skips`, a job that changes nothing ends the turns of its class, except for the `wanted` jobs.
    """
    queue = index.queue
    levels: dict[int, dict[str, _Lane]] = {}
    for rank, classes in enumerate((queue.classes(), ([queue.position(id)] for id in wanted if id in queue.jobs))):
        for positions in classes:
            first = positions[0]
            levels.setdefault(first[0], {}).setdefault(queue.jobs[first[2]].owner, []).append((first, rank, positions))
    last = max((positions[-1] for positions in queue.classes()), default=None)
    waking = sorted((_woken_at_utc(queue.jobs[id]), id) for id in queue.waking)
    for level, lanes in sorted(levels.items()):
        for lane in lanes.values():
            lane.sort()
        woken = [queue.jobs[id] for _, id in waking if queue.jobs[id].spec.priority == -level]
        if len(lanes) > 1 or woken:
            yield from _ahead(index, draft, lanes)
        yield from (Turn(job, is_ahead=True) for job in woken)
        yield from _fair(queue.jobs, draft, lanes, lambda: skips and draft.was_futile, None if len(lanes) > 1 else last)


def _fair(
    jobs: Mapping[JobId, Job],
    draft: Draft,
    lanes: dict[str, _Lane],
    may_skip: Callable[[], bool],
    last: Position | None,
) -> Iterator[Turn]:
    owners = [(draft.shares.of(owner), lane[0][0], owner) for owner, lane in lanes.items()]
    heapify(owners)
    while owners:
        share, position, owner = heappop(owners)
        job, lane, most = jobs[position[2]], lanes[owner], None
        if owners and (milli := job.spec.requirements.gpus_milli):
            next_share, next_position, _ = owners[0]
            most = -((share - next_share - (position < next_position)) // (milli * UNITS_PER_MILLI))
        yield Turn(job, most, position == last)
        while not draft.was_paused and lane and lane[0][0] == position:  # a wanted job is there twice
            positions = lane[0][2]
            if not may_skip() and (at := bisect_left(positions, position) + 1) < len(positions):
                heapreplace(lane, (positions[at], 0, positions))
            else:
                heappop(lane)
        if lane:
            heappush(owners, (draft.shares.of(owner), lane[0][0], owner))


def _ahead(index: Index, draft: Draft, lanes: Mapping[str, _Lane]) -> Iterator[Turn]:
    """Yield the turns that precede the fair order. The lanes must be sorted."""
    firsts = [
        index.queue.jobs[at[2]] for at in sorted(at for lane in lanes.values() for at, rank, _ in lane if not rank)
    ]
    for job in firsts:
        if count := _replacements(job):
            yield Turn(job, count, is_ahead=True)
    rivals = {job.owner for job in firsts if job.spec.requirements.gpus_milli and draft.shares.room(job, 1)}
    contested = index.gpus_milli - sum(milli for owner, milli in index.held_by.items() if owner not in rivals)
    served = set[str]()
    for job in firsts:
        is_due = job.owner not in served and draft.shares.used(job.owner) * len(rivals) < contested
        if is_due and not job.is_waking and _starves(index, job):
            yield Turn(job, 1, is_ahead=True)
            if not draft.was_futile:
                served.add(job.owner)


def _woken_at_utc(job: Job) -> float:
    return 0.0 if job.autoscaling is None else job.autoscaling.decided_at_utc


def _replacements(job: Job) -> int:
    """Return how many waiting replicas replace an instance that is running, or that an update has stopped."""
    if job.spec.kind != "service" or not job.is_active:
        return 0
    moving = () if job.rollout is None else frozenset(job.rollout.moving)
    return sum(index in moving or job.replicas[index].assignment is not None for index in job.waiting_replicas())


def _starves(index: Index, job: Job) -> bool:
    milli, since_utc = gpus_at_once(job), index.state.time_utc - STARVING_SECONDS
    if 0 < milli <= MILLI or job.submitted_at_utc > since_utc or (job.tasks is not None and job.attempts):
        return False
    return not index.queue.has_ended_since(job.owner, since_utc, gpus_milli=milli)
