"""Estimate from time limits when waiting jobs can start.

An instance is assumed to run until its `--timeout`, and for ever without one, so a job often starts earlier.
"""

from __future__ import annotations

from collections.abc import Collection
from heapq import nsmallest
from typing import NamedTuple

from msgspec.structs import replace

from gpulayer.core.placement.fit import Choice, Free, fit
from gpulayer.core.placement.index import Index
from gpulayer.model.cluster import Job
from gpulayer.model.ids import NodeId
from gpulayer.model.pool import may_preempt
from gpulayer.model.replica import Assignment

# An estimate works through the replicas that wait ahead, on every node that has a time limit. This bounds the product.
STEPS_MAX = 2000


class _Outlook(NamedTuple):
    """A node at some future time, with the instances that will end after it, earliest first."""

    at_utc: float
    free: Free
    endings: tuple[tuple[float, Assignment], ...]


def start_on(index: Index, job: Job, node: NodeId) -> float | None:
    """Return when the node will have room for a replica, if nothing else starts there."""
    found = _with_replica(index, job, node, _outlook(index, job, node))
    return None if found is None else found.at_utc


def expected_start(index: Index, job: Job, closed: Collection[NodeId]) -> float | None:
    """Return when a waiting job's next replica should start, if the jobs ahead of it go by priority and age."""
    queue, nodes = index.queue, index.state.nodes
    outlooks = {node: _outlook(index, job, node) for node in sorted(nodes) if node not in closed}
    outlooks = {node: each for node, each in outlooks.items() if each.endings or any(each.free.gpu_milli.values())}
    if not any(each.endings for each in outlooks.values()):
        return None
    steps, own = STEPS_MAX // len(outlooks), queue.position(job.id)
    ahead = nsmallest(steps + 1, (at for positions in queue.classes() for at in positions[: steps + 1] if at < own))
    for other in (*(queue.jobs[at[2]] for at in ahead), job):
        waiting = len(other.waiting_replicas())
        at_once = max(1, min(waiting, other.at_once))
        for _ in range(1 if other is job else waiting // at_once):
            if (steps := steps - 1) < 0:
                return None
            usable = (node for node in outlooks if other.spec.node in (None, nodes[node].name))
            after = {node: found for node in usable if (found := _with_replica(index, other, node, outlooks[node]))}
            first = sorted(after, key=lambda node: (after[node].at_utc, node))[:at_once]
            if len(first) < at_once:
                break
            if other is job:
                return after[first[-1]].at_utc
            outlooks |= {node: after[node] for node in first}
    return None


def _outlook(index: Index, job: Job, node: NodeId) -> _Outlook:
    now_utc, endings = index.state.time_utc, []
    for copy in index.held_on(node):
        other = index.state.jobs[copy.replica.job]
        limit = other.spec_of(copy.revision).timeout_seconds
        if copy.withdrawn or other.spare or may_preempt(job, other, copy):
            endings.append((now_utc, copy))
        elif limit is not None and copy.placed_at_utc:
            endings.append((max(now_utc, copy.placed_at_utc + limit), copy))
    return _Outlook(now_utc, replace(index.free[node], replicas={}), tuple(sorted(endings, key=_end)))


def _with_replica(index: Index, job: Job, node: NodeId, outlook: _Outlook) -> _Outlook | None:
    """Return the node at the first moment at which it has started one more replica."""
    at_utc, free, endings = outlook
    while not isinstance(found := fit(job.spec.requirements, index.state.nodes[node], free), Choice):
        if not endings:
            return None
        at_utc, free, endings = endings[0][0], free.given_back(endings[0][1]), endings[1:]
    started = job.assignment_on(node, found.devices)
    if job.spec.timeout_seconds is not None:
        endings = tuple(sorted((*endings, (at_utc + job.spec.timeout_seconds, started)), key=_end))
    return _Outlook(at_utc, free.without(started), endings)


def _end(ending: tuple[float, Assignment]) -> tuple[float, object]:
    return ending[0], ending[1].id
