"""Record which revisions of its models a job with `--uses` has got, so that its results can be traced to a training.

A revision counts once it has an instance while the job has one. That instance may never have become ready, so the
record can name too many revisions, but never too few.
"""

from msgspec.structs import replace

from gpulayer.core.cluster.instances import with_job
from gpulayer.model import history
from gpulayer.model.ids import JobId
from gpulayer.model.jobs.files.weight_sources import GotRevision, WeightSource
from gpulayer.model.jobs.warnings import TEXT_LENGTH_MAX, JobWarning, WarningCode
from gpulayer.model.shared_map import differences
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.trees.weights import key_of

# For each model: the first one, and the latest.
REVISIONS_KEPT = 4


def recorded(before: ClusterState, after: ClusterState) -> ClusterState:
    """Bring the records up to date after an entry, by whichever rule it has changed the instances."""
    if not history.records_used_revisions(after):
        return after
    active = after.job_table.active
    # At the first entry of this level, every running job gets its record.
    earlier = before.job_table.active if history.records_used_revisions(before) else {}
    users = set()
    for old, new in differences(earlier, active):
        if new is None:
            continue
        if new.spec.used_models:
            users.add(new.id)
        elif new.has_served_jobs and (old is None or _revisions_of(old) != _revisions_of(new)):
            users.update(job.id for job in active.values() if any(used.job == new.id for used in job.spec.used_models))
    for id in sorted(users):
        job = after.jobs[id]
        if (changed := _with_present_revisions(after, job)) is not job:
            after = with_job(after, changed)
    return after


def _revisions_of(model: Job) -> list[int]:
    """A withdrawn instance gets no further requests."""
    return sorted({each.revision for replica in model.replicas for each in replica.instances if not each.withdrawn})


def _with_present_revisions(state: ClusterState, job: Job) -> Job:
    for used in job.spec.used_models:
        model = state.jobs.get(used.job)
        if model is None:
            continue
        for revision in _revisions_of(model):
            if all((each.model, each.revision) != (model.id, revision) for each in job.got_revisions):
                job = _with_revision(state, job, model, revision)
    return job


def _with_revision(state: ClusterState, job: Job, model: Job, revision: int) -> Job:
    sources = [replace(source, weights="", notes=()) for source in model.revisions.sources_of(revision)]
    if model.owner != job.owner:
        sources = [_without_private(source) for source in sources]
    weights_key = key_of(" ".join(model.spec_of(revision).requirements.weights))
    got = GotRevision(model=model.id, revision=revision, weights_key=weights_key, sources=tuple(sources))

    first, *later = *(each for each in job.got_revisions if each.model == model.id), got
    of_others = (each for each in job.got_revisions if each.model != model.id)
    job = replace(job, got_revisions=(*of_others, first, *later[1 - REVISIONS_KEPT :]))
    if got.weights_key != first.weights_key:
        text = f"{model.name} got other weights while this job ran, so its results may be of both"
        job = _with_warning(job, "weights_changed", text)
    if got is first:
        for source in sources:
            job = _with_warnings_about(state, job, model, source)
    return job


def _without_private(source: WeightSource) -> WeightSource:
    """These are as private as the training's command."""
    doubts = (f"they may not be what {source.name} has trained; ask its owner",) if source.doubts else ()
    return replace(source, path="", commit=None, is_dirty=False, doubts=doubts)


def _with_warnings_about(state: ClusterState, job: Job, model: Job, source: WeightSource) -> Job:
    for doubt in source.doubts:
        job = _with_warning(job, "doubtful_weights", f"the weights of {model.name}: {doubt}")
    # `--after train --uses tuned` does not wait for an update that has not been asked for yet.
    awaited = filter(None, (state.jobs.get(JobId(id)) for id in job.spec.after))
    namesakes = [other.id for other in awaited if (other.name, other.owner) == (source.name, model.owner)]
    if namesakes and source.job not in namesakes:
        text = f"it runs after {namesakes[0]}, but {model.name} has the weights of another {source.name}: {source.job}"
        job = _with_warning(job, "old_weights", text)
    return job


def _with_warning(job: Job, code: WarningCode, text: str) -> Job:
    warning = JobWarning(code=code, text=text[:TEXT_LENGTH_MAX], replicas=())
    return job if warning in job.warnings else replace(job, warnings=(*job.warnings, warning))
