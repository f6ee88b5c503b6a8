"""A service that is changed while it runs: its revisions, whose turn it is, and back to what was there before.

A new revision changes nothing by itself: what runs of an older one goes on. Whose turn it is to be replaced is the
leader's to say (core/leader/rollout.py). Then its copy is one that has to leave its place, as on a drained node
(eviction.py), and when the new one is ready it is the replica (KeepCopy). What would run the same as before is adopted
as it is: so whoever goes back to an earlier revision interrupts nothing that is left of it.
"""

from __future__ import annotations

from collections.abc import Collection

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Accepted, Applied, Rejected, event_of, rejected
from gpulayer.core.cluster.commands import EndRollout, ReplaceReplicas, ReplicaEnded, ScaleJob, UpdateJob
from gpulayer.core.cluster.eviction import judged
from gpulayer.core.cluster.scaling import changeable, scale_job
from gpulayer.core.cluster.termination import (
    begun_anew,
    finish,
    in_words,
    node_name,
    stopped,
    stopped_there,
    with_replica,
    without_copy,
)
from gpulayer.model.cluster import ClusterState, Job, PastRevision, Replica, Rollout
from gpulayer.model.event import Event
from gpulayer.model.features import level_of
from gpulayer.model.job import OPTIONS, JobSpec
from gpulayer.model.replica import Assignment, Reason

# Beside those of which something runs still.
REVISIONS_KEPT = 10
_CHANGED_IN_PLACE = tuple(name for name, each in OPTIONS.items() if each.in_place)


def update_job(state: ClusterState, command: UpdateJob) -> Applied:
    job = changeable(state, command.job)
    if isinstance(job, Rejected):
        return Applied(state=state, result=job)
    spec = command.spec if command.scales else replace(command.spec, replicas=job.spec.replicas)
    if command.revision != job.revision:
        return rejected(
            state,
            "refused",
            f"{job.name} is at revision {job.revision} by now, and not at {command.revision}",
            f"somebody else has updated it: see gpulayer job history {job.name}, and do it again",
        )
    fixed = {"kind": job.spec.kind, "name": job.name, "on_worker_loss": job.spec.on_worker_loss}
    for what, value in fixed.items():
        if getattr(spec, what) != value:
            return rejected(
                state,
                "refused",
                f"{what}: {job.name} has {value}, and an update does not change that to {getattr(spec, what)}",
                "submit another job with it",
            )
    events: tuple[Event, ...] = ()
    if spec.replicas != job.spec.replicas:
        scaled = scale_job(state, ScaleJob(job=job.id, replicas=spec.replicas, keeps_ranks=job.starts_together))
        if isinstance(scaled.result, Rejected):
            return replace(scaled, state=state)
        state, events, job = scaled.state, scaled.events, scaled.state.jobs[job.id]
    # Who takes back a --renew that is under way goes back to the same specification, and stops the rest of it.
    takes_back = job.rollout is not None and command.back_to != 0 and job.rollout.back_to == command.back_to
    if spec == job.spec and not command.renews and not takes_back:
        return Applied(state=state, result=Accepted(job=job.id, name=job.name), events=events)
    # What is on its way may never have worked: then there is something better to go back to.
    back_to = job.rollout.back_to if job.rollout is not None and job.rollout.back_to is not None else job.revision
    rollout = Rollout(
        since_utc=state.time_utc,
        max_unavailable=command.max_unavailable,
        min_healthy_seconds=command.min_healthy_seconds,
        back_to=back_to,
    )
    what = f" (as revision {command.back_to} was)" if command.back_to else ""
    event = event_of(
        state,
        "job.updated",
        f"{job.name} has revision {job.revision + 1} from here on{what}",
        job=job.id,
        data=(("revision", str(job.revision + 1)), ("was", str(job.revision))),
    )
    revised = _revised(state, job, spec, rollout, None, adopts=not command.renews)
    return finish(state, revised, (*events, event))


def replace_replicas(state: ClusterState, command: ReplaceReplicas) -> Applied:
    job = changeable(state, command.job)
    if isinstance(job, Rejected):
        return Applied(state=state, result=job)
    if job.rollout is None or job.revision != command.revision:
        return rejected(state, "refused", f"{job.name} is not on its way to revision {command.revision}")
    moving = tuple(sorted({*job.rollout.moving, *command.replicas}))
    job = judged(replace(job, rollout=replace(job.rollout, moving=moving)), state.nodes)
    events: tuple[Event, ...] = ()
    for index in command.replicas:
        replica = job.replicas[index] if 0 <= index < len(job.replicas) else None
        own = replica.assignment if replica is not None else None
        if replica is None or own is None or own.revision == job.revision or replica.outcome is not None:
            continue
        how = "a new one takes over when it is ready"
        if command.stops_first:
            why = Reason(code="moved", text=f"it makes room for revision {job.revision} of {job.name}")
            job = with_replica(job, stopped_there(replica, own, why))
            how = "it is stopped first, and the new one gets its place"
        events += (
            event_of(
                state,
                "replica.replaced",
                f"replica {index} of {job.name} is replaced by revision {job.revision}: {how}",
                job=job.id,
                replica=index,
                node=node_name(state, own.node),
                data=(("attempt", str(own.attempt)),),
            ),
        )
    return finish(state, job, events)


def end_rollout(state: ClusterState, command: EndRollout) -> Applied:
    job = changeable(state, command.job)
    if isinstance(job, Rejected):
        return Applied(state=state, result=job)
    if job.rollout is None or job.revision != command.revision:
        return rejected(state, "refused", f"{job.name} is not on its way to revision {command.revision}")
    if command.failed is not None:
        if job.rollout.back_to is None:
            return rejected(state, "refused", f"{job.name} was gone back to revision {command.revision}")
        return finish(state, *_gone_back(state, job, command.failed))
    event = event_of(
        state,
        "job.update_ended",
        f"every replica of {job.name} is of revision {job.revision}",
        job=job.id,
        data=(("revision", str(job.revision)),),
    )
    return finish(state, judged(replace(job, rollout=None), state.nodes), (event,))


def failure_of_update(job: Job, copy: Assignment) -> bool:
    """Whether the end of this copy is no end of its replica, but a reason to go back to the revision before. Also with
    exit code 0: what served until then would end with it."""
    return (
        job.rollout is not None
        and job.rollout.back_to is not None
        and job.stopping is None
        and copy.withdrawn is None
        and copy.revision == job.revision
        and not copy.was_adopted
    )


def ended_while_updated(
    state: ClusterState, job: Job, replica: Replica, copy: Assignment, command: ReplicaEnded
) -> Applied:
    """The service goes back, and the replica waits for a place again, or has one still."""
    freed = without_copy(replica, copy.attempt)
    if not command.released:
        freed = replace(freed, others=(*freed.others, stopped(copy, command.outcome.reason)))
    why = Reason(
        code=command.outcome.reason.code,
        text=f"replica {replica.index} ended on {node_name(state, copy.node)}: {in_words(command.outcome)}",
    )
    return finish(state, *_gone_back(state, with_replica(job, freed), why))


# --- revisions ------------------------------------------------------------------------------------------------------


def runs_alike(one: JobSpec, other: JobSpec) -> bool:
    """Whether a process of the one is as good as a new one of the other."""
    return one == replace(other, **{name: getattr(one, name) for name in _CHANGED_IN_PLACE})


def _gone_back(state: ClusterState, job: Job, failed: Reason) -> tuple[Job, tuple[Event, ...]]:
    assert job.rollout is not None
    assert job.rollout.back_to is not None
    number, back_to = job.revision, job.rollout.back_to
    spec = replace(job.spec_of(back_to), replicas=job.spec.replicas)
    rollout = replace(job.rollout, since_utc=state.time_utc, back_to=None, moving=())
    event = event_of(
        state,
        "job.rolled_back",
        f"{job.name} goes back to what it was in revision {back_to}, for revision {number} has failed: "
        f"{failed.text or failed.code}",
        job=job.id,
        data=(("revision", str(number + 1)), ("failed", str(number)), ("reason", failed.code)),
    )
    return _revised(state, job, spec, rollout, failed), (event,)


def _revised(
    state: ClusterState, job: Job, spec: JobSpec, rollout: Rollout, failed: Reason | None, *, adopts: bool = True
) -> Job:
    """With another specification. `failed`: what was wrong with the one that it has. `adopts`: what runs the same goes
    on."""
    since_utc = job.submitted_at_utc if job.revised_at_utc is None else job.revised_at_utc
    before = PastRevision(
        number=job.revision, spec=job.spec, since_utc=since_utc, failed=failed, was_complete=job.rollout is None
    )
    revised = replace(
        job, revision=job.revision + 1, spec=spec, revised_at_utc=state.time_utc, past=(*job.past, before)
    )
    # A rejected check says nothing against the processes that it was tried on.
    sound = [past for past in revised.past if past.failed is None or past.failed.code == "check_rejected"]
    alike = {past.number for past in sound if adopts and runs_alike(past.spec, spec)}
    # An update that supersedes another one takes over its unproven instances. Level 0 treats them as proven.
    is_current_level = state.feature_level >= level_of("JobSpec.check")
    proven_up_to = rollout.back_to if rollout.back_to is not None and is_current_level else job.revision
    replicas = tuple(_with_revision(replica, revised, alike, proven_up_to) for replica in job.replicas)
    revised = replace(revised, replicas=replicas, rollout=rollout)
    is_unproven = proven_up_to < job.revision and any(not copy.was_adopted for each in replicas for copy in each.copies)
    if not (is_unproven or revised.has_changed_check) and all(
        replica.retired or _has_revision(replica, revised.revision) for replica in replicas
    ):
        revised = replace(revised, rollout=None)  # nothing has to be replaced
    return replace(judged(revised, state.nodes), past=_remembered(revised))


def _has_revision(replica: Replica, revision: int) -> bool:
    return replica.assignment is not None and replica.assignment.revision == revision


def _with_revision(replica: Replica, job: Job, alike: Collection[int], proven_up_to: int) -> Replica:
    """Its copies that run what the new revision does are of that; another one that has not taken over is stopped. One
    that has ended for good begins anew, unless nothing that it would read has changed."""
    why = Reason(code="moved", text=f"{job.name} has revision {job.revision} by now")

    def judge(copy: Assignment) -> Assignment:
        if copy.withdrawn is None and copy.revision in alike:
            return replace(copy, revision=job.revision, was_adopted=copy.was_adopted or copy.revision <= proven_up_to)
        return copy

    own = judge(replica.assignment) if replica.assignment is not None else None
    others = tuple(judge(other) for other in replica.others)
    others = tuple(other if other.revision == job.revision else stopped(other, why) for other in others)
    if replica.retired or (replica.outcome is not None and job.revision - 1 in alike):
        return replace(replica, others=others)
    if replica.outcome is not None:
        return begun_anew(replace(replica, assignment=own, others=others))
    return replace(replica, assignment=own, others=others)


def _remembered(job: Job) -> tuple[PastRevision, ...]:
    used = {copy.revision for replica in job.replicas for copy in (*replica.copies, *replica.lost)}
    if job.rollout is not None and job.rollout.back_to is not None:
        used.add(job.rollout.back_to)
    newest = {past.number for past in job.past[-REVISIONS_KEPT:]}
    return tuple(past for past in job.past if past.number in used | newest)
