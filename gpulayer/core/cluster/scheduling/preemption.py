"""Stop instances so that a waiting job fits. core/placement/room/making_room.py chooses the victims.

A preempted replica returns to the queue, and uses up no retry. A replica that yields is removed, as by a scale-down,
and finishes its requests first.

A committed plan stops instances in two ways. `preempt` applies its plain preemptions one by one, and skips a victim
that may no longer be stopped. `stopped_for` applies a `Clear`, whose victims are stopped all or none.

A preemptible job's instance may be *preempted* if it has a lower priority, or has *borrowed* room that is reserved for
the waiting job, or is a guest of that job's team (`may_stop` has the full rule). Only a replica above an autoscaled
service's minimum *yields*. It is *spare* if it is only kept warm. For example, llm has two replicas and a minimum of
one. When llm.1 yields to train, llm is scaled to one replica, and train *claims* the GPU, so that no other job gets it.
"""

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Accepted, Applied, event_of, rejected
from gpulayer.core.cluster.checkpoints.save_limits import cut_for_claims, cut_for_preemption
from gpulayer.core.cluster.commands import Claimed, Clear, Preemption
from gpulayer.core.cluster.instances import node_name, running, stopped_there, with_instance, with_job, with_replica
from gpulayer.core.cluster.jobs.gangs import regrouped
from gpulayer.core.cluster.scheduling.claims import with_claims
from gpulayer.core.cluster.services.scaling import without_replicas
from gpulayer.model import history
from gpulayer.model.ids import AttemptId, JobId, ReplicaId
from gpulayer.model.jobs.replicas.replica import Assignment
from gpulayer.model.reasons.queue import PREEMPTED
from gpulayer.model.reasons.services import YIELDED
from gpulayer.model.scheduling.autoscaling import Autoscaling, Decision
from gpulayer.model.scheduling.guests import may_stop, reclaims
from gpulayer.model.scheduling.pool import is_settled, may_yield, preempted_together, start_seconds
from gpulayer.model.scheduling.quota import held_by_owner, is_exempt, limits_of, milli_of, stopping_by_owner
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.event import Event
from gpulayer.model.units import format_duration

# How many of its latest victims a job remembers, for `job explain`.
VICTIMS_KEPT = 8
_HOLD_MARGIN_SECONDS = 10.0


def preempt(
    state: ClusterState, preemptions: Iterable[Preemption], claims: Sequence[Claimed]
) -> tuple[ClusterState, list[Event]]:
    """Stop a plan's victims that may still be stopped, for the jobs that still wait."""
    events = list[Event]()
    victims = set[JobId]()
    served = set[JobId]()
    before = state
    for each in preemptions:
        found = running(state, _unit(state, each.victim))
        other = state.jobs.get(each.job)
        if found is None or other is None or not other.queueing.waiting_replicas():
            continue
        job, replica, instance = found
        if job.scaling.spare and is_settled(replica) and job.id != other.id:
            state, more = _yielded(state, instance, other.id, "warm", "because it was only kept warm")
        elif _is_preemptible(before, instance, by=other):
            text = _why_reclaimed(before, other, instance) or _why_preempted(other, job)
            state, more = preempted(state, instance, other.id, text)
        else:
            continue
        events += more
        victims.add(job.id)
        served.add(other.id)
    for id in sorted(served) if claims else ():
        state = with_job(state, with_claims(state, state.jobs[id], (each.claim for each in claims if each.job == id)))
        state = cut_for_claims(state, id)
    return with_gangs_stopped(state, victims), events


def stopped_for(state: ClusterState, job: Job, clear: Clear) -> Applied:
    """Make every victim yield, or preempt it. The result is a rejection if one of them no longer gives way."""
    why = {
        "requests": "which has requests waiting",
        "max_wait": f"whose requests have waited {format_duration(max(0.0, round(clear.waited_seconds, 1)))}",
        "first_start": "for its first start",
        "priority": "which has a higher priority" + ("" if _has_reservations(state) else " and has waited long"),
        "waited": f"which has waited {format_duration(max(0.0, round(clear.waited_seconds)))}",
        "replacement": "which needs a new instance to keep serving",
        "lender": "whose reserved room it had borrowed",
    }[clear.cause]
    has_requests = clear.cause in ("requests", "max_wait", "first_start") or not _has_reservations(state)
    after = state
    events = list[Event]()
    for attempt in dict.fromkeys(_unit(state, each) for each in clear.victims):
        if (found := running(after, attempt)) is None or found[0].id == job.id:
            return rejected(state, "refused", f"instance {attempt} is not running")
        victim, replica, instance = found
        is_outranked = victim.scaling.spare or victim.spec.priority <= job.spec.priority
        if text := _why_reclaimed(state, job, instance):
            after, more = preempted(after, instance, job.id, text)
        elif is_outranked and may_yield(victim, replica, during_updates=_has_reservations(state)):
            after = _extend_drain(after, instance, job, clear)
            after, more = _yielded(after, instance, job.id, clear.cause, why)
        elif _is_preemptible(state, instance, by=job, has_requests=has_requests):
            text = f"preempted by {job.name}, {why}" if has_requests else _why_preempted(job, victim)
            after, more = preempted(after, instance, job.id, text)
        else:
            return rejected(state, "refused", f"{victim.name} no longer gives way to {job.name}")
        events += more
    after = with_gangs_stopped(after, {attempt.replica.job for attempt in clear.victims})
    return Applied(state=after, result=Accepted(), events=tuple(events))


def _extend_drain(state: ClusterState, instance: Assignment, waiting: Job, clear: Clear) -> ClusterState:
    """Let an instance that yields to held requests finish its own for as long as those can still be answered."""
    victim = state.jobs[instance.replica.job]
    if not history.extends_drains_of_yields(state) or clear.cause not in ("requests", "max_wait"):
        return state
    if waiting.spec.priority > victim.spec.priority or instance.borrowed_from is not None:
        return state
    # The next start may be slower than the measured one.
    handover_seconds = victim.spec.stop_seconds + 2 * start_seconds(waiting) + _HOLD_MARGIN_SECONDS
    seconds = waiting.spec.hold_timeout_seconds - clear.waited_seconds - handover_seconds
    if seconds <= victim.revisions.drain_seconds_of(instance.revision):
        return state
    for rank in victim.peers(instance):
        replica = with_instance(victim.replica(rank.replica.index), replace(rank, yield_drain_seconds=seconds))
        victim = with_replica(victim, replica)
    return with_job(state, victim)


def _is_preemptible(before: ClusterState, instance: Assignment, *, by: Job, has_requests: bool = False) -> bool:
    """A gang stops whole, so it is enough that one rank has borrowed. `before` has none of its ranks stopped yet."""
    victim = before.jobs[instance.replica.job]
    together = preempted_together(victim, instance) if _has_reservations(before) else (instance,)
    return any(may_stop(before, by, victim, each, has_requests=has_requests) for each in together)


def _has_reservations(state: ClusterState) -> bool:
    """Return whether the cluster has reservations. Older entries must replay as they did."""
    return history.has_reservations(state)


def _unit(state: ClusterState, victim: AttemptId) -> AttemptId:
    """Return the instance to stop for a victim. A group is stopped through its head."""
    job = state.jobs.get(victim.replica.job)
    return victim if job is None else AttemptId(ReplicaId(job.id, job.head_of(victim.replica.index)), victim.attempt)


def has_quota_after(state: ClusterState, job: Job, victims: Iterable[AttemptId]) -> bool:
    """Return whether the job is within its quota once the victims, and the instances that are stopping, are gone."""
    quota = limits_of(state, job.owner).get("gpus_milli")
    milli = job.spec.requirements.gpus_milli
    waiting = job.queueing.waiting_replicas()
    if quota is None or not milli or any(is_exempt(state, job, job.replica(index)) for index in waiting):
        return True
    found = filter(None, (running(state, each) for each in victims))
    freed = stopping_by_owner(state, job.owner) + sum(
        milli_of(instance) for of, _, instance in found if of.owner == job.owner
    )
    return held_by_owner(state)[job.owner] - freed + milli * max(1, min(len(waiting), job.at_once)) <= quota


def preempted(state: ClusterState, instance: Assignment, by: JobId, text: str) -> tuple[ClusterState, list[Event]]:
    """Requeue an instance's replica. The caller then applies `with_gangs_stopped`."""
    job = state.jobs[instance.replica.job]
    other = state.jobs[by]
    index = instance.replica.index
    job = cut_for_preemption(job, instance, other, state.time_utc)
    instance = job.replica(index).instance(instance.attempt) or instance
    replica = stopped_there(job.replica(index), instance, PREEMPTED.reason(text))
    replica = replace(replica, preemptions=replica.preemptions + 1, preempted_by=other.name)
    name = f"{job.name}.{index}"
    node = node_name(state, instance.node)
    job = with_replica(job, replica)
    if _has_reservations(state):
        job = replace(job, turn_at_utc=state.time_utc)
    state = with_job(state, regrouped(job) if job.spec.has_groups else job)
    state = with_job(state, replace(other, preempted=(*other.preempted, name)[-VICTIMS_KEPT:]))
    data = (("attempt", str(instance.attempt)), ("by", other.id))
    return state, [
        event_of(state, "replica.preempted", f"{name} {text}", job=job.id, replica=index, node=node, data=data),
        event_of(state, "job.preempting", f"{other.name} preempts {name} on {node}", job=other.id, node=node),
    ]


def with_gangs_stopped(state: ClusterState, victims: Iterable[JobId]) -> ClusterState:
    return replace(state, jobs=state.job_table.with_jobs(regrouped(state.jobs[id]) for id in sorted(victims)))


def displacing(job: Job, name: str) -> Job:
    return replace(job, displaced=(*(each for each in job.displaced if each != name), name)[-VICTIMS_KEPT:])


def _why_reclaimed(before: ClusterState, by: Job, instance: Assignment) -> str:
    """Say for whom a guest is stopped, or return an empty string if the instance is no guest of `by`'s teams."""
    victim = before.jobs[instance.replica.job]
    for rank in preempted_together(victim, instance):
        if reclaims(before, by, victim, rank):
            host = node_name(before, rank.node)
            return f"preempted by {by.name} of {by.owner}, whose team {rank.guest_of} owns {host}"
    return ""


def _why_preempted(by: Job, victim: Job) -> str:
    if victim.spec.priority >= by.spec.priority:
        return f"preempted by {by.name}, whose reserved room it had borrowed"
    return f"preempted by {by.name} (priority {by.spec.priority}; this job has {victim.spec.priority})"


def _yielded(
    state: ClusterState, instance: Assignment, to: JobId, cause: str, why: str
) -> tuple[ClusterState, list[Event]]:
    job = state.jobs[instance.replica.job]
    other = state.jobs[to]
    index = instance.replica.index
    name = f"{job.name}.{index}"
    node = node_name(state, instance.node)
    text = f"yielded to {other.name}, {why}"
    decision = Decision(was=job.size, replicas=job.size - 1, cause="yielded", detail=text)
    record = replace(job.autoscaling or Autoscaling(), decision=decision, decided_at_utc=state.time_utc)
    state = with_job(state, displacing(other, name))
    state = without_replicas(state, replace(job, autoscaling=record), [index], YIELDED.reason(text)).state
    data = (("attempt", str(instance.attempt)), ("to", other.id), ("cause", cause))
    taking = f"{other.name} takes the room of {name} on {node}"
    return state, [
        event_of(state, "replica.yielded", f"{name} {text}", job=job.id, replica=index, node=node, data=data),
        event_of(state, "job.making_room", taking, job=other.id, node=node),
    ]
