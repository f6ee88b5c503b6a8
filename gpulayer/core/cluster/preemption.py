"""Apply the preemptions of a plan. core/placement/preemption.py chooses the victims.

A victim is stopped like any other instance. Its replica returns to the queue, and uses up no retry.
"""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import replace

from gpulayer.core.cluster.applied import event_of
from gpulayer.core.cluster.commands import Preemption
from gpulayer.core.cluster.gangs import regrouped
from gpulayer.core.cluster.instances import node_name, stopped_there, with_job, with_replica
from gpulayer.model.cluster import ClusterState
from gpulayer.model.event import Event
from gpulayer.model.replica import Reason

# How many of its latest victims a job remembers, for `job explain`.
VICTIMS_KEPT = 8


def preempt(state: ClusterState, preemptions: Iterable[Preemption]) -> tuple[ClusterState, list[Event]]:
    """Stop the victims that still consent, for the jobs that still wait."""
    events, victims = [], set()
    for each in preemptions:
        index = each.victim.replica.index
        job, other = state.jobs.get(each.victim.replica.job), state.jobs.get(each.job)
        replica = job.find_replica(index) if job is not None else None
        copy = replica.copy(each.victim.attempt) if replica is not None else None
        if job is None or other is None or replica is None or copy is None or copy.withdrawn or replica.outcome:
            continue
        if not job.spec.preemptible or job.spec.priority >= other.spec.priority or not other.waiting_replicas():
            continue
        text = f"preempted by {other.name} (priority {other.spec.priority}; this job has {job.spec.priority})"
        replica = stopped_there(replica, copy, Reason(code="preempted", text=text))
        replica = replace(replica, preemptions=replica.preemptions + 1, preempted_by=other.name)
        name, node = f"{job.name}.{index}", node_name(state, copy.node)
        state = with_job(state, with_replica(job, replica))
        state = with_job(state, replace(other, preempted=(*other.preempted, name)[-VICTIMS_KEPT:]))
        victims.add(job.id)
        data = (("attempt", str(copy.attempt)), ("by", other.id))
        events += [
            event_of(state, "replica.preempted", f"{name} {text}", job=job.id, replica=index, node=node, data=data),
            event_of(state, "job.preempting", f"{other.name} preempts {name} on {node}", job=other.id, node=node),
        ]
    return replace(state, jobs=state.job_table.with_jobs(regrouped(state.jobs[id]) for id in sorted(victims))), events
