"""Let the rerun of a training renew the update that has waited for that training.

Only the record of `job rerun` counts. A new job with the same name may be another experiment.
"""

from msgspec.structs import replace

from gpulayer.core.cluster.applied import event_of
from gpulayer.core.cluster.instances import with_job
from gpulayer.core.cluster.jobs.dependencies import pending_for, with_pending
from gpulayer.core.cluster.weights.source_jobs import may_renew, outcome_for
from gpulayer.model.ids import JobId
from gpulayer.model.jobs.files.pending_weights import PendingWeights
from gpulayer.model.jobs.files.weight_sources import WeightSource
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.warnings import JobWarning
from gpulayer.model.reasons.batches import DEPENDENCY_FAILED
from gpulayer.model.serving.plan_record import VARIABLE
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.event import Event
from gpulayer.model.trees.job_paths import JobPath, job_paths_in
from gpulayer.model.trees.weights import JOB_PREFIX


def as_rerun(state: ClusterState, job: Job, earlier_id: JobId) -> Job:
    """Return a new job with what it inherits from the job that it repeats."""
    if (earlier := state.jobs.get(earlier_id)) is None:  # it has been pruned meanwhile
        return replace(job, first_run=earlier_id)
    sources = tuple(replace(source, revision=1) for source in earlier.revisions.sources_of(earlier.revision))
    if job.pending is not None and earlier.pending is not None:
        job = replace(job, pending=replace(job.pending, patched=earlier.pending.patched))
    outdated = [source for source in sources if _has_later_namesake(state, source, earlier)]
    texts = [
        f"it has the earlier job's weights, from {each.job}, and not those of a later {each.name}" for each in outdated
    ]
    warnings = (*job.warnings, *(JobWarning(code="old_weights", text=text, replicas=()) for text in texts))
    return replace(job, first_run=earlier.first_run or earlier.id, weight_sources=sources, warnings=warnings)


def _has_later_namesake(state: ClusterState, source: WeightSource, user: Job) -> bool:
    since_index = state.jobs.get(source.job, user).submitted_at_index
    later = (job for job in state.jobs.values() if job.submitted_at_index > since_index and job.name == source.name)
    return any(user.principal.is_same(job.principal) and job.id != user.id for job in later)


def renewed(state: ClusterState, rerun: Job) -> tuple[ClusterState, tuple[Event, ...]]:
    """Make the models that lack the files of an earlier run wait for those of `rerun`, which is in the state."""
    events = []
    for model in _services_of(state, rerun.owner):
        # A quick rerun may arrive before the leader has given the update up.
        earlier = model.pending if model.missing_update is None else model.missing_update.pending
        if model.stopping is not None or earlier is None or not may_renew(rerun, model):
            continue
        spec = _with_rerun(state, earlier.spec, rerun, may_have_succeeded=model.pending is None)
        if spec is not None:
            model = _waiting_again(state, model, earlier, spec)
            text = f"revision {model.revisions.newest_revision} of {model.name} waits for the rerun of {rerun.name}"
            events.append(event_of(state, "job.update_pending", text, job=model.id))
            state = with_job(state, model)
    return state, tuple(events)


def placeholders_to_submit(state: ClusterState, rerun: Job) -> list[tuple[Job, JobSpec]]:
    """Return the models that have failed for want of an earlier run's files, each with its new specification."""
    latest = {model.name: model for model in _services_of(state, rerun.owner)}
    found = []
    for model in latest.values():
        has_never_started = model.outcome is not None and model.outcome.reason.code == DEPENDENCY_FAILED.code
        if not (has_never_started and model.serving.is_placeholder and may_renew(rerun, model)):
            continue
        if (spec := _with_rerun(state, model.spec, rerun, may_have_succeeded=True)) is not None:
            found.append((model, spec))
    return found


def waiting_for(state: ClusterState, source: Job) -> list[Job]:
    """Return the models of a job's owner that wait for its files."""
    services = _services_of(state, source.owner)
    return [model for model in services if model.is_live and model.pending and source.id in model.pending.sources]


def left_behind(state: ClusterState, rerun: Job) -> list[Job]:
    """Return the models that serve the files of an earlier run, and do not wait for newer ones."""
    settled = (model for model in _services_of(state, rerun.owner) if model.stopping is None and not model.pending)
    return [
        model
        for model in settled
        if any(_is_outdated_by(state, rerun, each) for each in model.revisions.sources_of(model.revision))
    ]


def _is_outdated_by(state: ClusterState, rerun: Job, source: WeightSource) -> bool:
    """This causes only a note, so the name is evidence enough."""
    has_task = source.task is None or rerun.find_replica(source.task) is not None
    return _repeats(state, rerun, source.job, source.task) or (source.name == rerun.name and has_task)


def _repeats(state: ClusterState, rerun: Job, id: JobId, task: int | None) -> bool:
    """Return whether `rerun` does the work of an earlier job, or of that one of its tasks, again."""
    if task is not None and rerun.find_replica(task) is None:
        return False
    earlier = state.jobs.get(id)
    first_run = id if earlier is None else earlier.first_run or id
    return id != rerun.id and first_run == rerun.first_run


def _services_of(state: ClusterState, owner: str) -> list[Job]:
    """Oldest first."""
    services = (job for job in state.jobs.values() if job.spec.kind == "service" and job.owner == owner)
    return sorted(services, key=lambda job: (job.submitted_at_index, job.id))


def _with_rerun(state: ClusterState, spec: JobSpec, rerun: Job, *, may_have_succeeded: bool) -> JobSpec | None:
    """Return the specification with the rerun in place of the earlier runs, or None if it names none.

    `may_have_succeeded` also replaces a run that has succeeded, because its files could not be served.
    """
    paths = job_paths_in(spec.requirements.weights)
    replaced = [path for path in paths if _is_replaced(state, path, rerun, may_have_succeeded)]
    for path in replaced:
        spec = _with_reference(spec, path, rerun.id)
    return spec if replaced else None


def _is_replaced(state: ClusterState, path: JobPath, rerun: Job, may_have_succeeded: bool) -> bool:
    if not _repeats(state, rerun, path.job, path.replica):
        return False
    if (source := state.jobs.get(path.job)) is None:
        return True
    outcome = outcome_for(source, path)
    return outcome is not None and (may_have_succeeded or outcome.result != "succeeded")


def _with_reference(spec: JobSpec, path: JobPath, job: JobId) -> JobSpec:
    """The request that a placeholder has recorded names the job too."""
    task = "" if path.replica is None else f".{path.replica}"
    old, new = (f"{JOB_PREFIX}{id}{task}/" for id in (path.job, job))
    weights = tuple(reference.replace(old, new) for reference in spec.requirements.weights)
    env = tuple((name, value.replace(old, new) if name == VARIABLE else value) for name, value in spec.env)
    return replace(spec, requirements=replace(spec.requirements, weights=weights), env=env)


def _waiting_again(state: ClusterState, model: Job, earlier: PendingWeights, spec: JobSpec) -> Job:
    asked = pending_for(state, spec, model.revision if model.serving.is_placeholder else model.revision + 1)
    pending = replace(earlier, spec=spec, revision=asked.revision, asked_at_index=state.index, reason=asked.reason)
    if model.serving.is_placeholder:
        model = replace(model, spec=replace(model.spec, requirements=spec.requirements, env=spec.env))
    return with_pending(state, model, pending)
