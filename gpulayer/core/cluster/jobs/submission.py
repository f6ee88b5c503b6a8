"""Apply the submission of a job, and changes to how a batch job is queued.

The API has checked the request, but the state may have changed before the commit. So whatever depends on other jobs or
on limits is decided here.

For example, alice submits eval with `--after train`. It gets a free name, and is *admitted*: its secrets exist, and it
is within her limits. It then gets a number, and is registered as a dependent of train, whose end releases it. If the
request is repeated with its Idempotency-Key, the stored *answer* names the same job, and nothing changes.
"""

from typing import Any

from msgspec.structs import replace

from gpulayer.core.cluster import commands as cmd
from gpulayer.core.cluster.access.agent_rights import refusal_of_work
from gpulayer.core.cluster.access.secrets import obstacle_to_secrets, pinned
from gpulayer.core.cluster.applied import Accepted, Applied, Rejected, event_of, free_name, name_in_use, rejected
from gpulayer.core.cluster.checkpoints.resumption import resumed
from gpulayer.core.cluster.gateway.exposure import exposure_conflict
from gpulayer.core.cluster.gateway.keys import with_keys_bound
from gpulayer.core.cluster.jobs.dependencies import (
    awaiting,
    following,
    outcome_for,
    pending_for,
    predecessor_of,
    with_dependent,
    with_pending,
)
from gpulayer.core.cluster.jobs.rerun_warnings import rerun_warnings
from gpulayer.core.cluster.jobs.termination import after_end_of, finish
from gpulayer.core.cluster.scheduling.owner_limits import obstacle_to_queue, within_limits
from gpulayer.core.cluster.scheduling.teams import obstacle_to_update
from gpulayer.core.cluster.services.used_services import with_used
from gpulayer.core.cluster.weights.missing_updates import refusal_of_use, warnings_of_use
from gpulayer.core.cluster.weights.renewed_updates import as_rerun, renewed
from gpulayer.model import history, ranges
from gpulayer.model.access.port_switches import closes_by_access
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.ids import NAME_PATTERN, JobId, TokenId
from gpulayer.model.jobs.files.pending_weights import sources_of
from gpulayer.model.jobs.files.save_time import save_seconds_max
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.names.job_numbers import block_size, numbered
from gpulayer.model.jobs.services.access_options import access_of
from gpulayer.model.jobs.services.used_models import NOT_LOADED
from gpulayer.model.scheduling.autoscaling import within_range
from gpulayer.model.scheduling.memory_policy import with_counted_limit
from gpulayer.model.shared_map import shared
from gpulayer.model.state.cluster import ClusterState, IdempotentResult, Job
from gpulayer.model.state.event import Event
from gpulayer.model.state.replicas import Replica, Tasks
from gpulayer.model.state.stored_job import AwaitedTasks
from gpulayer.model.units import counted

# The options that can change while a batch job is live.
BATCH_UPDATES = ("parallelism", "priority", "preemptible", "timeout_seconds")


def submit_by_request(state: ClusterState, command: cmd.SubmitJob) -> Applied:
    """Submit a job, but refuse it if a model in its `--uses` has missed its owner's latest update of the weights.

    A schedule's run skips this check, because nobody could act on the refusal.
    """
    applied = submit_job(state, command)
    is_new = command.job in applied.state.jobs and command.job not in state.jobs
    if not is_new:
        return applied
    refusal = refusal_of_use(state, command.owner, applied.state.jobs[command.job].spec, state.time_utc)
    return applied if refusal is None else Applied(state=state, result=refusal)


def submit_job(state: ClusterState, command: cmd.SubmitJob) -> Applied:
    key = command.idempotency_key
    answer = state.answers.get(key) if key else None
    if answer is not None:
        return _replayed(state, command, answer)
    if isinstance(job := _job_of(state, command), Rejected):
        return Applied(state=state, result=job)
    state, job = _with_number(with_keys_bound(state, job), job)
    if key:
        kept = IdempotentResult(at_utc=state.time_utc, request_digest=command.request_digest, job=job.id)
        state = replace(state, answers=shared(state.answers).changed({key: kept}))
    text = f"{job.spec.kind} {job.name} submitted with {counted(job.size, 'replica' if job.tasks is None else 'task')}"
    if job.resumes is not None:
        text += f", to resume {job.resumes}"
    submitted = event_of(state, "job.submitted", text, job=job.id, data=(("name", job.name), ("revision", "1")))
    state, job, events = _with_dependencies(state, job)
    applied = finish(state, job, (submitted, *events))
    if job.first_run is None or job.stopping is not None:
        return applied
    state, events = renewed(applied.state, applied.state.jobs[job.id])
    return replace(applied, state=state, events=(*applied.events, *events))


def _job_of(state: ClusterState, command: cmd.SubmitJob) -> Job | Rejected:
    """Return the job that a command creates, or why the state does not allow it."""
    if not NAME_PATTERN.fullmatch(command.job):
        return Rejected(code="invalid_request", message=f"invalid job id {command.job!r}")
    if command.job in state.jobs:
        return Rejected(code="refused", message=f"job id {command.job} is already in use", hint="submit the job again")
    if (refusal := refusal_of_work(state, command.agent)) is not None:
        return refusal
    if isinstance(spec := _spec_of(state, command), Rejected):
        return spec

    job = new_job(state, command.job, spec, command.indices, owner=command.owner, agent=command.agent)
    job = _with_current_rules(state, job)
    if spec.used_models:
        job = replace(job, models_wait=NOT_LOADED, warnings=warnings_of_use(state, spec))
    job = _with_earlier_run(state, command, job)
    if command.begin_utc > 0:
        job = replace(job, begin_utc=command.begin_utc)
    return job if command.resumes is None else resumed(state, command, job)


def _spec_of(state: ClusterState, command: cmd.SubmitJob) -> JobSpec | Rejected:
    """Return the specification that the job gets, or why the state does not allow it."""
    if isinstance(name := _name_of(state, command), Rejected):
        return name
    if isinstance(spec := admitted(state, command.owner, command.spec.named(name)), Rejected):
        return spec
    if spec.kind == "batch" and isinstance(spec := with_used(state, command.owner, spec, command.agent), Rejected):
        return spec
    if (conflict := exposure_conflict(state, command.job, spec)) is not None:
        return conflict
    if spec.is_autoscaled:
        spec = replace(spec, replicas=within_range(spec, spec.replicas))
    if not ranges.is_valid(command.indices, spec.completions or 0):
        return Rejected(code="invalid_request", message=f"{name} does not have the requested tasks")
    if (obstacle := obstacle_to_wait(state, spec) or obstacle_to_queue(state, command.owner)) is not None:
        return obstacle
    return pinned(state, command.owner, spec)


def _with_earlier_run(state: ClusterState, command: cmd.SubmitJob, job: Job) -> Job:
    """Link a rerun or a variant to the job that it repeats, and warn if their inputs may differ."""
    if command.rerun_of is not None:
        job = as_rerun(state, job, command.rerun_of)
    if command.variant_of is not None:
        job = replace(as_rerun(state, job, command.variant_of), first_run=None)
    repeated = command.rerun_of or command.variant_of
    if repeated is None or repeated not in state.jobs or not history.warns_about_reruns(state):
        return job
    return replace(job, warnings=job.warnings + rerun_warnings(state, state.jobs[repeated], job.spec))


def _with_current_rules(state: ClusterState, job: Job) -> Job:
    """Record in a new job which of the newer rules apply to it. Jobs from before an upgrade keep their behaviour."""
    spec = job.spec
    if spec.kind == "batch" and history.outlasts_outages(state):
        job = replace(job, outlasts_outages=True)
    if spec.kind == "service" and history.records_declared_access(state):
        job = replace(job, declared_access=tuple(sorted(access_of(spec))))
    if spec.kind == "service":
        job = replace(job, closes_by_access=closes_by_access(state))
    if spec.can_resume and history.limits_saves(state):
        limit = state.policy.limit(job.owner, "max_stop_grace_seconds")
        job = replace(job, save_seconds_max=save_seconds_max(spec, limit))
    if state.policy.limits_memory:
        job = replace(job, is_under_memory_policy=True)
    return job


def _name_of(state: ClusterState, command: cmd.SubmitJob) -> str | Rejected:
    """Return the job's name. One that is in use gets a number, unless the user has chosen it."""
    name = command.spec.name
    if not command.name_is_derived:
        return name_in_use(state, command.spec, command.owner, command.agent) or name
    # The URL of an exposed service is global, so its name must differ from those of all owners.
    if name_in_use(state, command.spec, "" if command.spec.is_exposed else command.owner, command.agent) is None:
        return name
    return free_name(state.job_table.live_names, name, first=state.job_table.lowest_suffix(name))


def _with_dependencies(state: ClusterState, job: Job) -> tuple[ClusterState, Job, tuple[Event, ...]]:
    """Register a new job with the live jobs that it waits for, and apply the outcomes of those that have ended."""
    events: tuple[Event, ...] = ()
    for id, _ in job.awaited:
        other = state.jobs[id]
        outcome = outcome_for(job.spec, other)
        # A singleton waits for the end of its predecessor, also if the task that it runs after has succeeded.
        if other.is_live and (outcome is None or outcome.result == "succeeded"):
            state = with_dependent(state, id, job.id)
        elif job.stopping is None:
            job, more = after_end_of(state, other, job)
            events += more
    for each in job.awaited_tasks:
        state = with_dependent(state, each.job, job.id)
    return state, job, events


def _with_number(state: ClusterState, job: Job) -> tuple[ClusterState, Job]:
    if not history.numbers_jobs(state):  # older entries must replay as they did
        return state, job
    number, free_end = numbered(state, job.spec)
    if number:
        state = replace(state, next_job_number=number + block_size(job.spec), free_job_numbers_end=free_end)
    return state, replace(job, number=number)


def admitted(state: ClusterState, owner: str, spec: JobSpec, before: JobSpec | None = None) -> JobSpec | Rejected:
    """Return the specification as this owner may have it, or why they cannot."""
    if spec.notify is not None and spec.notify not in (*state.destinations, before and before.notify):
        message = f"notify: there is no destination {spec.notify}"
        return Rejected(code="not_found", message=message, hint="see gpulayer notification list", field="notify")
    spec = with_counted_limit(state, spec, before)
    return obstacle_to_secrets(state, owner, spec) or within_limits(state, owner, spec, before)


def new_job(
    state: ClusterState,
    id: JobId,
    spec: JobSpec,
    indices: ranges.Ranges = (),
    *,
    owner: str = "",
    agent: TokenId | None = None,
) -> Job:
    """Return a job as it is submitted to `state`, which must have its dependencies."""
    others = (state.jobs[JobId(each)] for each in dict.fromkeys((*spec.after, *spec.after_any)))
    job = Job(
        id=id,
        name=spec.name,
        revision=1,
        spec=spec,
        owner=owner,
        agent=agent,
        submitted_at_utc=state.time_utc,
        submitted_at_index=state.index,
        replicas=() if spec.completions else tuple(Replica(index=index) for index in range(spec.replicas * spec.ranks)),
        tasks=Tasks(pending=indices or spec.task_indices) if spec.completions else None,
        awaited=tuple((each.id, each.name) for each in others if _holds_back(each, spec)),
    )
    for other in (state.jobs[JobId(each)] for each in spec.after_each):
        awaited = AwaitedTasks(job=other.id, name=other.name, indices=indices or spec.task_indices)
        job = following(other, replace(job, awaited_tasks=(*job.awaited_tasks, awaited)))
    if job.serving.is_placeholder:
        job = with_pending(state, job, pending_for(state, spec, job.revision))
    return awaiting(job, predecessor_of(state, job))


def _holds_back(other: Job, spec: JobSpec) -> bool:
    outcome = outcome_for(spec, other)
    return outcome is None or (outcome.result != "succeeded" and other.id in spec.after)


def obstacle_to_wait(state: ClusterState, spec: JobSpec) -> Rejected | None:
    """Return why a job cannot wait for the jobs whose ids are in `spec.dependencies`."""
    if spec.after_each and spec.completions is None:
        return Rejected(code="invalid_request", message="after_each: the job is not an array", hint="use after")
    for id in (*spec.dependencies, *sources_of(spec)):
        other = state.jobs.get(JobId(id))
        if other is None:
            return Rejected(code="not_found", message=f"after: job {id} not found", hint="see gpulayer job list --all")
        if other.spec.kind != "batch":
            message = f"after: {other.name} is a service, which is not expected to end"
            return Rejected(code="refused", message=message, hint="name a batch job")
    return None


def update_batch(state: ClusterState, command: cmd.UpdateBatch) -> Applied:
    job = state.jobs.get(command.job)
    if job is None or job.spec.kind != "batch":
        return rejected(state, "not_found", f"batch job {command.job} not found", "see gpulayer job list")
    if job.stopping is not None:
        how = "is stopping" if job.is_live else "has ended"
        return rejected(state, "refused", f"job {job.name} {how}", f"run it again with gpulayer job rerun {job.name}")
    wanted: dict[str, Any] = {name: getattr(command, name) for name in BATCH_UPDATES}
    wanted["timeout_seconds"] = job.spec.timeout_seconds if command.timeout_seconds is None else None
    if command.timeout_seconds:
        wanted["timeout_seconds"] = command.timeout_seconds
    try:
        spec = replace(job.spec, **wanted)
    except InvalidRequest as error:
        return rejected(state, error.code, error.message, error.hint)
    allowed = obstacle_to_update(state, job, spec) or within_limits(state, job.owner, spec, job.spec)
    if isinstance(allowed, Rejected):
        return Applied(state=state, result=allowed)
    spec = allowed
    wanted = {name: getattr(allowed, name) for name in wanted}
    data = tuple((name, str(value)) for name, value in wanted.items() if value != getattr(job.spec, name))
    text = f"{job.name} updated: " + ", ".join(f"{name} {value}" for name, value in data)
    events = (event_of(state, "job.updated", text, job=job.id, data=data),) if data else ()
    return finish(state, replace(job, spec=spec), events)


def _replayed(state: ClusterState, command: cmd.SubmitJob, answer: IdempotentResult) -> Applied:
    if answer.request_digest != command.request_digest:
        return rejected(
            state,
            "idempotency_conflict",
            f"Idempotency-Key {command.idempotency_key} was already used for a different request, which created "
            f"job {answer.job}",
            "use a new key for each new request",
        )
    first = state.jobs.get(answer.job)
    name = first.name if first else command.spec.name
    return Applied(state=state, result=Accepted(job=answer.job, name=name, replayed=True))
