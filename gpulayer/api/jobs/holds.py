"""Hold a service's replica for debugging, or a batch job in the queue, and release it."""

from typing import Annotated

from msgspec import Meta, Struct
from starlette.requests import Request

from gpulayer.api.http.operations import operation
from gpulayer.api.http.request_context import node_of
from gpulayer.core.cluster.commands import HoldJob, HoldReplica
from gpulayer.core.cluster.jobs.holds import obstacle_to_hold
from gpulayer.core.views.resolve import check_replica, resolve_job
from gpulayer.model.errors import Refused
from gpulayer.model.jobs.limits import REPLICAS_MAX
from gpulayer.model.state.cluster import Job
from gpulayer.wire.api.responses.job_actions import HeldJson
from gpulayer.wire.api.schema import doc


class HoldBody(Struct, frozen=True):
    replica: Annotated[
        Annotated[int, Meta(ge=0, le=REPLICAS_MAX)] | None,
        doc("Default: hold the lowest index that has been placed; release every held replica."),
    ] = None


@operation("POST", "/v1/jobs/{job}/hold", role="submit", users="own", status=202, errors=(404, 409, 507))
async def hold(request: Request, body: HoldBody) -> HeldJson:
    """Stop the command and checks of a service's replica, but keep its sandbox and GPUs; or hold a queued batch job."""
    return await _change(request, body.replica, held=True)


@operation("POST", "/v1/jobs/{job}/release", role="submit", users="own", status=202, errors=(404, 409, 507))
async def release(request: Request, body: HoldBody) -> HeldJson:
    """End the sessions of a held replica, and start its command again; or return a held batch job to the queue."""
    return await _change(request, body.replica, held=False)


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
