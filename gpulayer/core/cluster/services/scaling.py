"""Scale a service, or stop one of its replicas, without disturbing the others.

A replica removed by a scale-down is `retired`: it keeps its index and attempt count, and its instances hold their
resources until released. A scale-up reuses the lowest free index.

A service without replicas stays live. It is either parked by a user or idle (autoscaling.py), and its rollout
ends or pauses (updates.py).

*Parked* means that the service stays at zero until a user scales it up, whereas a request wakes an *idle* one.
`job.wanted` has the replicas that are not retired, and `job.size` counts them. For a service with `--nodes`, both count
*groups* of ranks, each represented by its first rank, the *head*.

For example, web is scaled from 3 to 2 while web.1 is not ready. web.1 is retired, and the next scale-up uses index 1
again. `stop_replica` also cancels one task of an array, because both use StopReplica.
"""

from collections.abc import Collection

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Accepted, Applied, Rejected, event_of, rejected
from gpulayer.core.cluster.commands import ParkJob, ScaleJob, StopReplica
from gpulayer.core.cluster.instances import (
    describe_outcome,
    node_name,
    stopped,
    stopped_there,
    with_job,
    with_others_stopped,
    with_replica,
)
from gpulayer.core.cluster.jobs.termination import finish, overall
from gpulayer.core.cluster.scheduling.claims import inheriting
from gpulayer.model.ids import JobId
from gpulayer.model.jobs.limits import REPLICAS_MAX, TOGETHER_MAX
from gpulayer.model.jobs.replicas.replica import Outcome
from gpulayer.model.reasons.commands import CANCELLED
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.services import MOVED, scaled_down
from gpulayer.model.scheduling.autoscaling import replica_range
from gpulayer.model.scheduling.pool import keeps_proven_revision
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.replicas import Replica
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
    most = TOGETHER_MAX if job.starts_together else REPLICAS_MAX // job.spec.ranks
    if command.replicas > most:
        together = " that start together (on-worker-loss service)" if job.starts_together else ""
        return rejected(
            state, "refused", f"cannot scale {job.name} to {command.replicas} replicas{together}: the limit is {most}"
        )
    if (outside := _outside_range(job, command.replicas)) is not None:
        return Applied(state=state, result=outside)
    if job.rollout is not None and job.rollout.canary and command.replicas != job.size:
        return _refuse_beside_canary(state, job)
    return resized(state, job, command.replicas, not_ready=command.not_ready, keeps_ranks=command.keeps_ranks)


def _refuse_beside_canary(state: ClusterState, job: Job) -> Applied:
    hint = f"first run gpulayer job promote {job.name}, or gpulayer job rollback {job.name}"
    return rejected(state, "refused", f"{job.name} keeps its number of replicas while it has a canary", hint)


def park_job(state: ClusterState, command: ParkJob) -> Applied:
    job = changeable(state, command.job)
    if isinstance(job, Rejected):
        return Applied(state=state, result=job)
    if job.is_parked:
        return Applied(state=state, result=Accepted(job=job.id, name=job.name))
    emptied = resized(state, job, 0)
    parked = replace(emptied.state.jobs[job.id], is_parked=True, is_idle=False)
    event = event_of(state, "job.parked", f"{job.name} is parked", job=job.id)
    return replace(emptied, state=with_job(emptied.state, parked), events=(*emptied.events, event))


def park_with_reason(state: ClusterState, job: Job, why: Reason) -> Applied:
    """Park a stateful service that no user has asked to stop. Its status shows `why`."""
    emptied = without_replicas(state, job, [replica.index for replica in job.wanted], why)
    job = emptied.state.jobs[job.id]
    # Every replica records the cause, also one that was scaled away before. Resuming clears at least one record.
    replicas = tuple(replace(each, outcome=Outcome(result="cancelled", reason=why)) for each in job.replicas)
    parked = replace(job, replicas=replicas, is_parked=True, is_idle=False)
    event = event_of(state, "job.parked", f"{job.name} is parked with its files, because {why.text}", job=job.id)
    return replace(emptied, state=with_job(emptied.state, parked), events=(*emptied.events, event))


def resized(
    state: ClusterState, job: Job, replicas: int, *, not_ready: Collection[int] = (), keeps_ranks: bool = False
) -> Applied:
    """Set the replica count, which the caller has validated. At 0 the job becomes idle."""
    surplus = job.size - replicas
    if surplus > 0:
        highest_first = [replica.index for replica in reversed(job.wanted)]
        going = highest_first if keeps_ranks else _first_to_go(job, frozenset(not_ready))
        return without_replicas(state, job, going[:surplus])
    if surplus < 0:
        return _with_more(state, job, -surplus)
    return Applied(state=state, result=Accepted(job=job.id, name=job.name))


def _outside_range(job: Job, replicas: int) -> Rejected | None:
    """Reject a count that the autoscaler would undo at once."""
    least, most = replica_range(job.spec)
    if not job.spec.is_autoscaled or least <= replicas <= most:
        return None
    option = "--min-replicas" if replicas < least else "--max-replicas"
    return Rejected(
        code="refused",
        message=f"cannot scale {job.name} to {counted(replicas, 'replica')}: it is autoscaled from {least} to {most}",
        hint=f"change the range with gpulayer job update {job.name} {option} {replicas}",
    )


def stop_replica(state: ClusterState, command: StopReplica) -> Applied:
    if (array := state.jobs.get(command.job)) is not None and array.tasks is not None:
        return cancel_task(state, array, command.replica, CANCELLED.reason("cancelled by a user"))
    job = changeable(state, command.job)
    if isinstance(job, Rejected):
        return Applied(state=state, result=job)
    replica = next((each for each in job.wanted if each.index == job.head_of(command.replica)), None)
    if replica is None:
        return rejected(state, "not_found", f"job {job.name} has no replica {command.replica}")
    if command.shrinks and job.rollout is not None and job.rollout.canary_replicas:
        return _refuse_beside_canary(state, job)
    if command.shrinks and job.spec.replicas == 1:
        return rejected(
            state,
            "refused",
            f"cannot remove {job.name}.{replica.index}: a service needs at least one replica",
            f"park the service with gpulayer job scale {job.name} 0, or end it with gpulayer job cancel {job.name}",
        )
    if command.shrinks and (outside := _outside_range(job, job.size - 1)) is not None:
        return Applied(state=state, result=outside)
    if command.shrinks:
        return without_replicas(state, job, [replica.index])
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
    return _placed_again(state, job, replica)


def cancel_task(state: ClusterState, job: Job, index: int, why: Reason) -> Applied:
    replica = job.find_replica(index)
    if replica is None:
        return rejected(state, "not_found", f"job {job.name} has no task {index}")
    if replica.outcome is not None or job.stopping is not None:
        how = f"has ended ({describe_outcome(replica.outcome)})" if replica.outcome else "is stopped with its job"
        return rejected(state, "refused", f"{job.name}.{index} {how}", "")
    # The outcome is set now, so that neither a retry nor a node's refusal can start the task again.
    own = None if replica.assignment is None else stopped(replica.assignment, why)
    ended = replace(with_others_stopped(replica, why), assignment=own, outcome=Outcome(result="cancelled", reason=why))
    event = event_of(state, "replica.stop_requested", f"{job.name}.{index} {why.text}", job=job.id, replica=index)
    return finish(state, with_replica(job, ended), (event,))


def changeable(state: ClusterState, id: JobId) -> Job | Rejected:
    """Return the job if it is a service that is neither stopping nor ended, or else the rejection."""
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


def without_replicas(state: ClusterState, job: Job, indexes: Collection[int], why: Reason | None = None) -> Applied:
    """Retire these replicas and lower the count. If none is left, the service becomes idle."""
    most = job.size - len(indexes)
    why = why or scaled_down(job.name, most)
    going = frozenset(indexes)
    replicas = [_retired(each, why) if job.head_of(each.index) in going else each for each in job.replicas]
    if not most:
        # Dropping a canary's rollout would promote it.
        goes_on = keeps_proven_revision(state, job) or job.revisions.canary
        if job.rollout is not None and job.rollout.other_revisions and goes_on:
            job = replace(job, paused_rollout=replace(job.rollout, moving=(), failed_pulls=()))
        idle = replace(job, replicas=tuple(replicas), is_idle=True, rollout=None, probation=None)
        return _scaled(state, job, idle, indexes)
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
    ranks = job.spec.ranks
    replicas = list(job.replicas)
    free = [replica.index for replica in replicas if replica.retired]
    indexes = [*free, *range(len(replicas), len(replicas) + number * ranks)][: number * ranks]
    for index in indexes:
        if index < len(replicas):
            replicas[index] = _with_last_directory(replace(replicas[index], retired=False, outcome=None))
        else:
            replicas.append(Replica(index=index))
    spec = replace(job.spec, replicas=job.size + number)
    scaled = replace(job, spec=spec, replicas=tuple(replicas), is_parked=False, is_idle=False)
    if job.paused_rollout is not None:
        scaled = replace(scaled, rollout=replace(job.paused_rollout, since_utc=state.time_utc), paused_rollout=None)
    return _scaled(state, job, scaled, indexes[::ranks])


def _with_last_directory(replica: Replica) -> Replica:
    """Give a replica that was scaled away the directory that it left then, if that is still kept."""
    last = max(replica.left, key=lambda each: each.at_utc, default=None)
    if replica.directory is not None or last is None or not last.is_needed or last.node != replica.last_node:
        return replica
    return replace(replica, directory=last.directory, left=tuple(each for each in replica.left if each is not last))


def _scaled(state: ClusterState, before: Job, job: Job, changed: Collection[int]) -> Applied:
    if job.autoscaling is not None:  # the scale-down delay was for the previous count
        spare = max(0, job.autoscaling.spare - before.size + job.size) if job.size < before.size else 0
        job = replace(job, autoscaling=replace(job.autoscaling, surplus=None, spare=spare))
    indexes = tuple(sorted(changed))
    listed = ", ".join(f"{job.name}.{index}" for index in indexes[:5])
    listed += f" and {len(indexes) - 5} more" if len(indexes) > 5 else ""
    what = "added" if job.size > before.size else "removed"
    event = event_of(
        state,
        "job.scaled",
        f"{job.name} scaled from {before.size} to {counted(job.size, 'replica')} ({what} {listed})",
        job=job.id,
        data=(("replicas", str(job.size)), ("was", str(before.size))),
    )
    finished = finish(state, job, (event,))
    return replace(finished, result=Accepted(job=job.id, name=job.name, replicas=indexes))


def _placed_again(state: ClusterState, job: Job, replica: Replica) -> Applied:
    """Stop a replica's instance at a user's request. A new instance replaces it."""
    assert replica.assignment is not None
    node = node_name(state, replica.assignment.node)
    why = MOVED.reason(f"{job.name}.{replica.index} was stopped by a user, and is being replaced")
    outdated = replica.assignment.revision != job.revision
    if outdated and any(other.revision == job.revision and other.withdrawn is None for other in replica.others):
        replaced = stopped_there(replica, replica.assignment, why)  # its replacement is already starting
    else:
        others = (*replica.others, stopped(replica.assignment, why))
        replaced = with_others_stopped(replace(replica, assignment=None, others=others), why)
    event = event_of(
        state,
        "replica.stop_requested",
        f"{job.name}.{replica.index}: stopping on {node}; a new instance replaces it",
        job=job.id,
        replica=replica.index,
        node=node,
        data=(("attempt", str(replica.assignment.attempt)),),
    )
    finished = finish(state, inheriting(state, with_replica(job, replaced)), (event,))
    return replace(finished, result=Accepted(job=job.id, name=job.name, replicas=(replica.index,)))
