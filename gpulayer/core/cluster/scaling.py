"""How many replicas a service has: more, fewer, or one less in particular. What stays is not touched.

A replica that is scaled away keeps its index and the count of its attempts (`retired`); what runs of it holds its place
until its node has released it, like all that is told to stop. The next one that is added takes the lowest free index.
"""

from __future__ import annotations

from collections.abc import Collection

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Accepted, Applied, Rejected, counted, event_of, rejected
from gpulayer.core.cluster.commands import ScaleJob, StopReplica
from gpulayer.core.cluster.termination import (
    finish,
    in_words,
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


def scale_job(state: ClusterState, command: ScaleJob) -> Applied:
    job = changeable(state, command.job)
    if isinstance(job, Rejected):
        return Applied(state=state, result=job)
    if command.replicas < 1:
        return rejected(
            state,
            "refused",
            f"{job.name} cannot go on with {command.replicas} replicas: a service has one at least",
            f"gpulayer job cancel {job.name} ends it",
        )
    most = TOGETHER_MAX if job.starts_together else REPLICAS_MAX
    if command.replicas > most:
        together = " that start together (on-worker-loss service)" if job.starts_together else ""
        return rejected(
            state, "refused", f"{command.replicas} replicas{together} are too many: {job.name} can have {most}"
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
            f"replica {replica.index} is the only one of {job.name}, and a service has one at least",
            f"gpulayer job cancel {job.name} ends it",
        )
    if command.shrinks:
        return _without(state, job, [replica.index])
    if replica.outcome is not None or replica.assignment is None:
        is_how = f"has ended ({in_words(replica.outcome)})" if replica.outcome is not None else "waits for a place"
        return rejected(
            state,
            "refused",
            f"replica {replica.index} of {job.name} {is_how}: there is nothing to stop",
            f"gpulayer job stop --shrink {job.name}.{replica.index} makes it one less",
        )
    return _placed_anew(state, job, replica)


def changeable(state: ClusterState, id: JobId) -> Job | Rejected:
    job = state.jobs.get(id)
    if job is None:
        return Rejected(code="not_found", message=f"there is no job {id}", hint="see gpulayer job list")
    if job.outcome is not None or job.stopping is not None:
        how = f"has ended ({job.outcome.result})" if job.outcome is not None else "is stopping"
        return Rejected(
            code="refused", message=f"job {job.name} {how}", hint="submit it again, with as many --replicas as you want"
        )
    if job.spec.kind == "batch":
        return Rejected(
            code="refused",
            message=f"{job.name} is a batch, and each of its replicas runs once",
            hint="submit another one for more; gpulayer job cancel ends all of it",
        )
    return job


# --- fewer ----------------------------------------------------------------------------------------------------------


def _first_to_go(job: Job, not_ready: Collection[int]) -> list[int]:
    """Who would be missed least first: what has ended, what waits, what is not ready, what has to leave its node; then
    the highest index."""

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
        scaled = replace(scaled, stopping=overall(scaled))  # those that ended before were kept for the sake of this one
    return _scaled(state, job, scaled, indexes)


def _retired(replica: Replica, why: Reason) -> Replica:
    outcome = replica.outcome or Outcome(result="cancelled", reason=why)
    others = replica.others if replica.assignment is None else (*replica.others, replica.assignment)
    retired = replace(
        replica, assignment=None, others=others, outcome=outcome, lost=(), losses=0, lost_at_utc=0.0, retired=True
    )
    return with_others_stopped(retired, why)


# --- more -----------------------------------------------------------------------------------------------------------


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
        f"{job.name} has {counted(job.spec.replicas, 'replica')} from here on, had {before.spec.replicas}; "
        f"{what}: {listed}",
        job=job.id,
        data=(("replicas", str(job.spec.replicas)), ("was", str(before.spec.replicas))),
    )
    finished = finish(state, job, (event,))
    return replace(finished, result=Accepted(job=job.id, name=job.name, replicas=indexes))


# --- another one in its place ---------------------------------------------------------------------------------------


def _placed_anew(state: ClusterState, job: Job, replica: Replica) -> Applied:
    assert replica.assignment is not None
    node = node_name(state, replica.assignment.node)
    why = Reason(code="moved", text=f"replica {replica.index} of {job.name} was stopped by a user, and starts anew")
    outdated = replica.assignment.revision != job.revision
    if outdated and any(other.revision == job.revision and other.withdrawn is None for other in replica.others):
        anew = stopped_there(replica, replica.assignment, why)  # the one that is to take over loads already
    else:
        others = (*replica.others, stopped(replica.assignment, why))
        anew = with_others_stopped(replace(replica, assignment=None, others=others), why)
    event = event_of(
        state,
        "replica.stop_requested",
        f"replica {replica.index} of {job.name} is stopped on {node}, and another one takes its place",
        job=job.id,
        replica=replica.index,
        node=node,
        data=(("attempt", str(replica.assignment.attempt)),),
    )
    finished = finish(state, with_replica(job, anew), (event,))
    return replace(finished, result=Accepted(job=job.id, name=job.name, replicas=(replica.index,)))
