"""Apply what a plan decides for the jobs that do not fit: stops, moves, claims and reservations."""

from collections.abc import Collection

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Accepted, Applied, Rejected, event_of, rejected
from gpulayer.core.cluster.checkpoints.save_limits import cut_for_claims
from gpulayer.core.cluster.commands import Clear, Defragment, MakeRoom, Reserve
from gpulayer.core.cluster.instances import node_name, with_job
from gpulayer.core.cluster.scheduling.claims import with_claims
from gpulayer.core.cluster.scheduling.moves import moved_for
from gpulayer.core.cluster.scheduling.preemption import has_quota_after, stopped_for
from gpulayer.model import history
from gpulayer.model.ids import AttemptId, JobId
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.event import Event
from gpulayer.model.state.stored_job import Claim, Reservation
from gpulayer.model.units import MILLI, format_duration

# How many of the jobs in the way an event names.
_NAMED_MAX = 5


def clear(state: ClusterState, command: Clear) -> Applied:
    job = state.jobs.get(command.job)
    if job is None or not job.queueing.waiting_replicas() or job.claims != command.known:
        return rejected(state, "refused", f"job {command.job} no longer needs room")
    is_open = all(each.node in state.nodes and not state.nodes[each.node].closed for each in command.claims)
    stopped = stopped_for(state, job, command)
    if isinstance(stopped.result, Rejected):
        return stopped
    # A replica that is being updated frees more than the instance that is named. Older entries counted only that one.
    if history.counts_all_freed_instances(state):
        has_quota = has_quota_after(stopped.state, job, ())
    else:
        has_quota = has_quota_after(state, job, command.victims)
    if not is_open or (command.claims and not has_quota):
        return rejected(state, "refused", f"{job.name} could not use the room")
    moved = moved_for(stopped.state, job, command.moves)
    if isinstance(moved.result, Rejected):
        return replace(moved, state=state)
    after = moved.state
    if any(_is_taken(after, each, command.victims) for each in command.claims):
        return rejected(state, "refused", f"the room for {job.name} has meanwhile been given to another job")
    after = with_job(after, with_claims(after, after.jobs[job.id], command.claims))
    after = cut_for_claims(after, job.id)
    return Applied(state=after, result=Accepted(job=job.id, name=job.name), events=(*stopped.events, *moved.events))


def make_room(state: ClusterState, command: MakeRoom) -> Applied:
    same = Clear(
        job=command.job,
        cause=command.cause,
        victims=command.victims,
        claims=(command.claim, *command.more),
        known=command.known,
        waited_seconds=command.waited_seconds,
    )
    return _outside_a_plan(clear(state, same))


def defragment(state: ClusterState, command: Defragment) -> Applied:
    job = state.jobs.get(command.job)
    if job is None or not job.queueing.waiting_replicas() or job.claims:
        return rejected(state, "refused", f"job {command.job} no longer needs room")
    moved = moved_for(state, job, command.moves)
    if isinstance(moved.result, Rejected):
        return moved
    after = with_job(moved.state, with_claims(moved.state, moved.state.jobs[job.id], (command.claim,)))
    return _outside_a_plan(replace(moved, state=after, result=Accepted(job=job.id, name=job.name)))


def _outside_a_plan(applied: Applied) -> Applied:
    """Void the plans that were made before the room was claimed."""
    if isinstance(applied.result, Rejected):
        return applied
    return replace(applied, state=replace(applied.state, claimed_at=applied.state.index))


def _is_taken(state: ClusterState, claim: Claim, victims: Collection[AttemptId]) -> bool:
    """Return whether instances that stay hold the claimed GPUs, as after a plan that was committed just before."""
    staying = (
        instance
        for instance in state.assignments(claim.node)
        if not (instance.withdrawn or instance.makes_room_for or instance.id in victims)
        and state.jobs[instance.replica.job].replica(instance.replica.index).outcome is None
    )
    held = [share for instance in staying for share in instance.devices]
    return any(
        claimed.milli + sum(each.milli for each in held if each.uuid == claimed.uuid) > MILLI
        for claimed in claim.devices
    )


def reserve(state: ClusterState, command: Reserve) -> tuple[ClusterState, list[Event]]:
    """A reservation holds no resources by itself, so the next plan can correct one that is already outdated."""
    job = state.jobs.get(command.job)
    reservation = command.reservation
    if job is None or (reservation is not None and not job.queueing.unplaced):
        return state, []
    was_announced = job.reservation is not None and job.reservation.is_announced
    state = cut_for_claims(with_job(state, replace(job, reservation=reservation)), job.id)
    if reservation is None or not reservation.is_announced or was_announced:
        return state, []
    others = [state.jobs[id] for id in command.in_the_way if id in state.jobs]
    return state, _announcement(state, job, reservation, others)


def displace(state: ClusterState, job: Job, ids: tuple[JobId, ...]) -> tuple[ClusterState, list[Event]]:
    """Tell the owners that a job has taken the last room of these models."""
    models = [state.jobs[id] for id in ids if id in state.jobs]
    for model in models:
        state = with_job(state, replace(model, displaced_at_utc=state.time_utc))
    text = (
        f"{job.name} has taken the last room for {_listed([each.name for each in models])}, so requests fail until "
        "work ends; a job with --preemptible and no higher priority gives way to them"
    )
    told = (job, *models) if models else ()
    return state, [event_of(state, "job.model_displaced", text, job=each.id) for each in told]


def _announcement(state: ClusterState, job: Job, reservation: Reservation, others: list[Job]) -> list[Event]:
    nodes = sorted({node_name(state, room.node) for room in reservation.rooms})
    waited = format_duration(max(0.0, round(state.time_utc - reservation.since_utc, -1)))
    kept = f"{job.name} has had room on {_listed(nodes)} reserved for {waited}, and part of it is idle"
    waits = f"; it waits for {_listed([each.name for each in others])}" if others else ""
    data = (("for", job.id),)
    return [
        event_of(state, "job.waiting_long", kept + waits, job=job.id),
        *(
            event_of(state, "job.in_the_way", f"{each.name} is in the way: {kept}", job=each.id, data=data)
            for each in others
        ),
    ]


def _listed(names: list[str]) -> str:
    more = f" and {len(names) - _NAMED_MAX} more" if len(names) > _NAMED_MAX else ""
    return ", ".join(names[:_NAMED_MAX]) + more
