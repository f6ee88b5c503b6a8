"""Tell a command that has followed a job, or that updates a service, whether there are files to copy."""

from contextlib import suppress
from typing import Annotated, TypedDict

import trio
from msgspec import Meta, Struct
from starlette.requests import Request

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.operations import operation
from gpulayer.api.http.peer_calls import urgent_call
from gpulayer.api.http.request_context import ClusterView, view_of
from gpulayer.api.jobs.replica_owner import attempt_named
from gpulayer.core.views.resolve import resolve_job
from gpulayer.model.errors import GpulayerError
from gpulayer.model.ids import AttemptId, ReplicaId
from gpulayer.model.state.cluster import Job
from gpulayer.runtime.storage.new_files import NAMES_MAX, names_with_new_files
from gpulayer.wire.api.schema import doc

# A command waits for the response before it exits.
_WAIT_SECONDS_MAX = 3.0
_threads = trio.CapacityLimiter(2)


class NewFilesJson(TypedDict):
    names: Annotated[list[str], doc(f"Up to {NAMES_MAX} files or directories. Empty if a short search finds none.")]


class NewFilesQuery(Struct, frozen=True):
    replica: Annotated[
        Annotated[int, Meta(ge=0, le=2**31)] | None, doc("A replica of a service. Default: the first.")
    ] = None


@operation("GET", "/v1/jobs/{job}/new-files", role="submit", users="own", errors=(404,))
async def new_files(request: Request, query: NewFilesQuery) -> NewFilesJson:
    """Name some of what a replica, or the first task, has written in its sandbox.

    It searches a succeeded job, or a service that is neither movable nor a model.
    """
    current = view_of(request)
    job = resolve_job(current.state, request.path_params["job"])
    has_succeeded = job.outcome is not None and job.outcome.result == "succeeded"
    names = []
    if (has_succeeded or job.spec.may_own_files) and job.spec.workdir is None:
        # The node may be down.
        with trio.move_on_after(_WAIT_SECONDS_MAX), suppress(GpulayerError):
            names = await _of_replica(current, job, query.replica)
    return {"names": names}


async def _of_replica(current: ClusterView, job: Job, index: int | None) -> list[str]:
    first_task = job.tasks.succeeded[:1] if job.tasks else ()
    replicas = current.view(job, also=first_task).replicas
    replica = next((each for each in replicas if index in (None, each.index)), None)
    if replica is None or not replica.attempt:
        return []
    attempt = AttemptId(ReplicaId(job.id, replica.index), replica.attempt)
    holder = replica.node_id
    if holder is None:  # the state does not keep the node of every task
        alive = [node.id for node in current.table.nodes.values() if node.state == "alive"]
        kept, _ = await current.owners.kept({node: [attempt] for node in alive})
        if attempt not in kept:
            return []
        holder = kept[attempt].node
    return await _search.on(current.node, holder, str(attempt))


@urgent_call("new-files", seconds=_WAIT_SECONDS_MAX, response_key="names")
async def _search(node: NodeFacade, attempt: str) -> list[str]:
    sandbox = node.replicas.supervisor.sandbox_path(attempt_named(attempt))
    names = await trio.to_thread.run_sync(names_with_new_files, sandbox, limiter=_threads, abandon_on_cancel=True)
    return [name for name in names if name.isprintable()]
