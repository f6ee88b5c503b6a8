"""List batch jobs by number, requeue them and signal them, for Slurm's commands inside and outside a job.

Slurm knows a job by its *number*, and a task of an array as NUMBER_INDEX. For example, `squeue` in a job asks for the
list, and gets only that job's *siblings* (core/job_rights.py). Each listed job has *parts*, which describe its tasks.
`scancel --signal` reaches the leader, which forwards the signal to the node of each running instance.

A job's siblings are the batch jobs with the same owner and Unix account. A caller outside a job sees every numbered
job.
"""

import json
from bisect import bisect_right
from collections.abc import Iterator
from typing import Annotated, Literal

import trio
from msgspec import Meta, Struct
from starlette.requests import Request

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.caller import ACTOR, Caller
from gpulayer.api.http.operations import operation
from gpulayer.api.http.request_context import ClusterView, body_of, caller_of_request, node_of, view_of
from gpulayer.api.http.to_leader import ask_node, own_request
from gpulayer.core.cluster.commands import RequeueAttempts
from gpulayer.core.job_rights import is_sibling
from gpulayer.core.views.batch_parts import Part, parts_of
from gpulayer.core.views.resolve import resolve_job_or_replica
from gpulayer.core.views.status_types import has_started
from gpulayer.model import ranges
from gpulayer.model.errors import InvalidRequest, PermissionDenied, Refused
from gpulayer.model.ids import AttemptId
from gpulayer.model.jobs.names.job_numbers import numbers_of
from gpulayer.model.jobs.replicas.replica import Assignment
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.units import share
from gpulayer.runtime.process.job_socket import connect_to_steps
from gpulayer.runtime.process.sandbox.sandboxes import attempt_id
from gpulayer.wire.api.fields import Json
from gpulayer.wire.api.responses.batches import BatchesJson, BatchPartJson, NumberedBatchJson, ReachedJson
from gpulayer.wire.api.schema import doc

# A page ends after this many jobs, or after the job with which it has this many parts.
JOBS_PER_PAGE_MAX, PARTS_PER_PAGE_MAX = 1000, 5000
_TEXT_CHARS_MAX = 256
_SIGNAL_PATH = "/v1/local/signal"


class _ListQuery(Struct, frozen=True):
    numbers: Annotated[
        Annotated[str, Meta(pattern="^[0-9]{1,10}(,[0-9]{1,10}){0,499}$")] | None,
        doc("Only the jobs that have one of these numbers, separated by commas. A task's number selects its array."),
    ] = None
    id: Annotated[Annotated[str, Meta(max_length=64)] | None, doc("Only the job with this id.")] = None
    state: Literal["live", "all"] = "live"
    mine: Annotated[bool, doc("Only the caller's own jobs.")] = False
    cursor: Annotated[Annotated[int, Meta(ge=0, le=2**63 - 1)], doc("`next` of the previous page.")] = 0


@operation("GET", "/v1/batches", role="read", users="all", jobs="siblings")
async def batches(request: Request, query: _ListQuery) -> BatchesJson:
    """List the batch jobs that have a number, oldest first, with the state of each task."""
    current = view_of(request)
    caller = caller_of_request(request)
    found = _selected(current.state, caller, query)
    page = list[NumberedBatchJson]()
    parts = 0
    for job in found:
        page.append(_batch_to_json(current, job, caller))
        parts += len(page[-1]["parts"])
        is_full = len(page) == JOBS_PER_PAGE_MAX or parts >= PARTS_PER_PAGE_MAX
        if is_full and job is not found[-1]:
            return {"jobs": page, "next": str(job.submitted_at_index)}
    return {"jobs": page, "next": None}


def _selected(state: ClusterState, caller: Caller, query: _ListQuery) -> list[Job]:
    """Return the jobs after the cursor that match the query, oldest first. A job sees only its siblings."""
    jobs = state.jobs.values() if query.state == "all" else state.live_jobs()
    found = [job for job in jobs if job.number and job.spec.kind == "batch" and job.submitted_at_index > query.cursor]
    if caller.job is not None:
        found = [job for job in found if is_sibling(state.jobs[caller.job.replica.job], job)]
    if query.id is not None:
        found = [job for job in found if job.id == query.id]
    if query.mine:
        found = [job for job in found if caller.owns(job)]
    if query.numbers is not None:
        wanted = ranges.of(sorted(set(map(int, query.numbers.split(",")))))
        found = [job for job in found if _has_any(wanted, numbers_of(job))]
    return sorted(found, key=lambda job: job.submitted_at_index)


def _has_any(wanted: ranges.Ranges, block: range) -> bool:
    following = bisect_right(wanted, block.start)
    return ranges.contains(wanted, block.start) or (following < len(wanted) and wanted[following] < block.stop)


def _batch_to_json(current: ClusterView, job: Job, caller: Caller) -> NumberedBatchJson:
    spec = job.spec
    env = dict(job.spec.env) if job.spec.slurm else {}
    nodes = spec.replicas if job.tasks is None else 1
    may_read_spec = caller.role != "read" and caller.may_enter(job)
    return {
        "id": job.id,
        "name": job.name,
        "number": job.number,
        "title": env.get("SLURM_JOB_NAME", job.name)[:_TEXT_CHARS_MAX],
        "owner": job.owner,
        "partition": env.get("SLURM_JOB_PARTITION", "")[:_TEXT_CHARS_MAX] or None,
        "workdir": spec.workdir if may_read_spec else None,
        "submitted_at_utc": job.submitted_at_utc,
        "timeout_seconds": spec.timeout_seconds,
        "nodes": nodes,
        "cpus": share(spec.requirements.cpus_milli * nodes),
        "gpus": share(spec.requirements.gpus_milli * nodes),
        "parts": [_part_to_json(current, each) for each in parts_of(job, current.statuses)],
    }


def _part_to_json(current: ClusterView, part: Part) -> BatchPartJson:
    return {
        "tasks": ranges.formatted(part.tasks) or None,
        "state": part.state,
        "reason": part.reason or None,
        "addresses": [current.state.nodes[each].advertise for each in part.nodes if each in current.state.nodes],
        "started_at_utc": part.started_at_utc,
        "ended_at_utc": part.ended_at_utc,
        "exit_code": None if part.exit is None else part.exit.code,
        "signal": None if part.exit is None else part.exit.signal,
        "restarts": part.restarts,
    }


@operation(
    "POST", "/v1/jobs/{job}/requeue", role="submit", users="own", jobs="self", status=202, errors=(404, 409, 507)
)
async def requeue(request: Request) -> ReachedJson:
    """Stop a running job from sbatch, or one task of it, and start it again with the files that it leaves.

    From a job's socket, it always means the calling attempt, with its gang.
    """
    node = node_of(request)
    own = caller_of_request(request).job
    job, index = _slurm_job(request)
    if own is None:
        attempts = tuple((each.replica.index, each.attempt) for each in _running(view_of(request), job, index))
    elif index in (None, own.replica.index):
        attempts = ((own.replica.index, own.attempt),)
    else:
        raise PermissionDenied("a task can requeue only itself", hint="use $SLURM_JOB_ID")
    await node.cluster.propose(RequeueAttempts(job=job.id, attempts=attempts))
    return {"id": job.id, "name": job.name, "replicas": [each for each, _ in attempts]}


class SignalBody(Struct, frozen=True):
    signal: Annotated[
        Literal["HUP", "INT", "QUIT", "ABRT", "USR1", "USR2", "ALRM", "TERM", "CONT", "STOP", "TSTP", "URG", "XCPU"],
        doc("Its name."),
    ]
    target: Annotated[
        Literal["steps", "script", "all"], doc("The tasks of srun, the script, or both and the script's programs.")
    ] = "steps"


@operation("POST", "/v1/jobs/{job}/signal", role="submit", users="own", jobs="siblings", errors=(404, 409))
async def send_signal(request: Request, body: SignalBody) -> ReachedJson:
    """Send a signal to a running job from sbatch, or to one task of it."""
    current = view_of(request)
    (job, index) = _slurm_job(request)
    if not (instances := list(_running(current, job, index))):
        raise Refused(f"{job.name} is not running", hint=f"see gpulayer job status {job.name}")
    for instance in instances:
        if instance.node == current.node.node_id:
            await _signal_here(current.node, instance.id, body)
            continue
        head = own_request(
            "POST", f"{_SIGNAL_PATH}/{instance.id}", body_of(request), user=caller_of_request(request).name
        )
        await ask_node(current.node.peers, instance.node, head)
    return {"id": job.id, "name": job.name, "replicas": [instance.replica.index for instance in instances]}


@operation("POST", _SIGNAL_PATH + "/{job}", role="peer", served_by="any_node")
async def peer_signal(request: Request, body: SignalBody) -> Json:
    """Send a signal to an attempt on this node."""
    if (attempt := attempt_id(request.path_params["job"])) is None:
        raise InvalidRequest("the request names no attempt", hint="report this as a bug")
    await _signal_here(node_of(request), attempt, body)
    return {}


async def _signal_here(node: NodeFacade, attempt: AttemptId, body: SignalBody) -> None:
    """Ask the job's runner, which alone knows the tasks (runners/slurm_job/step_server.py)."""
    line = json.dumps({"op": "signal", "signal": f"SIG{body.signal}", "target": body.target}).encode() + b"\n"
    try:
        with await trio.to_thread.run_sync(connect_to_steps, node.replicas.supervisor.sandbox_path(attempt)) as runner:
            runner.send(line)  # a new connection has room for it
    except OSError as error:
        message = f"cannot signal {attempt} on {node.node_name}: {error.strerror}"
        raise Refused(message, hint="it may be starting or ending; try again") from error
    node.replicas.report_access(
        attempt, "replica.signalled", f"sent SIG{body.signal}", by=ACTOR.get(), is_frequent=True
    )


def _slurm_job(request: Request) -> tuple[Job, int | None]:
    job, index = resolve_job_or_replica(node_of(request).cluster.state, request.path_params["job"])
    if not job.spec.slurm or job.stopping is not None:
        problem = "was not submitted with sbatch" if job.stopping is None else "is stopping or has ended"
        raise Refused(f"{job.name} {problem}", hint=f"see gpulayer job status {job.name}")
    return job, index


def _running(current: ClusterView, job: Job, index: int | None) -> Iterator[Assignment]:
    """Yield the attempts whose command has started. The sandboxes of the others lack the files for a requeue."""
    started = {each.index for each in current.view(job).replicas if has_started(each)}
    for replica in job.replicas if index is None else (job.replica(index),):
        if replica.index in started and replica.assignment is not None and replica.outcome is None:
            yield replica.assignment
