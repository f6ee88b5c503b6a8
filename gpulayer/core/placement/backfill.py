"""Lend reserved room to the jobs that cannot delay the job for which it is reserved.

A job with a time limit qualifies if it ends, including its stop grace, before the reservation can start. Preemptible
work always does, because the lender may preempt it. This runs after every job has had its turn.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator
from heapq import nsmallest
from operator import itemgetter

from gpulayer.core.placement.draft import Draft
from gpulayer.core.placement.forecast import start_on
from gpulayer.core.placement.index import Index
from gpulayer.model.cluster import Job
from gpulayer.model.ids import JobId, NodeId

# The jobs of one class that one plan tries on one node. A later plan continues.
TRIED_MAX = 8


def backfill(index: Index, draft: Draft) -> None:
    holds = {node: hold for node, hold in draft.held.items() if not hold.is_claim}
    windows: dict[JobId, float] = {}
    for node, hold in holds.items() if index.queue.backfillers else ():
        if hold.resources == ("gpus",) and all(milli <= 0 for milli in index.free[node].gpu_milli.values()):
            continue
        if hold.id not in windows:
            lender = index.state.jobs[hold.id]
            starts = [start_on(index, lender, each) for each, other in holds.items() if other.id == hold.id]
            windows[hold.id] = 0.0 if None in starts else max(filter(None, starts), default=0) - index.state.time_utc
        candidates = _candidates(index, node, max(0.0, windows[hold.id]))
        for job in sorted(candidates, key=lambda job: _rank(index, draft, job)):
            draft.borrow(job, node)


def _candidates(index: Index, node: NodeId, window_seconds: float) -> Iterator[Job]:
    jobs = index.queue.jobs
    for limited in index.queue.backfillers.values():
        count = bisect_right(limited, window_seconds, key=itemgetter(0))
        if count and index.offer(jobs[limited[0][1][2]].spec.requirements, node) is not None:
            yield from (jobs[at[2]] for at in nsmallest(TRIED_MAX, (at for _, at in limited[:count])))


def _rank(index: Index, draft: Draft, job: Job) -> tuple[object, ...]:
    return -job.spec.priority, draft.shares.of(job.owner), index.queue.position(job.id)
