"""List what batch jobs have written to $GPULAYER_RESULT, with their code and their GPU-hours."""

import json
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Annotated

from msgspec import Meta
from starlette.requests import Request

from gpulayer.api.http.operations import operation
from gpulayer.api.http.request_context import ClusterView, caller_of_request, view_of
from gpulayer.api.jobs.job_filters import JobFilter
from gpulayer.api.jobs.unstored_results import results_of
from gpulayer.core.views.earlier_jobs import earlier_jobs
from gpulayer.core.views.job_status import is_waiting
from gpulayer.core.views.reported_results import ShownResult, first_result, indices_shown
from gpulayer.model import ranges
from gpulayer.model.jobs.job import JobSpec, git_state_of
from gpulayer.model.jobs.run.snapshot_paths import as_in_project, divided_snapshot, workdir_of_task
from gpulayer.model.state.cluster import Job
from gpulayer.model.state.replicas import Replica
from gpulayer.wire.api.jobs import JobStatusJson, ReportedValues, command_line
from gpulayer.wire.api.responses.reported_results import ResultRowJson, ResultRowsJson
from gpulayer.wire.api.schema import doc

ROWS_PER_PAGE = 1000
COMMAND_CHARS_MAX = 2000


class _Query(JobFilter, frozen=True):
    cursor: Annotated[
        Annotated[str, Meta(pattern=r"^[0-9]{1,18}\.[0-9]{1,6}$")] | None, doc("`next` of the previous page.")
    ] = None


@operation("GET", "/v1/reported-results", role="read", users="all", served_by="leader_unless_stale", errors=(404, 409))
async def reported_results(request: Request, query: _Query) -> ResultRowsJson:
    """List the results of the batch jobs whose output the caller may read, newest first, with a row for each task."""
    current = view_of(request)
    caller = caller_of_request(request)
    # A cursor has the submit index and the task of the page's first row.
    first_job, first_task = map(int, query.cursor.split(".")) if query.cursor else (current.state.index, 0)
    selected = query.select(current.state, caller, before=first_job + 1)
    jobs = (job for job in selected if job.spec.kind == "batch" and caller.may_enter(job))
    rows = (row for job in jobs for row in _rows_of(job, first_task if job.submitted_at_index == first_job else 0))
    page = list(islice(rows, ROWS_PER_PAGE))
    following = next(rows, None)

    results = await results_of(current, [(job, replica) for job, _, replicas in page for replica in replicas])
    described = {job.id: job for job, _, _ in page}
    commands = {id: _command_of(job.spec) for id, job in described.items()}
    documents = []
    for job, task, replicas in page:
        result = first_result([results[job.id, replica.index] for replica in replicas])
        documents.append(_row(current, job, task, result, commands[job.id]))
    cursor = None if following is None else f"{following[0].submitted_at_index}.{following[1] or 0}"
    return {"rows": documents, "next": cursor}


def _rows_of(job: Job, first_task: int) -> Iterator[tuple[Job, int | None, Sequence[Replica]]]:
    """Yield each row's job, its task, and the replicas that may have its result."""
    indices = indices_shown(job)
    if not indices:
        yield job, None, job.replicas
    for index in ranges.members(ranges.without(indices, (0, first_task)) if first_task else indices):
        yield job, index, (job.replica(index),)


def _command_of(spec: JobSpec) -> str:
    # Few commands name their snapshot, and to move a specification costs more than the rest of a row.
    names_snapshot = spec.snapshot is not None and any(spec.snapshot.directory in word for word in spec.argv)
    line = command_line(as_in_project(spec) if names_snapshot else spec, COMMAND_CHARS_MAX + 1)
    return line if len(line) <= COMMAND_CHARS_MAX else f"{line[:COMMAND_CHARS_MAX]}…"


def _row(current: ClusterView, job: Job, task: int | None, result: ShownResult, command: str) -> ResultRowJson:
    spec = job.spec
    commit, is_dirty = git_state_of(spec) or (None, True)
    changed_bundle = spec.bundle if is_dirty else None
    changes = changed_bundle if spec.code is None else spec.code.changes
    warnings = (
        each for each in job.warnings if task is None or not each.replicas or ranges.contains(each.replicas, task)
    )
    hours = gpu_hours_of(job, current.now_utc) if task is None else result.gpu_hours
    earlier = earlier_jobs(current.state, job, task)
    return {
        "id": job.id,
        "name": job.name,
        "task": task,
        "owner": job.owner or None,
        "agent": job.agent,
        "state": _state_of(job, task),
        "submitted_at_utc": job.submitted_at_utc,
        "ended_at_utc": _end_of(job, task),
        "command_line": command,
        "commit": commit,
        "changes": changes,
        "directory": spec.workdir if task is None else workdir_of_task(spec.workdir, divided_snapshot(spec), task),
        "project": None if spec.code is None else spec.code.project,
        "after": [{"id": each.id, "name": each.name, "task": each.task} for each in earlier],
        "warning_codes": sorted({each.code for each in warnings if each.code != "conda_build"}),
        "gpu_hours": hours and round(hours, 6),
        "result": _values_of(result),
        "final": result.is_final,
        "missing": result.is_missing,
        "note": result.note or None,
    }


def _state_of(job: Job, task: int | None) -> str:
    if task is None:
        outcome, waits = job.outcome, job.is_live and is_waiting(job)
    else:
        replica = job.replica(task)
        outcome, waits = replica.outcome, replica.assignment is None
    if outcome is not None:
        return outcome.result
    return "waiting" if waits else "running"


def _end_of(job: Job, task: int | None) -> float | None:
    """Return when the job has ended, or when the task's command has exited, if that is recorded."""
    if task is None:
        return job.ended_at_utc
    outcome = job.replica(task).outcome
    if outcome is None or outcome.exit is None:
        return None
    return outcome.exit.ended_at_utc or None


def gpu_hours_of(job: Job, now_utc: float) -> float | None:
    """Return None for an old job, whose time on its GPUs was not recorded."""
    is_unrecorded = not job.gpu_time.at_utc and job.spec.requirements.gpus_milli and job.attempts
    return None if is_unrecorded else round(job.gpu_time.hours_at(now_utc), 6)


def _values_of(result: ShownResult) -> ReportedValues:
    return json.loads(result.text) if result.text else None


async def add_results(current: ClusterView, job: Job, status: JobStatusJson, *, asks_nodes: bool) -> None:
    """Fill in the results of a batch job's status. A watch does not ask the nodes after each change."""
    shown = [job.replica(each["index"]) for each in status["replicas"]]
    replicas = [each for each in shown if asks_nodes or (job.tasks is None and each.outcome is not None)]
    results = await results_of(current, [(job, replica) for replica in replicas])
    for document in status["replicas"]:
        result = results.get((job.id, document["index"]), ShownResult())
        document["result"] = _values_of(result)
        document["result_note"] = result.note or None
    result = first_result(list(results.values()))
    # This field has no note, so an interrupted attempt's value must not pass for that of a success.
    is_outdated = status["state"] == "succeeded" and not result.is_final
    if job.tasks is None and not is_outdated:
        status["result"] = _values_of(result)
