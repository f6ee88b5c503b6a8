"""Describe a batch job as Slurm's queue does: a gang as one line, and an array task by task. Pure.

Tasks that have not started, or whose records are no longer kept, share one part for each state.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Literal, TypeAlias

from msgspec import Struct

from gpulayer.core.views.batches import reason_not_queued
from gpulayer.model import ranges
from gpulayer.model.ids import AttemptId, NodeId
from gpulayer.model.jobs.replicas.replica import Exit, ReplicaStatus
from gpulayer.model.reasons.queue import QUEUED
from gpulayer.model.state.cluster import Job
from gpulayer.model.state.replicas import Replica

PartState: TypeAlias = Literal["waiting", "running", "stopping", "succeeded", "failed", "cancelled", "lost"]
type Statuses = Mapping[AttemptId, ReplicaStatus]


class Part(Struct, frozen=True, kw_only=True):
    tasks: ranges.Ranges = ()
    state: PartState
    reason: str = ""
    nodes: tuple[NodeId, ...] = ()
    started_at_utc: float | None = None
    ended_at_utc: float | None = None
    exit: Exit | None = None
    restarts: int = 0


def parts_of(job: Job, statuses: Statuses) -> Iterator[Part]:
    if (tasks := job.tasks) is None:
        yield _part(job, job.replicas, (), statuses)
        return
    recorded = sorted((*tasks.records, *job.replicas), key=lambda each: each.index)
    for replica in recorded:
        yield _part(job, (replica,), ranges.of([replica.index]), statuses)
    ended: dict[PartState, ranges.Ranges] = {
        "succeeded": tasks.succeeded,
        "failed": tasks.failed,
        "cancelled": tasks.cancelled,
    }
    for state, indices in ended.items():
        for record in tasks.records:
            indices = ranges.toggled(indices, record.index) if ranges.contains(indices, record.index) else indices
        if indices:
            yield Part(tasks=indices, state=state)
    if tasks.pending and job.stopping is not None:
        yield Part(tasks=tasks.pending, state="cancelled", reason=job.stopping.reason.code)
    elif tasks.pending:
        yield Part(tasks=tasks.pending, state="waiting", reason=_why_waiting(job, job.replica(tasks.pending[0])))


def _part(job: Job, ranks: Sequence[Replica], tasks: ranges.Ranges, statuses: Statuses) -> Part:
    first = ranks[0]
    outcome = job.stopping if job.tasks is None else first.outcome or job.stopping
    instances = [instance for each in ranks for instance in each.instances]
    instances += filter(None, (each.awaited_instance for each in ranks))
    nodes = tuple(each.last_node for each in ranks if each.last_node is not None)
    restarts = max(0, first.attempts - 1)
    if instances:
        is_running = outcome is None and any(instance.withdrawn is None for instance in instances)
        status = statuses.get(instances[0].id)
        started_at_utc = (status and status.started_at_utc) or instances[0].placed_at_utc
        state: PartState = "running" if is_running else "stopping"
        return Part(tasks=tasks, state=state, nodes=nodes, started_at_utc=started_at_utc, restarts=restarts)
    if outcome is None:
        return Part(tasks=tasks, state="waiting", reason=_why_waiting(job, first), restarts=first.attempts)
    exit = outcome.exit or (first.outcome.exit if first.outcome else None)
    return Part(
        tasks=tasks,
        state=outcome.result,
        reason=outcome.reason.code,
        nodes=nodes,
        started_at_utc=None if exit is None else exit.ended_at_utc - exit.uptime_seconds,
        ended_at_utc=job.ended_at_utc if exit is None else exit.ended_at_utc,
        exit=exit,
        restarts=restarts,
    )


def _why_waiting(job: Job, replica: Replica) -> str:
    reason = reason_not_queued(job, replica)
    return QUEUED.code if reason is None else reason.code
