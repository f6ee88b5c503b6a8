"""Find the jobs that JOB:PATH references name, and decide when their files may be taken. Pure."""

from collections.abc import Iterable, Iterator, Sequence

from msgspec.structs import replace

from gpulayer.core.cluster.instances import describe_outcome
from gpulayer.core.cluster.jobs.dependencies import earlier_users
from gpulayer.core.cluster.serving.model_access import may_delay_update
from gpulayer.core.cluster.weights.source_jobs import outcome_for
from gpulayer.core.root_jobs import check_not_root
from gpulayer.core.views.dependencies import run_with_task
from gpulayer.core.views.resolve import (
    check_is_newest,
    check_is_no_guess,
    newest_named,
    own_named,
    resolve_job,
    resolve_number,
)
from gpulayer.model import ranges
from gpulayer.model.access.principal import Principal, submitter_of
from gpulayer.model.errors import InvalidRequest, NotFound, PermissionDenied, Refused
from gpulayer.model.ids import JobId
from gpulayer.model.jobs.files.weight_sources import NOTE_LENGTH_MAX, NOTES_MAX, UNKNOWN_WRITER, WeightSource, Writer
from gpulayer.model.jobs.job import JobSpec, git_state_of
from gpulayer.model.reasons.batches import DEPENDENCY, DEPENDENCY_FAILED
from gpulayer.model.reasons.queue import NEVER_FITS, QUOTA
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.scheduling.pool import measured_start
from gpulayer.model.serving.model_names import parse_model_name
from gpulayer.model.serving.plan_record import waiting_request
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.trees.job_paths import JobPath, has_short_form, is_job_path, job_paths_in, parse_job_path
from gpulayer.model.units import format_duration

# Between the leader's clock and that of the node or the file server.
_CLOCK_SLACK_SECONDS = 2.0


def resolve_source(state: ClusterState, reference: str, asker: Principal) -> str:
    """Return a job:// reference with the job's id, and any other as it is. Raises GpulayerError."""
    if not is_job_path(reference):
        return reference
    path = parse_job_path(reference)
    shown = path.shown(path.job)
    if not _names_a_job(state, path, asker):
        hint = "see gpulayer job list --all; begin a local path with ./"
        raise NotFound(f"{shown}: no job is named {path.job}", hint=hint, field="weights")
    job = resolve_job(state, path.job, asker)
    check_is_no_guess(state, path.job, job, asker)
    check_is_newest(state, path.job, job)
    if not asker.may_change(job.principal):
        who, whose = ("the role user", "your own") if asker.agent is None else ("an agent", "this token")
        message = f"{shown}: {who} can read the files of its own jobs only, and {job.name} is not one"
        raise PermissionDenied(message, hint=f"name a job of {whose}", field="weights")
    if job.spec.kind != "batch":
        raise Refused(f"{shown}: {job.name} is a service, so it has no results", hint="name a batch job")
    indices = job.spec.task_indices or (0, job.spec.replicas)
    example = path._replace(replica=indices[0]).shown(path.job)
    if job.tasks is not None and path.replica is None:
        raise Refused(f"{shown}: {job.name} is an array", hint=f"name one task, as in {example}")
    if not ranges.contains(indices, path.replica or 0):
        raise NotFound(f"{shown}: {job.name} has no replica or task {path.replica}", hint=f"use {example}")
    return path._replace(job=run_with_task(state, job, path.replica)).reference


def require_no_failed_source(state: ClusterState, references: Iterable[str]) -> None:
    """Raise Refused if the job of a resolved reference has ended without its files."""
    for path in job_paths_in(references):
        source = state.jobs[path.job]
        if (failure := _failure_of(source, path)) is not None:
            raise Refused(f"{path.shown(source.name)}: {failure.text}", hint=failure.hint)


def records_failure(state: ClusterState, spec: JobSpec, model: Job | None = None) -> bool:
    """Return whether a request for failed weights is committed before it is refused, so that its model remembers it.

    `model` is the job that is updated. A refused request must not replace an update that may still succeed.
    """
    has_other_update = model is not None and model.pending is not None
    return waiting_request(spec) is not None and not has_other_update


def _names_a_job(state: ClusterState, path: JobPath, asker: Principal) -> bool:
    """A prefix does not count, because the text may be a mistyped path or model."""
    return bool(path.job in state.jobs or newest_named(state, path.job) or resolve_number(state, path.job, asker))


def resolve_sources(
    state: ClusterState, spec: JobSpec, owner: str, agent: str | None = None, *, may_have_failed: bool = False
) -> JobSpec:
    needs = spec.requirements
    if not needs.has_job_paths:
        return spec
    asker = submitter_of(spec, owner, agent)
    weights = tuple(resolve_source(state, reference, asker) for reference in needs.weights)
    for path in job_paths_in(weights):
        check_not_root(state, state.jobs[path.job].spec, avoids_root=needs.avoids_root)
    if not may_have_failed:
        require_no_failed_source(state, weights)
    return replace(spec, requirements=replace(needs, weights=weights))


def resolve_model(state: ClusterState, text: str, asker: Principal, *, may_clash: bool = False) -> str:
    """Like `resolve_source`, for the argument of `serve`, in which A:B may also be a name in Ollama's library."""
    if not has_short_form(text):
        return resolve_source(state, text, asker)
    path = parse_job_path(text)
    try:
        name = parse_model_name(text)
    except InvalidRequest as error:
        if _names_a_job(state, path, asker):
            return resolve_source(state, path.reference, asker)
        hint = f"for a job's files, see gpulayer job list --all; for a model, {error.hint}"
        raise InvalidRequest(f"{error.message}, and no job is named {path.job}", hint=hint, field="model") from None
    # Neither another owner's job nor a service takes a model's name away.
    own = own_named(state, text.partition(":")[0], asker)
    if own is not None and own.spec.kind == "batch" and not may_clash:
        hint = f"use {own.name}:./{path.path} for the job's files, or {name._replace(alias='')} for the model"
        raise Refused(f"{text} is both a name in Ollama's library and a path of your job {own.name}", hint=hint)
    return text


def obstacle_to_weights(state: ClusterState, job: Job) -> Reason | None:
    """Return why a job's pending weights cannot be taken now. The code dependency_failed is final."""
    assert job.pending is not None
    running = []
    for path in job_paths_in(job.pending.spec.requirements.weights):
        source = state.jobs.get(path.job)
        if source is None:
            return DEPENDENCY_FAILED.reason(f"the job {path.job} has been removed", hint="submit it again")
        if outcome_for(source, path) is None:
            running.append(source)
        elif (failure := _failure_of(source, path)) is not None:
            return failure
    if running:
        return _waiting(running[0], "to succeed")
    for user in earlier_users(state, job):
        if may_delay_update(state, user, job) and not _cannot_start(user, job):
            reason = _waiting(user, "to end, because it uses the current weights")
            return replace(reason, hint=f"{reason.hint}; to update now, cancel that job")
    return None


def _cannot_start(user: Job, model: Job) -> bool:
    """Return whether a job waits for a change of its model, so that it and an update would wait for each other."""
    has_never_worked = model.scaling.failed_start is not None and measured_start(model) is None
    waits = user.models_wait
    is_too_large = not user.use_stage and waits is not None and waits.code in (NEVER_FITS.code, QUOTA.code)
    return not user.attempts and (model.is_parked or has_never_worked or is_too_large)


def _waiting(job: Job, what: str) -> Reason:
    return DEPENDENCY.reason(f"waiting for {job.name} {what}", hint=f"see `gpulayer job status {job.id}`")


def _failure_of(source: Job, path: JobPath) -> Reason | None:
    outcome = outcome_for(source, path)
    if outcome is None or outcome.result == "succeeded":
        return None
    task = "" if outcome is source.outcome else f".{path.replica}"
    how = "failed" if outcome.result == "failed" else f"was {outcome.result}"
    text = f"{source.name}{task} {how}: {describe_outcome(outcome):.300}"
    return DEPENDENCY_FAILED.reason(text, hint=f"see `gpulayer job logs {source.id}{task}`")


def credited(state: ClusterState, job: Job, path: JobPath, source: WeightSource, writer: Writer | None) -> WeightSource:
    """Return the `source` of an upload from `job`, in the name of the job that has written its weights."""
    if writer is None:
        return source
    if writer == UNKNOWN_WRITER:
        doubt = f"{source.shown} was there before that job started, so it may be an earlier job's"
        return replace(source, doubts=source.doubts or (doubt[:NOTE_LENGTH_MAX],))
    notes = (f"{source.shown} has only passed these weights on"[:NOTE_LENGTH_MAX], *source.notes)[:NOTES_MAX]
    first = state.jobs.get(JobId(writer.job))
    # A job can edit its record, and must not learn the commit of another account's job in that way.
    if first is None or not job.principal.may_change(first.principal):
        named = WeightSource(weights=source.weights, job=JobId(writer.job), name=writer.name, task=writer.task)
        return replace(named, path=source.path, notes=notes)
    first = state.jobs[run_with_task(state, first, writer.task)] if first.tasks is not None else first
    return source_of(first, path._replace(replica=writer.task), source.weights, notes)


def source_of(
    job: Job, path: JobPath, upload: str, notes: Sequence[str], written_at_utc: float | None = None
) -> WeightSource:
    """Return the record of an upload that was made from a path of this job."""
    commit, is_dirty = git_state_of(job.spec) or (None, False)
    return WeightSource(
        weights=upload,
        job=job.id,
        name=job.name,
        task=path.replica,
        path=path.path,
        commit=commit,
        is_dirty=is_dirty,
        notes=tuple(note[:NOTE_LENGTH_MAX] for note in notes[:NOTES_MAX]),
        doubts=tuple(doubt[:NOTE_LENGTH_MAX] for doubt in _doubts(job, path, written_at_utc))[:NOTES_MAX],
    )


def _doubts(job: Job, path: JobPath, written_at_utc: float | None) -> Iterator[str]:
    """Old files are no reason to refuse, because a job may keep a download or a conversion that it finds."""
    if written_at_utc is not None and written_at_utc < job.submitted_at_utc - _CLOCK_SLACK_SECONDS:
        age = format_duration(round(job.submitted_at_utc - written_at_utc))
        yield f"{path.shown(job.name)} was written {age} before that job was submitted, so it may be an earlier job's"
    for warning in job.warnings:
        is_of_task = not warning.replicas or ranges.contains(warning.replicas, path.replica or 0)
        if warning.code in ("code_changed", "code_unknown", "background_stopped") and is_of_task:
            yield f"in {job.name}, {warning.text}"
