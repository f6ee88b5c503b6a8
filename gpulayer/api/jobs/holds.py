"""Hold a service's replica for debugging, or a batch job in the queue, and release it."""

from typing import Annotated, Any

from msgspec import Meta, Struct
from msgspec.structs import replace
from starlette.requests import Request

from gpulayer.api.http.operations import operation
from gpulayer.api.http.request_context import caller_of_request, node_of
from gpulayer.api.jobs.origins import with_origin
from gpulayer.core.cluster.commands import HoldJob, HoldReplica, ReleaseStart
from gpulayer.core.cluster.jobs.holds import obstacle_to_hold
from gpulayer.core.cluster.jobs.start_holds import followers_in_project, is_watched, obstacle_to_snapshot
from gpulayer.core.views.resolve import check_replica, resolve_job
from gpulayer.core.views.snapshots import with_earlier_snapshots
from gpulayer.model.errors import Refused
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.limits import COMMAND_BYTES_MAX, PATH_BYTES_MAX, REPLICAS_MAX
from gpulayer.model.state.cluster import Job
from gpulayer.wire.api.origins import OriginBody
from gpulayer.wire.api.responses.job_actions import HeldJson
from gpulayer.wire.api.schema import doc


class MovedRunBody(Struct, frozen=True):
    origin: OriginBody
    command: Annotated[tuple[str, ...], Meta(min_length=1, max_length=COMMAND_BYTES_MAX)]
    workdir: Annotated[str, Meta(max_length=PATH_BYTES_MAX, pattern="^/[^\\x00]*$")]
    env: Annotated[dict[str, Any], doc("New values for the variables that the job has.")]


class HoldBody(Struct, frozen=True):
    replica: Annotated[
        Annotated[int, Meta(ge=0, le=REPLICAS_MAX)] | None,
        doc("Default: hold the lowest index that has been placed; release every held replica."),
    ] = None
    snapshot: Annotated[MovedRunBody | None, doc("For the release of a `gpulayer run`: move it to a snapshot.")] = None


@operation("POST", "/v1/jobs/{job}/hold", role="submit", users="own", status=202, errors=(404, 409, 507))
async def hold(request: Request, body: HoldBody) -> HeldJson:
    """Stop the command and checks of a service's replica, but keep its sandbox and GPUs; or hold a queued batch job."""
    return await _change(request, body.replica, held=True)


@operation("POST", "/v1/jobs/{job}/release", role="submit", users="own", status=202, errors=(404, 409, 507))
async def release(request: Request, body: HoldBody) -> HeldJson:
    """End the sessions of a held replica, and start its command again; or return a held batch job to the queue."""
    node = node_of(request)
    job = resolve_job(node.cluster.state, request.path_params["job"])
    # A person's hold goes first and alone, because they may not know of the other.
    is_for_start = not job.is_on_hold and (job.start_hold is not None or is_watched(job))
    if body.snapshot is None and not is_for_start:
        return await _change(request, body.replica, held=False)
    spec = job.spec if body.snapshot is None else _moved(job, body.snapshot, caller_of_request(request).user)
    is_moving = body.snapshot is not None or (job.start_hold is not None and job.start_hold.cause == "predecessor")
    moved = with_earlier_snapshots(node.cluster.state, spec) if is_moving and spec.snapshot is not None else None
    await node.cluster.propose(ReleaseStart(job=job.id, spec=moved))
    followers: list[str] = [] if moved is None else [each.id for each in followers_in_project(node.cluster.state, job)]
    return {"id": job.id, "name": job.name, "replicas": [0], "whole_job": True, "followers": followers}


def _moved(job: Job, given: MovedRunBody, user: str | None) -> JobSpec:
    """Return the job's specification in its new snapshot. A waiting `run` stays attached to it."""
    origin = job.spec.origin
    if origin is None or job.spec.snapshot is not None or user != job.principal.user:
        message = f"{job.name} is not your own job from gpulayer run without a snapshot"
        raise Refused(message, hint="release it without --as-submitted, or ask its owner")
    if obstacle := obstacle_to_snapshot(job):
        raise Refused(obstacle, hint=f"undo the edit, or run today's code with gpulayer job release {job.name}")
    env = tuple((name, str(given.env.get(name, value))) for name, value in job.spec.env)
    spec = replace(job.spec, argv=given.command, workdir=given.workdir, env=env)
    spec = with_origin(spec, given.origin, origin.checkpoint)
    if spec.origin is None or spec.snapshot is None:
        raise Refused("snapshot.origin describes no snapshot", hint="use gpulayer job release --as-submitted")
    return replace(spec, origin=replace(spec.origin, streams=origin.streams))


async def _change(request: Request, index: int | None, *, held: bool) -> HeldJson:
    node = node_of(request)
    job = resolve_job(node.cluster.state, request.path_params["job"])
    if job.spec.kind == "batch" or (job.queueing.hold == "for_owner" and not held):
        await node.cluster.propose(_of_whole_job(job, index, held=held))
        return {"id": job.id, "name": job.name, "replicas": [0], "whole_job": True}
    if index is not None:
        check_replica(job, index)
        indexes = [index]
    elif held:
        indexes = [next((each.index for each in job.wanted if not obstacle_to_hold(job, each.index)), 0)]
    elif not (indexes := [each.index for each in job.wanted if each.is_held]):
        raise Refused(f"no replica of {job.name} is held", hint=f"see gpulayer job status {job.name}")
    for each in indexes:
        await node.cluster.propose(HoldReplica(job=job.id, replica=each, held=held))
    return {"id": job.id, "name": job.name, "replicas": indexes, "whole_job": False}


def _of_whole_job(job: Job, index: int | None, *, held: bool) -> HoldJob:
    if index is not None:
        check_replica(job, index)
        if job.size > 1:
            hint = f"use gpulayer job {'hold' if held else 'release'} {job.name}"
            raise Refused(f"{job.name} is a batch job, which is held only as a whole", hint=hint)
    if not held and job.queueing.hold == "none":
        raise Refused(f"{job.name} is not held", hint=f"see gpulayer job status {job.name}")
    return HoldJob(job=job.id, held=held)
