"""Tell a command that has followed a job, or that updates a service, whether there are files to copy."""

from contextlib import suppress
from typing import Annotated, TypedDict

import msgspec
import trio
from msgspec import Meta, Struct
from starlette.requests import Request

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.operations import operation
from gpulayer.api.http.request_context import ClusterView, node_of, view_of
from gpulayer.api.jobs.replica_owner import LOCAL_PREFIX
from gpulayer.core.views.resolve import resolve_job
from gpulayer.model.errors import GpulayerError
from gpulayer.model.ids import AttemptId, ReplicaId
from gpulayer.model.state.cluster import Job
from gpulayer.runtime.process.sandbox.sandboxes import attempt_id
from gpulayer.runtime.storage.new_files import NAMES_MAX, names_with_new_files
from gpulayer.wire.api.schema import doc

_PEER_PATH = LOCAL_PREFIX + "new-files"
# A command waits for the response before it exits.
_WAIT_SECONDS_MAX = 3.0
_threads = trio.CapacityLimiter(2)


class NewFilesJson(TypedDict):
    names: Annotated[list[str], doc(f"Up to {NAMES_MAX} files or directories. Empty if a short search finds none.")]


class NewFilesQuery(Struct, frozen=True):
    replica: Annotated[
        Annotated[int, Meta(ge=0, le=2**31)] | None, doc("A replica of a service. Default: the first.")
    ] = None


class _PeerBody(Struct, frozen=True):
    of: str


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
        # The node may be down, or of a release without the operation.
        with trio.move_on_after(_WAIT_SECONDS_MAX), suppress(GpulayerError, msgspec.ValidationError):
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
    if holder == current.node.node_id:
        return await _search(current.node, attempt)
    response = await current.owners.ask(holder, _PEER_PATH, str(attempt), _WAIT_SECONDS_MAX)
    return msgspec.convert(response.get("names"), list[str])


@operation("POST", _PEER_PATH, role="peer", served_by="any_node")
async def peer_new_files(request: Request, body: _PeerBody) -> NewFilesJson:
    """Search the sandbox of an attempt on this node."""
    attempt = attempt_id(body.of)
    return {"names": [] if attempt is None else await _search(node_of(request), attempt)}


async def _search(node: NodeFacade, attempt: AttemptId) -> list[str]:
    sandbox = node.replicas.supervisor.sandbox_path(attempt)
    names = await trio.to_thread.run_sync(names_with_new_files, sandbox, limiter=_threads, abandon_on_cancel=True)
    return [name for name in names if name.isprintable()]
