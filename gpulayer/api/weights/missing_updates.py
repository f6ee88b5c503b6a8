"""Record that a model lacks the weights of its training, renew that update, or accept the old weights."""

from contextlib import suppress

from starlette.requests import Request

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.operations import operation
from gpulayer.api.http.request_context import node_of
from gpulayer.core.cluster.commands import AcceptWeights, SettleWeights
from gpulayer.core.cluster.weights.source_jobs import failed_sources
from gpulayer.core.views.resolve import resolve_job
from gpulayer.core.weights.job_sources import obstacle_to_weights
from gpulayer.model.errors import Refused
from gpulayer.model.ids import JobId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.wire.api.jobs import source_to_json
from gpulayer.wire.api.responses.job_actions import AcceptedWeightsJson


@operation("POST", "/v1/jobs/{job}/accept-weights", role="submit", users="own", errors=(404, 409, 507))
async def accept_weights(request: Request) -> AcceptedWeightsJson:
    """Let a model keep its old weights after a failed training, so that jobs can use it again without a warning."""
    node = node_of(request)
    job = resolve_job(node.cluster.state, request.path_params["job"])
    await node.cluster.propose(AcceptWeights(job=job.id))
    return {
        "id": job.id,
        "name": job.name,
        "revision": job.revision,
        "was_missing": job.missing_update is not None or job.dropped_update is not None,
        "weight_sources": [source_to_json(each) for each in job.revisions.sources_of(job.revision)],
    }


async def refuse_if_failed(node: NodeFacade, id: JobId, committed: JobSpec) -> None:
    """Raise Refused if a committed request names a failed training, once its model has recorded that."""
    job = node.cluster.state.jobs.get(id)
    if job is None or not failed_sources(node.cluster.state, committed):
        return
    if job.pending is not None and (why := obstacle_to_weights(node.cluster.state, job)) is not None:
        with suppress(Refused):  # the leader's own round has been faster
            await node.cluster.propose(
                SettleWeights(job=id, asked_at_index=job.pending.asked_at_index, revision=job.revision, reason=why)
            )
        job = node.cluster.state.jobs.get(id, job)
    if job.missing_update is not None:
        why = job.missing_update.reason
        raise Refused(f"{job.name} stays at revision {job.revision}, because {why.text}", hint=why.hint)
    if job.stopping is not None:
        raise Refused(f"{job.name} {job.stopping.reason.text}", hint=job.stopping.reason.hint)
