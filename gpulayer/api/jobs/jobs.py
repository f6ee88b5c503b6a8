"""List jobs, and show or watch one. Nothing here changes a job.

For example, `gpulayer job wait train` opens a watch. After each change in the cluster, the watch computes the job's
view, which is cheap. Only if that differs from the last one does status_builder.py assemble a whole status to send.
"""

from collections.abc import AsyncIterator, Sequence
from functools import partial
from time import perf_counter
from typing import Annotated, TypeAlias

import trio
from msgspec import Meta, Struct
from msgspec.structs import replace
from starlette.requests import Request
from starlette.responses import Response

from gpulayer.api.http.caller import Caller
from gpulayer.api.http.ndjson import KEEPALIVE, Item, KeepaliveTimer, Stream
from gpulayer.api.http.operations import Content, operation
from gpulayer.api.http.request_context import (
    ViewFactory,
    caller_of_request,
    node_of,
    view_of,
    views_of,
)
from gpulayer.api.jobs.job_filters import JobFilter, mentions
from gpulayer.api.jobs.status_builder import status_of
from gpulayer.core.cluster.jobs.start_holds import is_watched, writing_utc
from gpulayer.core.views.dependencies import run_with_task
from gpulayer.core.views.resolve import check_replica, require_whole_spec, resolve_job
from gpulayer.core.views.status_types import JobView, ReplicaView
from gpulayer.model.ids import JobId
from gpulayer.model.jobs.batch import COMPLETIONS_MAX
from gpulayer.model.reasons.reason import Reason
from gpulayer.wire.api.job_spec import (
    spec_to_json,
)
from gpulayer.wire.api.jobs import (
    JobStatusJson,
    job_summary,
)
from gpulayer.wire.api.responses.job_actions import (
    JobsJson,
    SpecificationInForce,
)
from gpulayer.wire.api.schema import doc

# A busy node changes hundreds of times a second, and the view of a job with 10,000 replicas takes 0.1 s. A watcher
# therefore computes for at most a tenth of the time.
PAUSE_FACTOR = 9.0
# An array may change with every commit, and its failed tasks usually share one cause.
ARRAY_PAUSE_SECONDS = 0.1

ReplicaIndex: TypeAlias = Annotated[int, Meta(ge=0, le=COMPLETIONS_MAX - 1)]


class _ListQuery(JobFilter, frozen=True):
    limit: Annotated[int, Meta(ge=1, le=1000)] = 100
    match: Annotated[
        Annotated[str, Meta(max_length=200)],
        doc("Only the jobs with this text in their name, id, owner, kind, outcome, command, directory or nodes."),
    ] = ""
    # The submit index of the last job on the previous page. It is unique, and opaque to clients.
    cursor: Annotated[
        Annotated[int, Meta(ge=0, le=2**63 - 1)] | None,
        Meta(
            description="`next` of the previous page.", extra_json_schema={"type": "string", "pattern": "^[0-9]{1,18}$"}
        ),
    ] = None


class _StatusQuery(Struct, frozen=True):
    task: Annotated[ReplicaIndex | None, doc("For an array: include this task in `replicas`, whatever its state.")] = (
        None
    )
    earlier_runs: Annotated[bool, doc("If a rerun has skipped that task, show the run in which it succeeded.")] = False


@operation("GET", "/v1/jobs", role="read", users="all", served_by="leader_unless_stale", errors=(404, 409))
async def jobs(request: Request, query: _ListQuery) -> JobsJson:
    """List jobs, newest first."""
    current = view_of(request)
    caller = caller_of_request(request)
    jobs = query.select(current.state, caller, before=query.cursor)
    if query.match:
        jobs = [job for job in jobs if mentions(job, query.match, caller, current.node_names)]
    page = jobs[: query.limit]
    summaries = [
        job_summary(
            current.view_for(caller, job),
            job.spec,
            shows_command=caller.may_enter(job),
            queue_position=current.queue_position(job),
        )
        for job in page
    ]
    remaining = len(jobs) - len(page)
    return {"jobs": summaries, "next": str(page[-1].submitted_at_index) if remaining else None, "remaining": remaining}


@operation("GET", "/v1/jobs/{job}", role="read", users="all", served_by="leader_unless_stale", errors=(404,))
async def job_status(request: Request, query: _StatusQuery) -> JobStatusJson:
    """Show the status of a job and its replicas."""
    current = view_of(request)
    job = resolve_job(current.state, request.path_params["job"])
    if query.earlier_runs and job.tasks is not None:
        job = current.state.jobs[run_with_task(current.state, job, query.task)]
    also = () if query.task is None or job.tasks is None else (query.task,)
    for index in also:
        check_replica(job, index)
    status = await status_of(current, job, caller_of_request(request), is_latest_wanted=True, also=also)
    if (job.start_hold or is_watched(job)) and (span := writing_utc(current.state, job)):
        status["writing_utc"] = list(span)
    return status


@operation(
    "GET",
    "/v1/jobs/{job}/watch",
    role="read",
    users="all",
    responses={200: Content(stream=JobStatusJson)},
    errors=(404,),
)
async def watch(request: Request) -> Response:
    """Stream a job's status now and after every change, until the job has ended."""
    job = resolve_job(node_of(request).cluster.state, request.path_params["job"])
    return Stream(request, _statuses(views_of(request), job.id, caller_of_request(request)), of_leader=True)


async def _statuses(views: ViewFactory, job_id: JobId, caller: Caller) -> AsyncIterator[Sequence[Item]]:
    shown_last: JobView | None = None
    keepalive = KeepaliveTimer()
    while True:
        began = perf_counter()
        current = views.now()
        job = current.state.jobs.get(job_id)
        if job is None:
            return  # the job ended and was evicted
        view = _without_countdown(current.view_for(caller, job))
        is_news = view != shown_last
        took_seconds = perf_counter() - began
        if is_news:
            shown_last = view
            keepalive.reset()
            yield [Item.of(await status_of(current, job, caller))]
        if job.outcome is not None:
            return
        await trio.sleep(max(took_seconds * PAUSE_FACTOR, ARRAY_PAUSE_SECONDS if job.tasks else 0))
        if await keepalive.is_due_after(partial(views.node.changes.wait, current.version)):
            yield KEEPALIVE


def _without_countdown(view: JobView) -> JobView:
    """Remove the countdowns and ages, which change constantly, before two views are compared."""
    return replace(view, replicas=tuple(_without_seconds(replica) for replica in view.replicas))


def _without_seconds(replica: ReplicaView) -> ReplicaView:
    warning = replica.warning
    if warning is not None and warning.code.startswith("node_"):
        warning = Reason(code=warning.code)
    return replace(replica, next="", warning=warning)


@operation("GET", "/v1/jobs/{job}/spec", role="submit", users="own", served_by="log_replica", errors=(404, 409))
async def spec(request: Request) -> SpecificationInForce:
    """Return a job's current specification. Its environment may contain secrets."""
    job = resolve_job(node_of(request).cluster.state, request.path_params["job"])
    require_whole_spec(job)
    return spec_to_json(job.spec) | {"revision": job.revision}
