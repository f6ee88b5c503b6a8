"""Keep a job's results, and release them."""

from typing import Annotated

from msgspec import Meta, Struct
from starlette.requests import Request

from gpulayer.api.http.access import not_for_agents
from gpulayer.api.http.operations import operation
from gpulayer.api.http.request_context import caller_of_request, node_of
from gpulayer.api.transfers.retention_requests import (
    obstacles_to_keep,
)
from gpulayer.core.cluster.commands import KeepResults
from gpulayer.core.cluster.services.resumed_services import obstacle_to_keeping
from gpulayer.core.views.dependencies import run_with_task
from gpulayer.core.views.needed_files import has_ended_on_former_node
from gpulayer.core.views.resolve import check_replica, resolve_job
from gpulayer.model.errors import InvalidRequest, Refused
from gpulayer.wire.api.jobs import results_to_json
from gpulayer.wire.api.responses.job_actions import KeptJson
from gpulayer.wire.api.schema import doc


class KeepBody(Struct, frozen=True):
    kept: Annotated[bool, doc("False releases the results, whose retention then begins again.")] = True
    task: Annotated[
        Annotated[int, Meta(ge=0, le=2**31 - 1)] | None,
        doc("Keep only this task of an array, beside those that are kept already."),
    ] = None


@operation("POST", "/v1/jobs/{job}/keep", role="submit", users="own", errors=(404, 409, 507))
async def keep(request: Request, body: KeepBody) -> KeptJson:
    """Keep a job and its results from pruning and from the retention period, until they are released."""
    node = node_of(request)
    job = resolve_job(node.cluster.state, request.path_params["job"])
    if body.task is not None:
        if job.tasks is None or not body.kept:
            message = "only a whole job can be released" if job.tasks else f"{job.name} is not an array"
            raise InvalidRequest(message, hint=f"name the whole job, {job.name}")
        job = node.cluster.state.jobs[run_with_task(node.cluster.state, job, body.task)]
        check_replica(job, body.task)
    if not body.kept and caller_of_request(request).agent is not None:
        raise not_for_agents("release results, which its person may have kept")
    if body.kept and (obstacle := obstacle_to_keeping(node.cluster.state, job)) is not None:
        raise Refused(obstacle.message, hint=obstacle.hint)
    agent = caller_of_request(request).principal.agent
    command = KeepResults(job=job.id, kept=body.kept, agent=agent, task=body.task)
    # Also a release asks the nodes, so that they survey their disks again.
    obstacles = await obstacles_to_keep(node, job, agent)
    if obstacles and body.kept and not job.results.is_kept:
        hint = "copy them with gpulayer job cp, or ask an admin to raise the limit with gpulayer policy set --max-kept"
        raise Refused(f"the results of {job.name} are too large to keep: {obstacles[0]}", hint=hint)
    await node.cluster.propose(command)
    job = node.cluster.state.jobs.get(job.id, job)
    results = results_to_json(job.retention, on_former_node=has_ended_on_former_node(job, node.cluster.state.nodes))
    document: KeptJson = {"id": job.id, "name": job.name, "results": results}
    if job.spec.workdir is not None and job.spec.image is None and job.spec.snapshot is None:
        document["unprotected"] = job.spec.workdir
    return document
