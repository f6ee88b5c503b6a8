"""Submit, list, inspect, watch, cancel, restart and scale jobs."""

import re
from collections.abc import AsyncIterator, Mapping, Sequence
from functools import partial
from secrets import token_bytes
from time import perf_counter
from typing import Annotated, TypeAlias

import trio
from msgspec import Meta, Struct
from msgspec.structs import replace
from starlette.requests import Request
from starlette.responses import Response

from gpulayer.api.access.agent_tokens import check_private_weights
from gpulayer.api.access.secrets import require_secrets
from gpulayer.api.access.user_jobs import check_bundle, check_options, for_user, with_model_rights
from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.caller import Caller
from gpulayer.api.http.feature_gate import require_level
from gpulayer.api.http.ndjson import KEEPALIVE, Item, KeepaliveTimer, Stream
from gpulayer.api.http.operations import Content, operation
from gpulayer.api.http.request_context import (
    ClusterView,
    ViewFactory,
    body_of,
    caller_of_request,
    json_response,
    node_of,
    view_of,
    views_of,
)
from gpulayer.api.jobs import early_retries
from gpulayer.api.jobs.job_filters import JobFilter
from gpulayer.api.jobs.replica_owner import AttemptDetails
from gpulayer.api.jobs.reported_results import add_results, gpu_hours_of
from gpulayer.api.scheduling.explain import dry_run, resolved, with_checked_models
from gpulayer.api.scheduling.queue_limit import propose_submit
from gpulayer.api.services.stops import stop_command
from gpulayer.api.transfers.bundle_copies import require_stored
from gpulayer.api.weights.missing_updates import refuse_if_failed
from gpulayer.api.weights.weight_sets import with_pinned_weights
from gpulayer.core.cluster.access.agent_rights import within_bounds
from gpulayer.core.cluster.applied import Rejected, error_of, name_in_use
from gpulayer.core.cluster.commands import ParkJob, RestartReplicas, ScaleJob, StopJob, SubmitJob
from gpulayer.core.cluster.gateway.exposure import check_relayed_port
from gpulayer.core.cluster.jobs.job_control import obstacle_to_restart
from gpulayer.core.cluster.jobs.protection import is_protected_at_end
from gpulayer.core.cluster.jobs.shared_directory import is_shared
from gpulayer.core.cluster.jobs.submission import admitted
from gpulayer.core.cluster.serving.model_access import jobs_keeping, old_weights_warning
from gpulayer.core.cluster.weights.missing_updates import refusal_of_use
from gpulayer.core.job_rights import as_submitted_by
from gpulayer.core.placement.explainer import Explainer
from gpulayer.core.replica.start_errors import start_error
from gpulayer.core.views import idle_reservations
from gpulayer.core.views.batches import reason_of_budget
from gpulayer.core.views.dependencies import run_with_task
from gpulayer.core.views.hints import with_hint
from gpulayer.core.views.open_replicas import is_port_known, port_warning
from gpulayer.core.views.outlook import with_outlook
from gpulayer.core.views.resolve import check_replica, name_clash, own_named, resolve_job, resolve_job_or_replica
from gpulayer.core.views.snapshots import with_earlier_snapshots
from gpulayer.core.views.status_types import JobView, ReplicaView
from gpulayer.core.views.submit_notes import notes_on
from gpulayer.core.weights.job_sources import records_failure
from gpulayer.model import ids
from gpulayer.model.access.principal import Principal
from gpulayer.model.errors import InvalidRequest, Refused
from gpulayer.model.ids import AttemptId, JobId, ReplicaId
from gpulayer.model.jobs.batch import COMPLETIONS_MAX
from gpulayer.model.jobs.git import GIT_HEADER, GIT_PATTERN
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.limits import REPLICAS_MAX
from gpulayer.model.jobs.retention import PROTECTED_DAYS
from gpulayer.model.nodes.node_view import Table
from gpulayer.model.reasons.commands import CANCELLED, RESTART_REQUESTED
from gpulayer.model.reasons.exits import EXIT_ZERO
from gpulayer.model.reasons.gpus import GPU_BROKEN
from gpulayer.model.reasons.health import TOO_BUSY
from gpulayer.model.reasons.queue import QUEUED
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.scheduling.reserved_rooms import rooms_held_by
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.features import level_of
from gpulayer.model.trees.job_paths import is_job_path
from gpulayer.wire.api.description import Utc
from gpulayer.wire.api.fields import shown
from gpulayer.wire.api.job_spec import (
    IDEMPOTENCY_KEY,
    SubmitRequest,
    checked_idempotency_key,
    parse_submit,
    spec_to_json,
)
from gpulayer.wire.api.jobs import (
    JobStatusJson,
    ReasonJson,
    autoscaling_to_json,
    full_status,
    job_summary,
    reason_to_json,
    with_check_output,
    without_private,
)
from gpulayer.wire.api.outlook import jobs_of_rooms, other_job, outlook_to_json
from gpulayer.wire.api.request_structs import hint
from gpulayer.wire.api.responses.explain import DryRunJson
from gpulayer.wire.api.responses.job_actions import (
    CancelledJson,
    JobsJson,
    RestartedJson,
    ScaledJson,
    SpecificationInForce,
    StoppedJson,
    SubmittedJson,
)
from gpulayer.wire.api.schema import doc
from gpulayer.wire.api.updates import CancelBody

# A status shows the last output of at most this many replicas, because each needs a read of log files.
REPLICAS_WITH_LINES_MAX = 16
# A busy node changes hundreds of times a second, and the view of a job with 10,000 replicas takes 0.1 s. A watcher
# therefore computes for at most a tenth of the time.
PAUSE_FACTOR = 9.0
# An array may change with every commit, and its failed tasks usually share one cause.
ARRAY_PAUSE_SECONDS = 0.1
TASKS_WITH_LINES_MAX = 3

_Index: TypeAlias = Annotated[int, Meta(ge=0, le=COMPLETIONS_MAX - 1)]


class SubmitQuery(Struct, frozen=True):
    dry_run: Annotated[bool, doc("Report the placement without submitting.")] = False
    begin_utc: Annotated[Utc, doc("Keep the job out of the queue until this time.")] = 0.0


_KEY = {
    "type": "string",
    "pattern": f"^{IDEMPOTENCY_KEY.pattern}$",
    "description": "Repeating a request with the same key within 24 hours creates no second job.",
}
KEY_HEADER = {"Idempotency-Key": _KEY}
GIT_HEADERS = {
    GIT_HEADER: {
        "type": "string",
        "description": "The commit of the bundle's directory, with -dirty if its files differ. Ignored if malformed.",
    }
}
SUBMIT_RESPONSES = {
    200: Content(json=(DryRunJson, SubmittedJson), description="A dry run, or a replayed result."),
    201: Content(json=SubmittedJson, headers=("Location",), description="The job is committed."),
}


class _ListQuery(JobFilter, frozen=True):
    limit: Annotated[int, Meta(ge=1, le=1000)] = 100
    # The submit index of the last job on the previous page. It is unique, and opaque to clients.
    cursor: Annotated[
        Annotated[int, Meta(ge=0, le=2**63 - 1)] | None,
        Meta(
            description="`next` of the previous page.", extra_json_schema={"type": "string", "pattern": "^[0-9]{1,18}$"}
        ),
    ] = None


class _StatusQuery(Struct, frozen=True):
    task: Annotated[_Index | None, doc("For an array: include this task in `replicas`, whatever its state.")] = None
    earlier_runs: Annotated[bool, doc("If a rerun has skipped that task, show the run in which it succeeded.")] = False


class RestartBody(Struct, frozen=True):
    replicas: Annotated[
        Annotated[tuple[_Index, ...], Meta(min_length=1, max_length=REPLICAS_MAX)] | None,
        doc("Replica indexes. Default: all that are running."),
    ] = None


class ScaleBody(Struct, frozen=True):
    replicas: Annotated[int, Meta(ge=0, le=REPLICAS_MAX), hint(f"use 1 to {REPLICAS_MAX}, or 0 to park the service")]


class StopBody(Struct, frozen=True):
    replica: Annotated[_Index, hint('give an index, as in {"replica": 0}; gpulayer job cancel stops all replicas')]
    shrink: Annotated[bool, doc("Do not replace it.")] = False


@operation(
    "POST",
    "/v1/jobs",
    role="submit",
    users="all",
    agents=True,
    jobs="siblings",
    raw_body="Specification",
    headers=KEY_HEADER | GIT_HEADERS,
    responses=SUBMIT_RESPONSES,
    errors=(404, 409, 507),
)
async def submit(request: Request, query: SubmitQuery) -> DryRunJson | Response:
    """Submit a job, or ask where it would be placed now."""
    return await submit_job(request, query, parse_submit(body_of(request)))


async def submit_job(request: Request, query: SubmitQuery, asked: SubmitRequest) -> DryRunJson | Response:
    node = node_of(request)
    caller = caller_of_request(request)
    key = _idempotency_key(request)
    check_options(request, asked.spec)
    # A replay must not depend on nodes and jobs that may be gone by now.
    spec = for_user(asked.spec, caller.user)
    spec = with_model_rights(spec, caller, caller.name)
    if caller.job is not None:
        parent = node.cluster.state.jobs[caller.job.replica.job]
        spec = as_submitted_by(parent.spec, spec, has_account=caller.job_has_account)
    may_have_failed = not query.dry_run and records_failure(node.cluster.state, spec)
    if query.dry_run or key not in node.cluster.state.answers:
        spec = within_bounds(node.cluster.state, caller.agent, spec)
        spec = resolved(node.cluster.state, spec, caller.name, caller.agent, may_have_failed=may_have_failed)
        spec = with_earlier_snapshots(node.cluster.state, spec)
        spec = with_checked_models(node.cluster.state, spec, caller.name, caller.agent)
        check_relayed_port(spec.expose_port, node.service_ports, node.cluster.state.feature_level)
    if query.dry_run:
        in_use = None if asked.name_is_derived else name_in_use(node.cluster.state, spec, caller.name, caller.agent)
        if in_use is not None:
            raise error_of(in_use)
        # The state's own time stands still while nothing is committed.
        if (refusal := refusal_of_use(node.cluster.state, caller.name, spec, node.cluster.time_utc())) is not None:
            raise error_of(refusal)
        require_level(node, spec, node.cluster.state.feature_level)
        require_secrets(node, caller.name, spec)
        if isinstance(allowed := admitted(node.cluster.state, caller.name, spec), Rejected):
            raise error_of(allowed)
        spec = allowed
        local = [each for each in spec.requirements.weights if each.startswith(("file://", "job://"))]
        return dry_run(node, await with_pinned_weights(node, spec, caller.name, local), caller.name)
    await check_bundle(request, spec)
    if key not in node.cluster.state.answers:
        spec = await with_pinned_weights(node, spec, caller.name, list(filter(is_job_path, spec.requirements.weights)))
        await check_private_weights(node, caller, spec)
    command = SubmitJob(
        job=new_job_id(),
        spec=with_git(request, spec),
        name_is_derived=asked.name_is_derived,
        idempotency_key=key,
        request_digest=asked.digest if key else "",
        owner=caller.name,
        agent=caller.agent,
        begin_utc=query.begin_utc,
    )
    document = await commit_job(node, command)
    if may_have_failed:
        await refuse_if_failed(node, JobId(document["id"]), spec)
    return json_response(document, 200 if document["replayed"] else 201, {"Location": f"/v1/jobs/{document['id']}"})


def with_git(request: Request, spec: JobSpec) -> JobSpec:
    """Return the specification with the Git state of the request's bundle, if the cluster can store that."""
    state = request.headers.get(GIT_HEADER, "")
    is_stored = spec.bundle is not None and node_of(request).cluster.state.feature_level >= level_of("JobSpec.git")
    git = state if is_stored and GIT_PATTERN.fullmatch(state) else None
    return spec if git == spec.git else replace(spec, git=git)


def new_job_id() -> JobId:
    return ids.job_id(token_bytes(8))


async def commit_job(node: NodeFacade, command: SubmitJob) -> SubmittedJson:
    """Commit a new job, once its bundle is stored safely."""
    if node.cluster.state.feature_level < level_of("SubmitJob.owner"):
        command = replace(command, owner="")
    if command.idempotency_key not in node.cluster.state.answers:
        require_secrets(node, command.owner, command.spec)
    if command.spec.bundle is not None:
        require_level(node, command.spec, node.cluster.state.feature_level)
        await require_stored(node, command.spec.bundle)
    accepted = await propose_submit(node, command)
    assert accepted.job is not None
    job = node.cluster.state.jobs.get(accepted.job)
    warning = None if job is None else reason_to_json(reason_of_budget(job))
    warning = warning or warning_of(node, job.spec if job else command.spec, accepted.name, command.owner)
    is_new = not accepted.replayed
    if warning is None and job is not None and is_new:
        warning = _warning_of_idle_gpus(node, job)
    return {
        "id": accepted.job,
        "name": accepted.name,
        "number": (job and job.number) or None,
        # An idempotency key can outlive its job.
        "revision": job.revision if job is not None else 1,
        "replayed": accepted.replayed,
        "warning": warning,
        "notes": list(notes_on(node.cluster.state, job, command.spec.name)) if job and is_new else [],
    }


def _warning_of_idle_gpus(node: NodeFacade, job: Job) -> ReasonJson | None:
    state = node.cluster.state
    if not idle_reservations.is_worth_an_outlook(state, job, len(node.planner.index.queue.jobs)):
        return None
    outlook = Explainer(node.planner).outlook(state, job, node.closed_nodes.now())
    return None if outlook is None else reason_to_json(idle_reservations.warning_for(state, job, outlook))


def warning_of(node: NodeFacade, spec: JobSpec, name: str, owner: str) -> ReasonJson | None:
    """Return the reason why the job can never be placed without a user's action, or why it gets old weights."""
    # The planner tells the job itself from those in its way by name, and a derived name may have got a suffix.
    named = spec if spec.name == name else replace(spec, name=name)
    reason = node.planner.obstacle(node.cluster.observed_state, named, owner)
    reason = reason or old_weights_warning(node.cluster.state, owner, named)
    return reason_to_json(with_hint(reason, name) if reason is not None else None)


def _idempotency_key(request: Request) -> str:
    """Return the Idempotency-Key header, or an empty string. Each user and each agent has keys of their own."""
    keys = request.headers.getlist("idempotency-key")
    if len(keys) > 1:
        raise InvalidRequest("Idempotency-Key is given twice", hint="remove one of them")
    if not keys:
        return ""
    key = checked_idempotency_key(keys[0])
    caller = caller_of_request(request)
    user = caller.agent or (caller.name if caller.job else caller.user)
    return key if user is None else f"{key} of {user}"


@operation("GET", "/v1/jobs", role="read", users="all", served_by="leader_unless_stale")
async def jobs(request: Request, query: _ListQuery) -> JobsJson:
    """List jobs, newest first."""
    current = view_of(request)
    caller = caller_of_request(request)
    jobs = query.select(current.state, caller, before=query.cursor)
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
    if query.earlier_runs:
        job = current.state.jobs[run_with_task(current.state, job, query.task)]
    also = () if query.task is None or job.tasks is None else (query.task,)
    for index in also:
        check_replica(job, index)
    return await _status(current, job, caller_of_request(request), is_latest_wanted=True, also=also)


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
            yield [Item.of(await _status(current, job, caller))]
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


async def _status(
    current: ClusterView, job: Job, caller: Caller, *, is_latest_wanted: bool = False, also: Sequence[int] = ()
) -> JobStatusJson:
    view = current.view_for(caller, job, also=also)
    node = current.node
    # Most jobs are placed at once, and the watch that follows their submission must not delay that with a plan.
    if is_latest_wanted or not _is_about_to_be_placed(current, job, view):
        outlook = current.outlook(job, may_lag=not is_latest_wanted)
    else:
        outlook = None
    view = with_outlook(view, outlook)
    placed = {_attempt(job.id, replica): replica for replica in view.replicas if replica.attempt and replica.node_id}
    owners = {attempt: replica.node_id or current.node.node_id for attempt, replica in placed.items()}
    with_lines = _attempts_with_lines(job, placed, also)
    runs = _runs_to_ask_about(job, placed, with_lines, is_latest_wanted=is_latest_wanted)
    details = await current.owners.details({attempt: (owners[attempt], run) for attempt, run in runs.items()})
    sandboxes = await current.owners.sandboxes(owners)
    status = full_status(
        _with_latest_checks(view, details),
        job.spec,
        autoscaling=autoscaling_to_json(
            job, node.metrics.load_of(job.id), ready=view.ready, now_utc=current.now_utc, outlook=outlook
        ),
        outlook=outlook_to_json(current.state, job, outlook),
        reserved_for=jobs_of_rooms(rooms_held_by(job, current.reserved_rooms)),
        kept_for=[other_job(user) for user in jobs_keeping(current.state, job)],
        sandboxes={attempt.replica.index: path for attempt, path in sandboxes.items() if path is not None},
        sandbox_states={attempt.replica.index: each.sandbox_state for attempt, each in details.items()},
        last_lines={each.replica.index: _last_lines(details[each]) for each in with_lines},
    )
    status["gpu_hours"] = gpu_hours_of(job, current.now_utc)
    if caller.may_enter(job):
        if job.spec.kind == "batch":
            await add_results(current, job, status, asks_nodes=is_latest_wanted)
        _add_next_steps(status, is_model=bool(job.spec.models))
        if job.spec.is_exposed and is_port_known(current.state, current.table, job):
            status["open_port"] = reason_to_json(port_warning(current.state, current.table, job))
    if is_latest_wanted and (clash := name_clash(current.state, job, caller.principal)) is not None:
        status["name_clash"] = clash.message
    # The hints are commands for the job's owner, or for the agent that asks.
    reader = Principal(owner=job.owner, agent=caller.agent)
    may_have_namesake = not job.is_live or not reader.is_same(job.principal)
    if is_latest_wanted and may_have_namesake and own_named(current.state, job.name, reader) is not job:
        _use_id_in_hints(status)
    return with_check_output(status) if caller.may_enter(job) else without_private(status)


def _runs_to_ask_about(
    job: Job, placed: Mapping[AttemptId, ReplicaView], with_lines: Sequence[AttemptId], *, is_latest_wanted: bool
) -> dict[AttemptId, int | None]:
    """Return the attempts whose details the status needs, each with the run whose output it shows, if any."""
    runs: dict[AttemptId, int | None] = {}
    if is_latest_wanted:
        # A node's record changes only with a check's outcome, so the node is asked for the latest result.
        for attempt, replica in placed.items():
            if replica.check and replica.pid:
                runs[attempt] = None
    if job.spec.reuse is not None:
        runs |= dict.fromkeys(placed)  # for the states of their sandboxes
    for attempt in with_lines:
        runs[attempt] = placed[attempt].run
    return runs


def _with_latest_checks(view: JobView, details: Mapping[AttemptId, AttemptDetails]) -> JobView:
    latest = {attempt.replica.index: each.check for attempt, each in details.items() if each.check and each.check.last}
    replicas = tuple(replace(each, check=latest.get(each.index, each.check)) for each in view.replicas)
    return replace(view, replicas=replicas)


def _add_next_steps(status: JobStatusJson, *, is_model: bool) -> None:
    """Name the error in each failed replica's output, and begin its hint with the advice for that."""
    for replica in status["replicas"]:
        reason = replica["reason"]
        exit = replica["last_exit"]
        if reason is None or exit is None or exit["ended_by"] != "itself" or reason["code"] == GPU_BROKEN.code:
            continue
        if (cause := start_error(replica["last_lines"]).cause) is None:
            continue
        replica["failure"] = cause.code
        status["failure"] = status["failure"] or cause.code
        if step := cause.step_for(is_model=is_model):
            hint = f"{step}; {reason['hint']}" if reason["hint"] else step
            if status["reason"] is not None and status["reason"]["hint"] == reason["hint"]:
                status["reason"]["hint"] = hint
            reason["hint"] = hint


def _use_id_in_hints(status: JobStatusJson) -> None:
    """The name means another job."""
    command = rf"(gpulayer job [a-z]+ ){re.escape(status['name'])}(?![\w-])"
    for reason in (status["reason"], *(replica["reason"] for replica in status["replicas"])):
        if reason is not None:
            reason["hint"] = re.sub(command, rf"\g<1>{status['id']}", reason["hint"])


def _attempts_with_lines(job: Job, placed: Mapping[AttemptId, ReplicaView], also: Sequence[int]) -> list[AttemptId]:
    """Return the attempts whose last output the status shows. Of an array, those asked for, or else the ended ones."""
    wanted = [attempt for attempt, replica in placed.items() if _shows_lines(replica)]
    if job.tasks is None:
        return wanted[:REPLICAS_WITH_LINES_MAX]
    if also:
        return [each for each in wanted if each.replica.index in also][:TASKS_WITH_LINES_MAX]
    return [each for each in wanted if placed[each].state == "ended"][:TASKS_WITH_LINES_MAX]


def _is_about_to_be_placed(current: ClusterView, job: Job, view: JobView) -> bool:
    # Only the replicas in the view are asked for, because their reasons are already computed.
    first = next((each for each in view.replicas if each.state == "waiting"), None)
    reason = None if first is None else current.waiting_reasons.get((job.id, first.index))
    return QUEUED.matches(reason)


def _last_lines(details: AttemptDetails) -> list[str]:
    """Return an attempt's last output, or else the reason why it is missing."""
    if details.lines:
        return list(details.lines)
    return [f"({details.missing})"] if details.missing else []


def _attempt(job: JobId, replica: ReplicaView) -> AttemptId:
    return AttemptId(ReplicaId(job, replica.index), replica.attempt)


def _shows_lines(replica: ReplicaView) -> bool:
    """Return whether the replica has failed or is not ready yet."""
    code = replica.reason.code if replica.reason is not None else EXIT_ZERO.code
    if replica.state == "ended":
        return code not in (EXIT_ZERO.code, CANCELLED.code)
    return replica.state != "ready" and code not in (CANCELLED.code, RESTART_REQUESTED.code)


@operation("GET", "/v1/jobs/{job}/spec", role="submit", users="own", served_by="log_replica", errors=(404,))
async def spec(request: Request) -> SpecificationInForce:
    """Return a job's current specification. Its environment may contain secrets."""
    job = resolve_job(node_of(request).cluster.state, request.path_params["job"])
    return spec_to_json(job.spec) | {"revision": job.revision}


@operation(
    "POST", "/v1/jobs/{job}/cancel", role="submit", users="own", jobs="siblings", status=202, errors=(404, 409, 507)
)
async def cancel(request: Request, body: CancelBody) -> CancelledJson:
    """Stop all replicas of a job permanently."""
    node = node_of(request)
    job = resolve_job(node.cluster.state, request.path_params["job"])
    text = f"cancelled by {caller_of_request(request).description}"
    await node.cluster.propose(StopJob(job=job.id, reason=CANCELLED.reason(text), force=body.force))
    now = node.cluster.state.jobs.get(job.id, job)
    state = view_of(request).view(now).state if now.outcome is None else now.outcome.result
    return with_kept_days(node.cluster.state, now, {"id": job.id, "name": job.name, "state": state})


def with_kept_days(state: ClusterState, job: Job, cancelled: CancelledJson) -> CancelledJson:
    if is_protected_at_end(state, job) and not job.results.is_kept:
        return {**cancelled, "files_kept_days": PROTECTED_DAYS}
    return cancelled


@operation("POST", "/v1/jobs/{job}/restart", role="submit", users="own", status=202, errors=(404, 409, 507))
async def restart(request: Request, body: RestartBody) -> RestartedJson:
    """Restart replicas of a service on their current nodes.

    For a batch job whose retry waits for an unreachable attempt in the same directory, start that retry now.
    """
    node = node_of(request)
    listed = None if body.replicas is None else tuple(sorted(set(body.replicas)))
    job, index = resolve_job_or_replica(node.cluster.state, request.path_params["job"])
    if index is not None and listed is not None and listed != (index,):
        raise InvalidRequest(
            f"replicas: {shown(list(listed))} conflicts with {job.name}.{index}", hint="remove one of them"
        )
    replicas = (index,) if index is not None else listed
    table = node.peers.table()
    if unreachable := early_retries.in_the_way_of_retries(node.cluster.state, table, job, replicas or None):
        await early_retries.give_up(node, table, unreachable)
        return {"id": job.id, "name": job.name, "replicas": sorted({each.replica.index for each in unreachable})}
    if job.spec.kind == "batch" and (job.is_live or job.tasks is not None):
        hint = f"run it again with gpulayer job rerun {job.name}"
        if job.is_live:
            hint = f"stop it with gpulayer job cancel --wait 1m {job.name}, and {hint}"
        problem = f"{job.name} is a batch job, and only services can be restarted"
        if job.is_live and is_shared(job.spec):  # such as after a repeated command
            asked = f"{job.name}.{replicas[0]}" if replicas and len(replicas) == 1 else job.name
            problem = f"{asked} cannot be restarted: it is a batch job, and no retry of it waits for a node's daemon"
            hint = f"see its state with gpulayer job status {job.name}; to start over, {hint}"
        raise Refused(problem, hint=hint)
    for number in replicas or ():
        check_replica(job, number)
    if replicas is None:
        replicas = _restartable(job)
    away = {index: why for index in replicas if (why := _why_away(table, job, index))}
    here = tuple(index for index in replicas if index not in away)
    if not here:
        raise Refused(
            "; ".join(list(away.values())[:5]),
            hint="bring the node back, or move its services with gpulayer node drain; see gpulayer node list",
        )
    accepted = await node.cluster.propose(RestartReplicas(job=job.id, replicas=here))
    document: RestartedJson = {"id": job.id, "name": job.name, "replicas": list(here)}
    if skipped := [*accepted.skipped, *away.values()]:
        document["skipped"] = skipped
    return document


@operation("POST", "/v1/jobs/{job}/scale", role="submit", users="own", status=202, errors=(404, 409, 507))
async def scale(request: Request, body: ScaleBody) -> ScaledJson:
    """Change a service's number of replicas, without touching those that stay.

    Replicas that are not ready are stopped first. 0 parks the service until it is scaled again. An autoscaled service
    accepts only 0 or a number within its range.
    """
    replicas = body.replicas
    current = view_of(request)
    node = current.node
    job = resolve_job(current.state, request.path_params["job"])
    # Readiness is not in the log, so the command carries it.
    unready = [view for view in current.view(job).replicas if view.state != "ready" or not view.is_verified]
    busy = [view.index for view in reversed(unready) if TOO_BUSY.matches(view.reason)]
    idle = [view.index for view in unready if view.index not in busy]
    # A replica that is too busy for its check may still be serving, so name only as many as have to go.
    not_ready = (*idle, *busy[: max(0, job.size - replicas - len(idle))])
    accepted = await node.cluster.propose(
        ScaleJob(job=job.id, replicas=replicas, not_ready=not_ready, keeps_ranks=job.starts_together)
        if replicas
        else ParkJob(job=job.id)
    )
    is_less = replicas < job.size or not replicas
    return {
        "id": job.id,
        "name": job.name,
        "replicas": replicas,
        "added": [] if is_less else list(accepted.replicas),
        "stopped": list(accepted.replicas) if is_less else [],
        "warning": None if is_less else warning_of(node, replace(job.spec, replicas=replicas), job.name, job.owner),
    }


@operation(
    "POST", "/v1/jobs/{job}/stop", role="submit", users="own", jobs="siblings", status=202, errors=(404, 409, 507)
)
async def stop(request: Request, body: StopBody) -> StoppedJson:
    """Stop one replica of a service, and replace it or shrink the service. Or cancel one task of an array."""
    node = node_of(request)
    index = body.replica
    shrinks = body.shrink
    job = resolve_job(node.cluster.state, request.path_params["job"])
    if shrinks and job.spec.on_worker_loss == "service" and any(replica.index > index for replica in job.wanted):
        raise Refused(
            f"the replicas of {job.name} start together (on-worker-loss service) and may use $GPULAYER_REPLICA "
            f"as their rank, so removing replica {index} would leave a gap",
            hint=f"gpulayer job scale {job.name} {job.spec.replicas - 1} removes the last replica",
        )
    await node.cluster.propose(stop_command(node, job, index, shrinks=shrinks))
    now = node.cluster.state.jobs.get(job.id, job)
    return {"id": job.id, "name": job.name, "replicas": now.spec.replicas, "stopped": [index]}


def _why_away(table: Table, job: Job, index: int) -> str:
    """Return why the replica's node cannot start a new run now, or an empty string if it can."""
    assignment = job.replica(index).assignment
    seen = table.nodes.get(assignment.node) if assignment is not None else None
    if seen is None or seen.state in ("alive", "suspect"):
        return ""
    return f"{job.name}.{index} is on {seen.name}, which is {seen.state}: {seen.reason}"


def _restartable(job: Job) -> tuple[int, ...]:
    if not job.size:
        hint = f"start a replica with gpulayer job scale {job.name} 1" if job.is_live else "submit it again"
        raise Refused(f"{job.name} has no replicas to restart", hint=hint)
    obstacles = {replica.index: obstacle_to_restart(job, replica.index) for replica in job.wanted}
    if found := tuple(index for index, why in obstacles.items() if not why):
        return found
    if held := [replica.index for replica in job.wanted if replica.is_held]:
        raise Refused(obstacles[held[0]], hint=f"see gpulayer job status {job.name}")
    raise Refused(
        next(iter(obstacles.values())),
        hint="gpulayer job explain shows why nothing was placed" if job.is_live else "submit it again",
    )
