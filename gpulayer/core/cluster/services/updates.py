"""Apply rolling updates and rollbacks of services.

A *revision* is one numbered specification of a service, and an *instance* is one placement of a replica, at one
revision. A *rollout* lasts until every replica has an instance of the current revision. For example, an update of web
adds revision 2, with a rollout whose `back_to` is 1. If a new instance fails, the rollback adds revision 3, which has
the specification of revision 1.

A new revision does not stop anything by itself. The leader picks the replicas to replace
(core/leader/services/rollout.py). Their instances become `leaving`, as on a drained node (eviction.py), and each new
instance takes over once it is ready (KeepInstance). Instances that would run unchanged are adopted, so a rollback does
not interrupt what is left of the old revision.

A service without replicas has no old instance to keep serving, so it gets one when it needs it:

    paused --wake--> updating --no room--> postponed --old revision placed--> updating, beside the old instance

Except beside a canary, the planner places only the current revision, so postponing and resuming each add one.

An *adopted* instance keeps its process and only gets the new revision's number. It is *proven* (`was_adopted`) unless
an unfinished update has started it, and the end of a proven instance causes no rollback. A rollout without `back_to` is
itself a rollback or a postponement, and cannot be rolled back.
"""

from collections.abc import Collection

from msgspec.structs import replace

from gpulayer.core.cluster.access.secrets import pinned
from gpulayer.core.cluster.applied import Accepted, Applied, NeedsUpgrade, Rejected, event_of, rejected
from gpulayer.core.cluster.commands import (
    EndRollout,
    KeepEngine,
    PostponeRollout,
    ReplaceEngine,
    ReplaceReplicas,
    ReplicaEnded,
    UpdateJob,
)
from gpulayer.core.cluster.gateway.exposure import exposure_conflict
from gpulayer.core.cluster.instances import (
    describe_outcome,
    node_name,
    reset_replica,
    stopped,
    stopped_there,
    with_job,
    with_replica,
    withdraw_all,
    without_instance,
)
from gpulayer.core.cluster.jobs.submission import admitted
from gpulayer.core.cluster.jobs.termination import finish
from gpulayer.core.cluster.nodes.eviction import judged
from gpulayer.core.cluster.scheduling.claims import inheriting
from gpulayer.core.cluster.scheduling.teams import obstacle_to_update
from gpulayer.core.cluster.services import rollbacks
from gpulayer.core.cluster.services.scaling import changeable, resized
from gpulayer.core.cluster.weights.missing_updates import after_rollback
from gpulayer.model import history
from gpulayer.model.access.closed_services import is_served_model, needs_key
from gpulayer.model.access.port_switches import closes_by_access
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.jobs.declarations import OPTIONS
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.replicas.replica import Assignment, Outcome
from gpulayer.model.jobs.services.access_options import declared_after
from gpulayer.model.jobs.services.earlier_specs import as_stateful_as
from gpulayer.model.jobs.services.safeguards import Probation
from gpulayer.model.reasons.health import CHECK_REJECTED, LISTENS_WITHOUT_KEY
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.services import MOVED
from gpulayer.model.scheduling.autoscaling import within_range
from gpulayer.model.scheduling.pool import keeps_proven_revision, may_postpone
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.event import Event
from gpulayer.model.state.features import level_of
from gpulayer.model.state.replicas import Replica
from gpulayer.model.state.stored_job import PastRevision, Rollout
from gpulayer.model.units import counted

# In addition to the revisions that still have instances, and the last one with other weights.
REVISIONS_KEPT = 10
_CHANGED_IN_PLACE = (*(name for name, each in OPTIONS.items() if each.in_place), "backlog_source")
_NEED_RESTART = tuple(name for name in JobSpec.__struct_fields__ if name not in _CHANGED_IN_PLACE)
# It has no format of its own, and came with this one.
_COMPARES_FIELDS_LEVEL = level_of("Safeguards.canary_replicas")


def update_job(state: ClusterState, command: UpdateJob) -> Applied:
    """Apply a user's update or rollback: check it, resize the service, and add a revision if anything else differs."""
    job = changeable(state, command.job)
    if isinstance(job, Rejected):
        return Applied(state=state, result=job)
    if job.revisions.is_changing_owner:
        # A rollback would carry some of the new owner's options into the former one's account.
        hint = f"wait for that; an admin can end it with gpulayer job rollback {job.name}"
        return rejected(state, "refused", f"{job.name} is being given to {job.owner}", hint)

    size = _size_after(job, command)
    spec = _requested_spec(state, job, command, size)
    if (refusal := _refuse_update(state, job, spec, command)) is not None:
        return refusal
    if isinstance(allowed := admitted(state, job.owner, spec, job.spec), Rejected):
        return Applied(state=state, result=allowed)
    # A rollback returns to the secrets of its revision, --renew takes the latest, and other updates keep the current.
    kept_pins = spec.secret_pins if command.back_to else job.spec.secret_pins
    spec = pinned(state, job.owner, allowed, () if command.renews else kept_pins)

    events: tuple[Event, ...] = ()
    if size != job.size:
        # JobSpec has validated the count.
        scaled = resized(state, job, size, keeps_ranks=job.starts_together)
        state = scaled.state
        events = scaled.events
        job = scaled.state.jobs[job.id]
    if not _needs_revision(job, spec, command):
        return Applied(state=state, result=Accepted(job=job.id, name=job.name), events=events)

    adopts = not (command.renews or command.rebinds)
    revised = _revised(state, job, spec, _new_rollout(state, job, command), None, adopts=adopts)
    revised = replace(revised, closes_by_access=closes_by_access(state))
    if command.back_to and command.safeguards is not None:
        revised = _as_restoration(revised, command.back_to)
    if command.is_patch:
        revised = replace(revised, declared_access=job.declared_access)
    remark = f" (rollback to revision {command.back_to})" if command.back_to else ""
    if rollbacks.kept_options(rollbacks.with_access_in_force(state, revised).spec, spec):
        remark += "; its new access applies when the update has succeeded"
    return finish(state, revised, (*events, _updated_event(state, job, remark)))


def _requested_spec(state: ClusterState, job: Job, command: UpdateJob, size: int) -> JobSpec:
    """Return the command's specification, with what the job keeps: its count, its image's digest and its files."""
    spec = replace(command.spec, replicas=size or job.spec.replicas)
    # Only --renew follows a tag that has moved, and a rollback has the pin of its own revision.
    has_same_tag = spec.image == job.spec.image and spec.image_pin is None
    if has_same_tag and not command.renews and not command.back_to:
        spec = replace(spec, image_pin=job.spec.image_pin)
    if command.back_to:
        require_comparable(state, job.spec, spec)
    if command.back_to and not runs_alike(job.spec, spec):
        spec = as_stateful_as(job.spec, spec)
    return spec


def _refuse_update(state: ClusterState, job: Job, spec: JobSpec, command: UpdateJob) -> Applied | None:
    """Refuse an update that is out of date, changes a fixed field, drops files, or takes another service's address."""
    if command.revision != job.revision:
        message = f"{job.name} is now at revision {job.revision}, not {command.revision}"
        hint = f"check gpulayer job history {job.name} for the concurrent update, then retry"
        return rejected(state, "refused", message, hint)
    if (refusal := _refuse_fixed_fields(state, job, spec)) is not None:
        return refusal
    # A whole new specification may lack the option by mistake, whereas a patch has named it.
    is_deliberate = command.is_patch or command.back_to
    if job.spec.stateful and not spec.stateful and not is_deliberate:
        message = f"{job.name} is stateful, and the new specification would leave its files behind"
        hint = f"add stateful = true to it, or first run gpulayer job update {job.name} --unset stateful"
        return rejected(state, "refused", message, hint)
    if (conflict := exposure_conflict(state, job.id, spec) or obstacle_to_update(state, job, spec)) is not None:
        return Applied(state=state, result=conflict)
    return None


def _needs_revision(job: Job, spec: JobSpec, command: UpdateJob) -> bool:
    if spec != job.spec or command.renews:
        return True
    # Rolling back a --renew in progress keeps the same spec, but must stop the rollout.
    takes_back_rollout = job.rollout is not None and command.back_to != 0 and job.rollout.back_to == command.back_to
    # While an update is postponed, the job has the old spec. Asking for that spec calls the update off.
    return takes_back_rollout or job.revisions.postponed_revision is not None


def _new_rollout(state: ClusterState, job: Job, command: UpdateJob) -> Rollout:
    # A revision that is still rolling out may never have worked, so keep the earlier rollback target.
    unfinished = job.revisions.open_rollout
    back_to = unfinished.back_to if unfinished is not None and unfinished.back_to is not None else job.revision
    return Rollout(
        since_utc=state.time_utc,
        max_unavailable=command.max_unavailable,
        min_healthy_seconds=command.min_healthy_seconds,
        back_to=back_to,
        rebinds=command.rebinds or (unfinished is not None and unfinished.rebinds),
        safeguards=command.safeguards,
    )


def _as_restoration(job: Job, restored: int) -> Job:
    """Record that the job's new revision is a rollback."""
    return replace(job, restorations=(*job.restorations, (job.revision, restored))[-REVISIONS_KEPT:])


def _updated_event(state: ClusterState, job: Job, remark: str) -> Event:
    """Return the event for the revision after the job's current one. `remark` ends its text."""
    text = f"updating {job.name} to revision {job.revision + 1}{remark}"
    data = (("revision", str(job.revision + 1)), ("was", str(job.revision)))
    return event_of(state, "job.updated", text, job=job.id, data=data)


def _refuse_fixed_fields(state: ClusterState, job: Job, spec: JobSpec) -> Applied | None:
    """Refuse a change to what a job keeps for its whole life."""
    fixed = {
        "kind": job.spec.kind,
        "name": job.name,
        "on_worker_loss": job.spec.on_worker_loss,
        "nodes": job.spec.nodes,
    }
    if spec.requirements.user != job.spec.requirements.user:
        return rejected(state, "refused", f"an update cannot change the account of {job.name}")
    for what, value in fixed.items():
        if getattr(spec, what) != value:
            return rejected(
                state,
                "refused",
                f"{what}: an update cannot change {job.name} from {value} to {getattr(spec, what)}",
                "submit a new job instead",
                field=what,
            )
    return None


def _size_after(job: Job, command: UpdateJob) -> int:
    """Return the replica count after an update, which neither resumes a parked job nor resets an autoscaled count."""
    if job.is_parked:
        return 0
    if command.spec.is_autoscaled:
        return within_range(command.spec, job.size)
    return command.spec.replicas if command.scales else job.spec.replicas


def replace_replicas(state: ClusterState, command: ReplaceReplicas) -> Applied:
    job = changeable(state, command.job)
    if isinstance(job, Rejected):
        return Applied(state=state, result=job)
    if job.rollout is None or job.revision != command.revision:
        return rejected(state, "refused", f"{job.name} is not updating to revision {command.revision}")
    moving = tuple(sorted({*job.rollout.moving, *command.replicas}))
    job = judged(replace(job, rollout=replace(job.rollout, moving=moving)), state.nodes)
    events: tuple[Event, ...] = ()
    for index in command.replicas:
        replica = job.replicas[index] if 0 <= index < len(job.replicas) else None
        own = replica.assignment if replica is not None else None
        revision = job.revisions.revision_for(index)
        if replica is None or own is None or own.revision == revision or replica.outcome is not None:
            continue
        how = "the new instance takes over when ready"
        if command.stops_first:
            why = MOVED.reason(f"stopped to make room for revision {revision} of {job.name}")
            job = with_replica(job, stopped_there(replica, own, why))
            how = "the old instance stops first to make room"
        events += (
            event_of(
                state,
                "replica.replaced",
                f"{job.name}.{index}: replacing with revision {revision}; {how}",
                job=job.id,
                replica=index,
                node=node_name(state, own.node),
                data=(("attempt", str(own.attempt)),),
            ),
        )
    return finish(state, inheriting(state, job), events)


def end_rollout(state: ClusterState, command: EndRollout) -> Applied:
    job = changeable(state, command.job)
    if isinstance(job, Rejected):
        return Applied(state=state, result=job)
    if job.rollout is None or job.revision != command.revision:
        return rejected(state, "refused", f"{job.name} is not updating to revision {command.revision}")
    if command.failed is not None:
        if job.rollout.back_to is None:
            return rejected(state, "refused", f"revision {command.revision} of {job.name} is itself a rollback")
        return finish(state, *rolled_back(state, job, command.failed))
    if job.rollout.postponed is not None:
        return _resume_rollout(state, job, job.rollout)
    text = f"{job.name} updated: all replicas are at revision {job.revision}"
    old = sum(
        each.assignment is not None and not _has_revision(each, job.revision)
        for each in job.wanted
        if each.outcome is None
    )
    if old and history.ends_failing_rollbacks(state):
        text = (
            f"the rollback of {job.name} ended early, because revision {job.revision} keeps failing; "
            f"{counted(old, 'replica')} not rolled back and still serving"
        )
    event = event_of(
        state,
        "job.update_ended",
        text,
        job=job.id,
        data=(("revision", str(job.revision)),),
    )
    ended = replace(job, rollout=None, probation=_probation_after(state, job, job.rollout))
    return finish(state, judged(ended, state.nodes), (event,))


def _probation_after(state: ClusterState, job: Job, rollout: Rollout) -> Probation | None:
    """Return the probation that follows a complete rollout."""
    earlier = job.probation
    if earlier is not None and earlier.revision == job.revision:
        return earlier  # the same release runs as before the rollout
    if rollout.back_to is None or rollout.safeguards is None:
        return None
    probation = Probation(
        revision=job.revision,
        back_to=rollout.back_to,
        since_utc=state.time_utc,
        start_timeout_seconds=rollout.safeguards.start_timeout_seconds,
    )
    if earlier is None or earlier.revision != rollout.back_to:
        return probation
    if earlier.crashes:  # this update has tried to fix a release that crashes too
        return replace(probation, back_to=earlier.back_to, proven=earlier.proven)
    return replace(probation, proven=earlier.proven or earlier.back_to)


def keep_engine(state: ClusterState, command: KeepEngine) -> Applied:
    """Record that a model has been ready, so that no later failure replaces its inference engine."""
    job = changeable(state, command.job)
    if isinstance(job, Rejected):
        return Applied(state=state, result=job)
    return Applied(state=with_job(state, replace(job, keeps_engine=True)), result=Accepted(job=job.id, name=job.name))


def postpone_rollout(state: ClusterState, command: PostponeRollout) -> Applied:
    job = changeable(state, command.job)
    if isinstance(job, Rejected):
        return Applied(state=state, result=job)
    if job.rollout is None or job.revision != command.revision or not may_postpone(state, job):
        return rejected(state, "refused", f"revision {command.revision} of {job.name} is not waiting for room")
    rollout = replace(job.rollout, back_to=None, postponed=job.revision, moving=(), failed_pulls=())
    why = f"it runs as revision {job.rollout.back_to} did, until revision {job.revision} has room"
    spec = rollbacks.before_success(state, job, interim_spec(job))
    return _switch_revision(state, job, spec, rollout, why)


def interim_spec(job: Job) -> JobSpec:
    """Return the processes from before an update, with the options that need no restart, such as those of access."""
    assert job.rollout is not None
    assert job.rollout.back_to is not None
    current = {name: getattr(job.spec, name) for name in _CHANGED_IN_PLACE if name != "check"}
    return replace(job.spec_of(job.rollout.back_to), **current)


def _resume_rollout(state: ClusterState, job: Job, rollout: Rollout) -> Applied:
    resumed = replace(rollout, back_to=job.revision, postponed=None)
    why = f"it continues the update to revision {rollout.postponed}"
    return _switch_revision(state, replace(job, rollout=None), job.revisions.intended_spec, resumed, why)


def _switch_revision(state: ClusterState, job: Job, spec: JobSpec, rollout: Rollout, why: str) -> Applied:
    event = _updated_event(state, job, f": {why}")
    job = replace(job, reservation=None)  # it was made for the other revision
    return finish(state, _revised(state, job, spec, rollout, None), (event,))


def replace_engine(state: ClusterState, command: ReplaceEngine) -> Applied:
    """Replace a model's inference engine that cannot start, or fail the model if there is no other engine.

    Nothing serves yet, so every instance stops at once, and there is no revision to roll back to.
    """
    job = changeable(state, command.job)
    if isinstance(job, Rejected):
        return Applied(state=state, result=job)
    if job.revision != command.revision or job.rollout is not None:
        return rejected(state, "refused", f"{job.name} has been updated since revision {command.revision}")
    reason = command.reason
    if command.spec is None:
        return finish(state, *withdraw_all(state, job, Outcome(result="failed", reason=reason), reason))
    # The new specification comes from a variable, which its owner can edit.
    spec = admitted(state, job.owner, replace(command.spec, replicas=job.spec.replicas), job.spec)
    if isinstance(spec, Rejected):
        return Applied(state=state, result=spec)
    for replica in job.replicas:
        if replica.assignment is not None:
            job = with_replica(job, stopped_there(replica, replica.assignment, replace(reason, code=MOVED.code)))
    event = _updated_event(state, job, f": {reason.text}")
    return finish(state, _revised(state, job, spec, None, reason), (event,))


def failure_of_update(job: Job, instance: Assignment) -> bool:
    """Return whether the end of this instance triggers a rollback instead of ending its replica.

    That includes exit code 0, which would otherwise end a replica that was serving.
    """
    return (
        job.rollout is not None
        and job.rollout.back_to is not None
        and job.stopping is None
        and instance.withdrawn is None
        and instance.revision == job.revision
        and not instance.was_adopted
    )


def ended_while_updated(
    state: ClusterState, job: Job, replica: Replica, instance: Assignment, command: ReplicaEnded
) -> Applied:
    """Roll the service back. The replica keeps its old instance, or is requeued."""
    freed = without_instance(replica, instance.attempt)
    if not command.released:
        freed = replace(freed, others=(*freed.others, stopped(instance, command.outcome.reason)))
    why = Reason(
        code=command.outcome.reason.code,
        text=f"replica {replica.index} ended on {node_name(state, instance.node)}: {describe_outcome(command.outcome)}",
    )
    return finish(state, *rolled_back(state, inheriting(state, with_replica(job, freed)), why))


def runs_alike(one: JobSpec, other: JobSpec) -> bool:
    """Return whether a process started from one spec is equivalent to one started from the other."""
    # A copy of one with the other's access may be invalid, as with a URL but without a port.
    return all(getattr(one, name) == getattr(other, name) for name in _NEED_RESTART)


def require_comparable(state: ClusterState, one: JobSpec, other: JobSpec) -> None:
    """In a voter of the previous release, `runs_alike` makes this copy, and would crash if that is invalid."""
    if state.feature_level < _COMPARES_FIELDS_LEVEL:
        try:
            replace(other, **{name: getattr(one, name) for name in _CHANGED_IN_PLACE})
        except InvalidRequest:
            raise NeedsUpgrade(f"{other.name} can change in this way only once every node has been upgraded") from None


def rolled_back(state: ClusterState, job: Job, failed: Reason) -> tuple[Job, tuple[Event, ...]]:
    """Return the job with a new revision that restores the rollout's `back_to`, and the event."""
    assert job.rollout is not None
    assert job.rollout.back_to is not None
    number = job.revision
    back_to = job.rollout.back_to
    spec = replace(job.spec_of(back_to), replicas=job.spec.replicas)
    why = failed
    if history.narrows_rollbacks(state):
        # The restriction of a failed update stays, because its author may already rely on it.
        restored = rollbacks.without_wider_access(state, job, spec)
        if kept := rollbacks.note_on_access(restored, spec):
            why = replace(failed, text=f"{failed.text or failed.code}; {kept}")
        spec = restored
    elif history.keeps_audience_in_rollbacks(state):
        spec = _no_more_open_than(job.spec, spec)
    spec = as_stateful_as(job.spec, spec)
    is_recorded = job.rollout.safeguards is not None
    if is_recorded and (undone := _note_on_undone(job, back_to)):
        why = replace(why, text=f"{why.text or why.code}; {undone}")
    rollout = replace(job.rollout, since_utc=state.time_utc, back_to=None, moving=(), failed_pulls=())
    if history.ends_failing_rollbacks(state):
        # A rollback cannot fail, so a trial period would only keep the failed revision serving, possibly for ever.
        rollout = replace(rollout, min_healthy_seconds=0.0)
    target = str(back_to)
    if job.revisions.is_changing_owner:
        target += f" of {job.revisions.owner_after_rollback or 'nobody'}"
    event = event_of(
        state,
        "job.rolled_back",
        f"rolling {job.name} back to revision {target}; revision {number} failed: {why.text or why.code}",
        job=job.id,
        data=(("revision", str(number + 1)), ("failed", str(number)), ("reason", failed.code)),
    )
    job = replace(job, missing_update=after_rollback(state, job, spec, failed))
    revised = _revised(state, job, spec, rollout, why, owner=job.revisions.owner_after_rollback)
    if is_recorded:
        revised = _as_restoration(revised, back_to)
    # It now needs a key, but has only ever worked without one. On loopback, it might fail with no way back.
    may_fail = failed.code == LISTENS_WITHOUT_KEY.code or not is_served_model(spec)
    if rollout.rebinds and needs_key(spec) and not needs_key(job.spec_of(back_to)) and may_fail:
        revised = replace(revised, open_revisions=(*revised.open_revisions, revised.revision))
    return revised, (event,)


def _note_on_undone(job: Job, back_to: int) -> str:
    """Name the earlier updates that a failed one takes with it, or return the empty string."""
    old = job.spec_of(back_to)
    last = replace(job.spec_of(job.revision - 1), replicas=old.replicas)
    changed = [option.json for option in OPTIONS.values() if option.value_in(old) != option.value_in(last)]
    if not changed:
        return ""
    first = back_to + 1
    which = f"revision {first}" if first == job.revision - 1 else f"revisions {first} to {job.revision - 1}"
    return f"revision {back_to} returns, which also undoes {which} (changed: {', '.join(changed)})"


def revised_for_owner(state: ClusterState, job: Job, owner: str, spec: JobSpec, rollout: Rollout | None) -> Job:
    return _revised(state, job, spec, rollout, None, adopts=False, owner=owner)


def _no_more_open_than(current: JobSpec, earlier: JobSpec) -> JobSpec:
    """Return what an automatic rollback restores in an old log. rollbacks.py has the current rule."""
    if current.private and (earlier.expose or earlier.models):
        return replace(earlier, private=True, shared=False, public=False, expose_port=None)
    return replace(earlier, shared=earlier.shared and current.shared, public=earlier.public and current.public)


def _revised(
    state: ClusterState,
    job: Job,
    spec: JobSpec,
    rollout: Rollout | None,
    failed: Reason | None,
    *,
    adopts: bool = True,
    owner: str | None = None,
) -> Job:
    """Add a revision. `failed` is why the current one failed; `adopts` keeps instances that are unchanged."""
    since_utc = job.submitted_at_utc if job.revised_at_utc is None else job.revised_at_utc
    before = PastRevision(
        number=job.revision,
        spec=job.spec,
        since_utc=since_utc,
        failed=failed,
        was_complete=job.revisions.open_rollout is None,
    )
    revised = replace(
        job, revision=job.revision + 1, spec=spec, revised_at_utc=state.time_utc, past=(*job.past, before)
    )
    if owner is not None and owner != job.owner:
        past = tuple(replace(each, owner=job.revisions.owner_of(each.number)) for each in revised.past)
        revised = replace(revised, owner=owner, past=past)
    if history.records_declared_access(state):
        revised = replace(revised, declared_access=declared_after(job.declared_access, job.spec, spec))
    alike = _revisions_that_run_alike(state, revised) if adopts else set()
    if job.probation is not None and job.probation.revision in alike:
        revised = replace(revised, probation=replace(job.probation, revision=revised.revision))
    proven_up_to = _last_proven_revision(state, job, rollout)
    replicas = tuple(_with_revision(replica, revised, alike, proven_up_to) for replica in job.replicas)
    revised = replace(revised, replicas=replicas, rollout=rollout, dropped_update=None)
    if not _needs_rollout(state, job, revised, alike, proven_up_to):
        revised = replace(revised, rollout=None, paused_rollout=_rollout_to_pause(state, job, rollout, alike))
    revised = replace(judged(revised, state.nodes), past=_remembered(state, revised))
    return replace(revised, open_revisions=_open_revisions(revised, alike))


def _open_revisions(revised: Job, alike: set[int]) -> tuple[int, ...]:
    """A new revision is open if it only continues or restores the processes of an open one."""
    kept = tuple(past.number for past in revised.past if past.number in revised.open_revisions)
    continued = [past.number for past in revised.past if past.number in alike and past.was_complete]
    return (*kept, revised.revision) if continued and continued[-1] in kept else kept


def _rollout_to_pause(state: ClusterState, job: Job, rollout: Rollout | None, alike: set[int]) -> Rollout | None:
    """Return the rollout that waits for the next replica, if there is a working revision to return to."""
    if job.size or rollout is None or rollout.back_to in alike:
        return None
    if rollout.canary_replicas:  # dropping it would promote the canary
        return rollout
    if not keeps_proven_revision(state, job):
        return None
    has_worked = job.is_idle and job.scaling.failed_start is None
    return rollout if has_worked or job.paused_rollout is not None else None


def _revisions_that_run_alike(state: ClusterState, job: Job) -> set[int]:
    """Return the past revisions whose instances the current one can adopt."""
    # A rejected check does not count against the processes that it was tried on.
    sound = [past for past in job.past if past.failed is None or past.failed.code == CHECK_REJECTED.code]
    own = [past for past in sound if job.revisions.owner_of(past.number) == job.owner]
    for past in own:
        require_comparable(state, past.spec, job.spec)
    return {past.number for past in own if runs_alike(past.spec, job.spec)}


def _last_proven_revision(state: ClusterState, job: Job, rollout: Rollout | None) -> int:
    """An update that supersedes another one takes over its unproven instances."""
    if not history.passes_on_unproven_instances(state):
        return job.revision
    if rollout is None or rollout.back_to is None:
        return job.revision
    return rollout.back_to


def _needs_rollout(state: ClusterState, job: Job, revised: Job, alike: set[int], proven_up_to: int) -> bool:
    """Return whether the change from `job` to `revised` leaves an instance to replace or to prove."""
    if not job.size:
        return False
    # A replica that waits for room would have started in the same way without this update.
    may_wait = job.rollout is None and job.revision in alike and history.has_claims(state)
    for replica in revised.replicas:
        is_exempt = replica.retired or (may_wait and replica.assignment is None)
        if not is_exempt and not _has_revision(replica, revised.revision):
            return True
    instances = (instance for replica in revised.replicas for instance in replica.instances)
    has_unproven = proven_up_to < job.revision and not all(instance.was_adopted for instance in instances)
    return has_unproven or revised.revisions.has_changed_check


def _has_revision(replica: Replica, revision: int) -> bool:
    return replica.assignment is not None and replica.assignment.revision == revision


def _with_revision(replica: Replica, job: Job, alike: Collection[int], proven_up_to: int) -> Replica:
    """Adopt the replica's equivalent instances into the new revision, and stop other pending replacements.

    `job` already has the new revision, and `alike` has the earlier ones whose processes would be the same. For example,
    an update of only the priority restarts nothing: each instance gets the new number. An ended replica is requeued,
    unless the new revision would run it unchanged.
    """
    why = MOVED.reason(f"superseded by revision {job.revision} of {job.name}")

    def adopted_if_alike(instance: Assignment) -> Assignment:
        if instance.withdrawn is not None or instance.revision not in alike:
            return instance
        is_proven = instance.was_adopted or instance.revision <= proven_up_to
        return replace(instance, revision=job.revision, was_adopted=is_proven)

    if replica.directory is not None and replica.directory.revision in alike:
        replica = replace(replica, directory=replace(replica.directory, revision=job.revision))
    if _overrules_move(job, replica):
        replica = replace(replica, next_start=None)
    if replica.retry_at_utc:  # the backoff was for the previous revision's image
        replica = replace(replica, retry_at_utc=0.0)

    others = tuple(map(adopted_if_alike, replica.others))
    others = tuple(other if other.revision == job.revision else stopped(other, why) for other in others)
    replica = replace(replica, others=others)

    has_ended = replica.outcome is not None
    would_run_unchanged = job.revision - 1 in alike
    if replica.retired or (has_ended and would_run_unchanged):
        return replica
    if replica.assignment is not None:
        replica = replace(replica, assignment=adopted_if_alike(replica.assignment))
    return reset_replica(replica) if has_ended else replica


def _overrules_move(job: Job, replica: Replica) -> bool:
    """Return whether the new revision cancels a `job move` that has not begun. A stateful service keeps its move,
    unless the update names other nodes."""
    is_to_move = replica.next_start is not None and replica.next_start.node is not None
    is_still_running = replica.assignment is not None and replica.assignment.gate == "open"
    if not (is_to_move and is_still_running):
        return False
    return not job.spec.stateful or job.spec.node_names != job.spec_of(job.revision - 1).node_names


def _remembered(state: ClusterState, job: Job) -> tuple[PastRevision, ...]:
    """Return the past revisions to keep: the newest, those with instances, and those that a rollback needs."""
    used = {instance.revision for replica in job.replicas for instance in (*replica.instances, *replica.lost)}
    may_return_to = [] if job.revisions.open_rollout is None else job.revisions.open_rollout.other_revisions
    used.update(may_return_to)
    if history.keeps_earlier_weights(state):
        # An update that fails must not cost the restored revision its own earlier weights.
        earlier = (rollbacks.with_other_weights(job, revision) for revision in (job.revision, *may_return_to))
        used.update(past.number for past in earlier if past is not None)
    newest = {past.number for past in job.past[-REVISIONS_KEPT:]}
    return tuple(past for past in job.past if past.number in used | newest)
