"""Hold a specification with JOB:PATH weights until the leader has those files (node/leader/job_weights.py).

    SubmitJob ──> a placeholder, out of the queue ── SettleWeights ──> the same revision, with real weights, or failed
    UpdateJob ──> pending, beside what serves ────── SettleWeights ──> the next revision, or dropped

A job has at most one pending specification. No node is ever assigned one with a job:// reference.
After a drop, `dropped_update` has the reason. If the weights have failed to arrive, `missing_update` also keeps the
request, so that a rerun of the training can renew it (missing_updates.py).

A *user* of a model is a job that names it with `--uses`. If `eval` was submitted for the pending revision 4, then
dropping that revision fails `eval`.
"""

from msgspec.structs import replace

from gpulayer.core.cluster.access.secrets import pinned
from gpulayer.core.cluster.applied import Accepted, Applied, Rejected, event_of, rejected
from gpulayer.core.cluster.commands import ParkJob, SettleWeights, UpdateJob
from gpulayer.core.cluster.gateway.exposure import exposure_conflict
from gpulayer.core.cluster.instances import with_job, withdraw_all
from gpulayer.core.cluster.jobs.dependencies import earlier_users, pending_for, renumber_users, users_of, with_pending
from gpulayer.core.cluster.jobs.submission import admitted
from gpulayer.core.cluster.jobs.termination import finish
from gpulayer.core.cluster.services import updates
from gpulayer.core.cluster.services.scaling import changeable, park_job, resized
from gpulayer.core.cluster.serving.model_access import may_delay_update
from gpulayer.core.cluster.serving.used_models import fail_user
from gpulayer.core.cluster.weights.missing_updates import after_drop, after_patch, with_way_on
from gpulayer.model.ids import JobId
from gpulayer.model.jobs.declarations import OPTIONS
from gpulayer.model.jobs.files.pending_weights import MissingUpdate, sources_of
from gpulayer.model.jobs.files.weight_sources import WeightSource
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.replicas.replica import Outcome
from gpulayer.model.jobs.services.access_options import declared_after
from gpulayer.model.reasons.batches import DEPENDENCY_FAILED
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.scheduling.autoscaling import within_range
from gpulayer.model.serving.plan_record import waiting_request
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.replicas import Replica

_SUPERSEDED = DEPENDENCY_FAILED.reason("a later update has replaced it")


def update_job(state: ClusterState, command: UpdateJob) -> Applied:
    """Apply any update of a service."""
    job = changeable(state, command.job)
    # This also validates a specification that has to wait.
    updated = updates.update_job(state, command)
    if isinstance(job, Rejected) or isinstance(updated.result, Rejected):
        return updated
    needs = command.spec.requirements
    keeps_weights = command.is_patch and needs.weights == job.revisions.intended_spec.requirements.weights
    if job.pending is not None and keeps_weights:
        return _patch(state, job, command, updated)
    if needs.has_job_paths:
        return _postpone(state, job, command)
    if job.pending is None:
        stays_missing = keeps_weights and job.missing_update is not None
        missing = after_patch(job, _changed_options(job, command)) if stays_missing else None
        return _with_missing_update(updated, job.id, missing)
    dropped = _drop(state, job, _SUPERSEDED)
    return _after(dropped, _give_spec(dropped.state, with_pending(state, job, None), command))


def _patch(state: ClusterState, job: Job, command: UpdateJob, updated: Applied) -> Applied:
    """Change single options now, and keep the pending specification from undoing that."""
    assert job.pending is not None
    changed = _changed_options(job, command)
    if any(not OPTIONS[name].in_place for name in changed):
        message = f"{job.name} waits for weights from another job, so only options that need no restart can change"
        return rejected(state, "refused", message, "repeat the command that names those weights, with this option")
    if job.serving.is_placeholder:
        updated = _give_spec(state, job, command)
    job = updated.state.jobs[job.id]
    assert job.pending is not None
    pending = replace(job.pending, patched=tuple(sorted({*job.pending.patched, *changed})), asked_at_index=state.index)
    return replace(updated, state=with_job(updated.state, replace(job, pending=pending)))


def _changed_options(job: Job, command: UpdateJob) -> list[str]:
    before = job.revisions.intended_spec
    return [name for name, option in OPTIONS.items() if option.value_in(before) != option.value_in(command.spec)]


def _with_missing_update(applied: Applied, id: JobId, missing: MissingUpdate | None) -> Applied:
    job = applied.state.jobs[id]
    if job.missing_update == missing:
        return applied
    dropped = job.dropped_update if missing else None
    return replace(applied, state=with_job(applied.state, replace(job, missing_update=missing, dropped_update=dropped)))


def _postpone(state: ClusterState, job: Job, command: UpdateJob) -> Applied:
    earlier = Applied(state=state, result=Accepted())
    if job.pending is not None and job.pending.sources != sources_of(command.spec):
        if own := [user for user in _waiting_users(state, job) if may_delay_update(state, user, job)]:
            message = f"{own[0].name} still waits for the weights that {job.name} was last given"
            return rejected(state, "refused", message, "wait until that job has started, or choose another --name")
        earlier = _drop(state, job, _SUPERSEDED)
    pending = replace(
        pending_for(state, command.spec, job.revision if job.serving.is_placeholder else job.revision + 1),
        max_unavailable=command.max_unavailable,
        min_healthy_seconds=command.min_healthy_seconds,
        safeguards=command.safeguards,
        scales=command.scales,
        unparks=job.is_parked and waiting_request(command.spec) is not None,
    )
    job = with_pending(state, job, pending)
    if job.serving.is_placeholder:
        return _after(earlier, _give_spec(earlier.state, job, command))
    text = f"revision {pending.revision} of {job.name} is {pending.reason.text}"
    return _after(earlier, finish(earlier.state, job, (event_of(state, "job.update_pending", text, job=job.id),)))


def settle_weights(state: ClusterState, command: SettleWeights) -> Applied:
    """Apply the specification with its real weights, give it up, or record why it still waits."""
    job = state.jobs.get(command.job)
    if job is None or job.stopping is not None or job.pending is None:
        return rejected(state, "refused", f"job {command.job} waits for no weights")
    if (job.pending.asked_at_index, job.revision) != (command.asked_at_index, command.revision):
        return rejected(state, "refused", f"{job.name} has been updated meanwhile")
    if command.spec is not None:
        return _with_sources(_arrive(state, job, command.spec), job.id, command.sources)
    if command.reason.code == DEPENDENCY_FAILED.code:
        return _fail(state, job, command.reason)
    return finish(state, replace(job, pending=replace(job.pending, reason=command.reason)), ())


def _arrive(state: ClusterState, job: Job, spec: JobSpec) -> Applied:
    pending = job.pending
    assert pending is not None
    released = with_pending(state, job, None)
    if job.spec.kind == "batch":
        needs = replace(job.spec.requirements, weights=spec.requirements.weights)
        return finish(state, replace(released, spec=replace(job.spec, requirements=needs)), ())
    command = UpdateJob(
        job=job.id,
        spec=spec,
        revision=job.revision,
        max_unavailable=pending.max_unavailable,
        min_healthy_seconds=pending.min_healthy_seconds,
        safeguards=pending.safeguards,
        scales=pending.scales or waiting_request(pending.spec) is not None,
    )
    applied = _give_spec(state, released, command)
    if isinstance(applied.result, Rejected):
        return _fail(state, job, DEPENDENCY_FAILED.reason(applied.result.message, hint=applied.result.hint))
    if _uploads_of(job.spec) != _uploads_of(spec):
        why = DEPENDENCY_FAILED.reason(f"its model {job.name} got other weights before it could start")
        applied = _fail_users(applied, [user for user in earlier_users(state, job) if not user.attempts], why)
    job = applied.state.jobs[job.id]
    # The same weights and options make no new revision.
    applied = replace(applied, state=renumber_users(applied.state, job.id, pending.revision, job.revision))
    if pending.unparks and job.is_parked:
        return _after(applied, resized(applied.state, job, _first_size(spec)))
    return applied


def _with_sources(applied: Applied, id: JobId, arrived: tuple[WeightSource, ...]) -> Applied:
    """Record the sources of the current revision, and forget those that no retained revision has."""
    job = applied.state.jobs[id]
    if not arrived or job.dropped_update is not None:
        return applied
    new = (replace(source, revision=job.revision) for source in arrived)
    job = replace(job, weight_sources=(*job.weight_sources, *new))
    revisions = (*(past.number for past in job.past), job.revision)
    needed = {source for revision in revisions for source in job.revisions.sources_of(revision)}
    kept = tuple(source for source in dict.fromkeys(reversed(job.weight_sources)) if source in needed)
    return replace(applied, state=with_job(applied.state, replace(job, weight_sources=kept[::-1])))


def _uploads_of(spec: JobSpec) -> set[str]:
    return {reference for reference in spec.requirements.weights if reference.startswith("upload://")}


def _give_spec(state: ClusterState, job: Job, command: UpdateJob) -> Applied:
    """Update a service. A placeholder has nothing to roll out or back, so it starts over in the same revision."""
    if not job.serving.is_placeholder:
        return updates.update_job(with_job(state, job), command)
    spec = command.spec if command.scales else replace(command.spec, replicas=job.spec.replicas)
    allowed = exposure_conflict(state, job.id, spec) or admitted(state, job.owner, spec, job.spec)
    if isinstance(allowed, Rejected):
        return Applied(state=state, result=allowed)
    spec = replace(pinned(state, job.owner, allowed), replicas=_first_size(allowed))
    replicas = tuple(Replica(index=index) for index in range(spec.replicas * spec.ranks))
    fresh = replace(job, spec=spec, replicas=replicas, is_parked=False, is_idle=False, autoscaling=None)
    if not command.is_patch:
        fresh = replace(fresh, declared_access=declared_after(job.declared_access, job.spec, spec))
    applied = finish(state, fresh, ())
    return _after(applied, park_job(applied.state, ParkJob(job=job.id))) if job.is_parked else applied


def _first_size(spec: JobSpec) -> int:
    return within_range(spec, spec.replicas) if spec.is_autoscaled else spec.replicas


def _fail(state: ClusterState, job: Job, why: Reason) -> Applied:
    if not job.serving.is_placeholder:
        missing = after_drop(state, job, why)
        if missing is None:
            return _drop(state, job, why)
        return _with_missing_update(_drop(state, job, missing.reason, "; then run `RERUN`"), job.id, missing)
    why = replace(with_way_on(state, job, why), text=f"never started, because {why.text}")
    return finish(state, *withdraw_all(state, job, Outcome(result="failed", reason=why), why))


def _drop(state: ClusterState, job: Job, why: Reason, hint_for_users: str = "") -> Applied:
    """Give up a pending revision, and end the jobs that were submitted for it."""
    text = f"the update of {job.name} was dropped, because {why.text}"
    event = event_of(state, "job.update_dropped", text, job=job.id)
    applied = finish(state, replace(job, pending=None, dropped_update=why), (event,))
    return _fail_users(applied, _waiting_users(state, job), replace(why, text=text, hint=why.hint + hint_for_users))


def _fail_users(applied: Applied, users: list[Job], why: Reason) -> Applied:
    for user in users:
        current = applied.state.jobs[user.id]
        if current.stopping is None:  # it may have waited for another of them
            applied = _after(applied, fail_user(applied.state, current, why))
    return applied


def _waiting_users(state: ClusterState, job: Job) -> list[Job]:
    return [user for user, revision in users_of(state, job) if revision == job.revisions.newest_revision]


def _after(first: Applied, second: Applied) -> Applied:
    return replace(second, events=(*first.events, *second.events))
