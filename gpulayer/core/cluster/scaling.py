"""Scale a service, or stop one of its replicas, without disturbing the others.

A replica removed by a scale-down is `retired`: it keeps its index and attempt count, and its instances hold their
resources until released. A scale-up reuses the lowest free index.
"""

from __future__ import annotations

from collections.abc import Collection

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Accepted, Applied, Rejected, event_of, rejected
from gpulayer.core.cluster.commands import ScaleJob, StopReplica
from gpulayer.core.cluster.termination import (
    describe_outcome,
    finish,
    node_name,
    overall,
    stopped,
    stopped_there,
    with_others_stopped,
    with_replica,
)
from gpulayer.model.cluster import ClusterState, Job, Replica
from gpulayer.model.ids import JobId
from gpulayer.model.job import REPLICAS_MAX, TOGETHER_MAX
from gpulayer.model.replica import Outcome, Reason
from gpulayer.model.units import counted


def scale_job(state: ClusterState, command: ScaleJob) -> Applied:
    job = changeable(state, command.job)
    if isinstance(job, Rejected):
        return Applied(state=state, result=job)
    if command.replicas < 1:
        return rejected(
            state,
            "refused",
            f"cannot scale {job.name} to {command.replicas} replicas: a service needs at least one",
            f"stop the service with gpulayer job cancel {job.name}",
        )
    most = TOGETHER_MAX if job.starts_together else REPLICAS_MAX
    if command.replicas > most:
        together = " that start together (on-worker-loss service)" if job.starts_together else ""
        return rejected(
            state, "refused", f"cannot scale {job.name} to {command.replicas} replicas{together}: the limit is {most}"
        )
    surplus = job.spec.replicas - command.replicas
    if surplus > 0:
        highest_first = [replica.index for replica in reversed(job.wanted)]
        going = highest_first if command.keeps_ranks else _first_to_go(job, frozenset(command.not_ready))
        return _without(state, job, going[:surplus])
    if surplus < 0:
        return _with_more(state, job, -surplus)
    return Applied(state=state, result=Accepted(job=job.id, name=job.name))


def stop_replica(state: ClusterState, command: StopReplica) -> Applied:
    job = changeable(state, command.job)
    if isinstance(job, Rejected):
        return Applied(state=state, result=job)
    replica = next((each for each in job.wanted if each.index == command.replica), None)
    if replica is None:
        return rejected(state, "not_found", f"job {job.name} has no replica {command.replica}")
    if command.shrinks and job.spec.replicas == 1:
        return rejected(
            state,
            "refused",
            f"cannot remove {job.name}.{replica.index}: a service needs at least one replica",
            f"stop the service with gpulayer job cancel {job.name}",
        )
    if command.shrinks:
        return _without(state, job, [replica.index])
    if replica.outcome is not None or replica.assignment is None:
        is_how = (
            f"has ended ({describe_outcome(replica.outcome)})"
            if replica.outcome is not None
            else "is waiting for placement"
        )
        return rejected(
            state,
            "refused",
            f"{job.name}.{replica.index} {is_how}, so there is nothing to stop",
            f"remove it with gpulayer job stop --shrink {job.name}.{replica.index}",
        )
    return _placed_anew(state, job, replica)


def changeable(state: ClusterState, id: JobId) -> Job | Rejected:
    job = state.jobs.get(id)
    if job is None:
        return Rejected(code="not_found", message=f"job {id} not found", hint="see gpulayer job list")
    if job.outcome is not None or job.stopping is not None:
        how = f"has ended ({job.outcome.result})" if job.outcome is not None else "is stopping"
        return Rejected(
            code="refused",
            message=f"job {job.name} {how}",
            hint="submit the job again, with the --replicas that you need",
        )
    if job.spec.kind == "batch":
        return Rejected(
            code="refused",
            message=f"{job.name} is a batch, whose replicas run only once",
            hint="submit another batch, or stop this one with gpulayer job cancel",
        )
    return job


def _first_to_go(job: Job, not_ready: Collection[int]) -> list[int]:
    """Return the indexes in removal order: ended, waiting, unready, leaving, the rest; highest first."""

    def merit(replica: Replica) -> tuple[int, int]:
        if replica.outcome is not None:
            return 0, -replica.index
        if replica.assignment is None:
            return 1, -replica.index
        if replica.index in not_ready:
            return 2, -replica.index
        return (3 if replica.assignment.leaving else 4), -replica.index

    return [replica.index for replica in sorted(job.wanted, key=merit)]


def _without(state: ClusterState, job: Job, indexes: Collection[int]) -> Applied:
    most = job.spec.replicas - len(indexes)
    why = Reason(code="scaled_down", text=f"{job.name} was scaled down to {counted(most, 'replica')}")
    replicas = [_retired(each, why) if each.index in indexes else each for each in job.replicas]
    scaled = replace(job, spec=replace(job.spec, replicas=most), replicas=tuple(replicas))
    if all(replica.outcome is not None for replica in scaled.wanted):
        scaled = replace(scaled, stopping=overall(scaled))  # only ended replicas remain
    return _scaled(state, job, scaled, indexes)


def _retired(replica: Replica, why: Reason) -> Replica:
    outcome = replica.outcome or Outcome(result="cancelled", reason=why)
    others = replica.others if replica.assignment is None else (*replica.others, replica.assignment)
    retired = replace(
        replica, assignment=None, others=others, outcome=outcome, lost=(), losses=0, lost_at_utc=0.0, retired=True
    )
    return with_others_stopped(retired, why)


def _with_more(state: ClusterState, job: Job, number: int) -> Applied:
    free = [replica.index for replica in job.replicas if replica.retired]
    indexes = [*free, *range(len(job.replicas), len(job.replicas) + number)][:number]
    replicas = list(job.replicas)
    for index in indexes:
        if index < len(replicas):
            replicas[index] = replace(replicas[index], retired=False, outcome=None)
        else:
            replicas.append(Replica(index=index))
    most = job.spec.replicas + number
    scaled = replace(job, spec=replace(job.spec, replicas=most), replicas=tuple(replicas))
    return _scaled(state, job, scaled, indexes)


def _scaled(state: ClusterState, before: Job, job: Job, changed: Collection[int]) -> Applied:
    indexes = tuple(sorted(changed))
    listed = ", ".join(map(str, indexes[:5])) + (f" and {len(indexes) - 5} more" if len(indexes) > 5 else "")
    what = "new" if job.spec.replicas > before.spec.replicas else "stopped"
    event = event_of(
        state,
        "job.scaled",
        f"{job.name} scaled from {before.spec.replicas} to {counted(job.spec.replicas, 'replica')}; {what}: {listed}",
        job=job.id,
        data=(("replicas", str(job.spec.replicas)), ("was", str(before.spec.replicas))),
    )
    finished = finish(state, job, (event,))
    return replace(finished, result=Accepted(job=job.id, name=job.name, replicas=indexes))


def _placed_anew(state: ClusterState, job: Job, replica: Replica) -> Applied:
    assert replica.assignment is not None
    node = node_name(state, replica.assignment.node)
    why = Reason(code="moved", text=f"{job.name}.{replica.index} was stopped by a user, and is being replaced")
    outdated = replica.assignment.revision != job.revision
    if outdated and any(other.revision == job.revision and other.withdrawn is None for other in replica.others):
        anew = stopped_there(replica, replica.assignment, why)  # its replacement is already starting
    else:
        others = (*replica.others, stopped(replica.assignment, why))
        anew = with_others_stopped(replace(replica, assignment=None, others=others), why)
    event = event_of(
        state,
        "replica.stop_requested",
        f"{job.name}.{replica.index}: stopping on {node}; a new instance replaces it",
        job=job.id,
        replica=replica.index,
        node=node,
        data=(("attempt", str(replica.assignment.attempt)),),
    )
    finished = finish(state, with_replica(job, anew), (event,))
    return replace(finished, result=Accepted(job=job.id, name=job.name, replicas=(replica.index,)))
