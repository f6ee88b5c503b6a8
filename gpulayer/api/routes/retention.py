"""Keep a job's results, and release them."""

from typing import Annotated

from msgspec import Struct
from starlette.requests import Request

from gpulayer.api.http.operations import operation
from gpulayer.api.http.request_context import node_of
from gpulayer.core.cluster.commands import KeepResults
from gpulayer.core.views.resolve import resolve_job
from gpulayer.wire.api.jobs import results_to_json
from gpulayer.wire.api.responses.job_actions import KeptJson
from gpulayer.wire.api.schema import doc


class KeepBody(Struct, frozen=True):
    kept: Annotated[bool, doc("False releases the results, whose retention then begins again.")] = True


@operation("POST", "/v1/jobs/{job}/keep", role="submit", users="own", errors=(404, 409, 507))
async def keep(request: Request, body: KeepBody) -> KeptJson:
    """Keep a job and its results until they are released, even when a disk runs full."""
    node = node_of(request)
    job = resolve_job(node.cluster.state, request.path_params["job"])
    await node.cluster.propose(KeepResults(job=job.id, kept=body.kept))
    job = node.cluster.state.jobs.get(job.id, job)
    return {"id": job.id, "name": job.name, "results": results_to_json(job.retention, job.expires_at_utc)}
