"""Cancel a job, and restart, scale or stop its replicas.

Each operation finds the job, adds what only the nodes' records show, and proposes one command. The rules that apply
the commands are in core/cluster/jobs/job_control.py and core/cluster/services/scaling.py.

For example, `gpulayer job restart web` leaves out web.1 if its node is down, proposes RestartReplicas for the other
replicas, and reports web.1 as skipped.
"""

from typing import Annotated

from msgspec import Meta, Struct
from msgspec.structs import replace
from starlette.requests import Request

from gpulayer.api.http.operations import operation
from gpulayer.api.http.request_context import (
    caller_of_request,
    node_of,
    view_of,
)
from gpulayer.api.jobs import early_retries
from gpulayer.api.jobs.jobs import ReplicaIndex
from gpulayer.api.jobs.submission import warning_of
from gpulayer.api.services.stops import stop_command
from gpulayer.core.cluster.commands import ParkJob, RestartReplicas, ScaleJob, StopJob
from gpulayer.core.cluster.jobs.job_control import obstacle_to_restart
from gpulayer.core.cluster.jobs.protection import is_protected_at_end
from gpulayer.core.cluster.jobs.shared_directory import is_shared
from gpulayer.core.views.resolve import check_replica, resolve_job, resolve_job_or_replica
from gpulayer.core.views.used_services import users_of_service
from gpulayer.model.errors import InvalidRequest, Refused
from gpulayer.model.jobs.files.retention import PROTECTED_DAYS
from gpulayer.model.jobs.limits import REPLICAS_MAX
from gpulayer.model.nodes.node_view import Table
from gpulayer.model.reasons.commands import CANCELLED
from gpulayer.model.reasons.health import TOO_BUSY
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.wire.api.request_structs import hint
from gpulayer.wire.api.responses.job_actions import (
    CancelledJson,
    RestartedJson,
    ScaledJson,
    StoppedJson,
)
from gpulayer.wire.api.schema import doc
from gpulayer.wire.api.updates import CancelBody


class RestartBody(Struct, frozen=True):
    replicas: Annotated[
        Annotated[tuple[ReplicaIndex, ...], Meta(min_length=1, max_length=REPLICAS_MAX)] | None,
        doc("Replica indexes. Default: all that are running."),
    ] = None


class ScaleBody(Struct, frozen=True):
    replicas: Annotated[int, Meta(ge=0, le=REPLICAS_MAX), hint(f"use 1 to {REPLICAS_MAX}, or 0 to park the service")]


class StopBody(Struct, frozen=True):
    replica: Annotated[
        ReplicaIndex, hint('give an index, as in {"replica": 0}; gpulayer job cancel stops all replicas')
    ]
    shrink: Annotated[bool, doc("Do not replace it.")] = False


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
    cancelled: CancelledJson = {"id": job.id, "name": job.name, "state": state}
    if users := users_of_service(node.cluster.state, job):
        cancelled["used_by"] = [user.name for user in users]
    return with_kept_days(node.cluster.state, now, cancelled)


def with_kept_days(state: ClusterState, job: Job, cancelled: CancelledJson) -> CancelledJson:
    """Add for how long the files of a cancelled job stay protected, if they do."""
    if is_protected_at_end(state, job) and not job.results.is_kept:
        return {**cancelled, "files_kept_days": PROTECTED_DAYS}
    return cancelled


@operation("POST", "/v1/jobs/{job}/restart", role="submit", users="own", status=202, errors=(404, 409, 507))
async def restart(request: Request, body: RestartBody) -> RestartedJson:
    """Restart replicas of a service on their current nodes.

    For a batch job whose retry waits for an unreachable attempt in the same directory, start that retry now.
    """
    node = node_of(request)
    job, index = resolve_job_or_replica(node.cluster.state, request.path_params["job"])
    named = _named_replicas(job, index, body)
    table = node.peers.table()
    if unreachable := early_retries.in_the_way_of_retries(node.cluster.state, table, job, named or None):
        await early_retries.give_up(node, table, unreachable)
        return {"id": job.id, "name": job.name, "replicas": sorted({each.replica.index for each in unreachable})}
    if job.spec.kind == "batch" and (job.is_live or job.tasks is not None):
        raise _batch_cannot_restart(job, named)

    for number in named or ():
        check_replica(job, number)
    replicas = _restartable(job) if named is None else named
    away = {index: why for index in replicas if (why := _why_away(table, job, index))}
    reachable = tuple(index for index in replicas if index not in away)
    if not reachable:
        raise Refused(
            "; ".join(list(away.values())[:5]),
            hint="bring the node back, or move its services with gpulayer node drain; see gpulayer node list",
        )
    accepted = await node.cluster.propose(RestartReplicas(job=job.id, replicas=reachable))
    document: RestartedJson = {"id": job.id, "name": job.name, "replicas": list(reachable)}
    if skipped := [*accepted.skipped, *away.values()]:
        document["skipped"] = skipped
    return document


def _named_replicas(job: Job, index: int | None, body: RestartBody) -> tuple[int, ...] | None:
    """Return the replicas that the path names, as in web.2, or that the body lists. None means all."""
    listed = None if body.replicas is None else tuple(sorted(set(body.replicas)))
    if index is None:
        return listed
    if listed is not None and listed != (index,):
        message = f"replicas: the list has other replicas than {job.name}.{index}, which the path names"
        raise InvalidRequest(message, hint="remove one of them")
    return (index,)


def _batch_cannot_restart(job: Job, named: tuple[int, ...] | None) -> Refused:
    hint = f"run it again with gpulayer job rerun {job.name}"
    if job.is_live:
        hint = f"stop it with gpulayer job cancel --wait 1m {job.name}, and {hint}"
    problem = f"{job.name} is a batch job, and only services can be restarted"
    if job.is_live and is_shared(job.spec):  # such as after a repeated command
        asked = f"{job.name}.{named[0]}" if named and len(named) == 1 else job.name
        problem = f"{asked} cannot be restarted: it is a batch job, and no retry of it waits for a node's daemon"
        hint = f"see its state with gpulayer job status {job.name}; to start over, {hint}"
    return Refused(problem, hint=hint)


def _restartable(job: Job) -> tuple[int, ...]:
    """Return the replicas that a restart of the whole service means. Raises Refused if there are none."""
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


def _why_away(table: Table, job: Job, index: int) -> str:
    """Return why the replica's node cannot start a new run now, or an empty string if it can."""
    assignment = job.replica(index).assignment
    seen = table.nodes.get(assignment.node) if assignment is not None else None
    if seen is None or seen.state in ("alive", "suspect"):
        return ""
    return f"{job.name}.{index} is on {seen.name}, which is {seen.state}: {seen.reason}"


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
    idle = [view.index for view in unready if not TOO_BUSY.matches(view.reason)]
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
