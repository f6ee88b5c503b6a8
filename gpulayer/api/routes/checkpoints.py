"""Tell a node which of its checkpoints are still needed and where to copy them, and record its copies."""

from contextlib import suppress

import msgspec
from msgspec import Struct
from starlette.requests import Request
from starlette.responses import Response

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.operations import BINARY, operation
from gpulayer.api.http.request_context import body_of, node_of
from gpulayer.api.http.to_leader import ask_leader
from gpulayer.core.cluster import checkpoints
from gpulayer.core.cluster.commands import CheckpointCopied
from gpulayer.model.cluster import ClusterState
from gpulayer.model.errors import InvalidRequest, Refused
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.replica import Saved
from gpulayer.wire.peer.messages import RequestHead

PATH = "/v1/local/checkpoints"
REPLICAS_MAX = 1000
TARGETS_MAX = 3


class Query(Struct, frozen=True):
    replicas: tuple[tuple[JobId, int], ...]
    copy: Saved | None = None
    """A new copy for the first of the replicas."""


class Standing(Struct, frozen=True):
    """The state of one replica's checkpoint."""

    checkpoints: tuple[Saved, ...] = ()
    needed: tuple[Saved, ...] = ()
    needs_final_copy: bool = False
    targets: tuple[NodeId, ...] = ()
    sole_place: Saved | None = None


async def ask_about(node: NodeFacade, query: Query) -> list[Standing]:
    """Return the leader's answer for each replica. Raises GpulayerError."""
    if node.cluster.leads:
        return await _answer(node, query)
    headers, body = (("content-type", "application/octet-stream"),), msgspec.json.encode(query)
    head = RequestHead(method="POST", path=PATH, query="", headers=headers, role="node", body=body)
    return msgspec.json.decode(await ask_leader(node, head), type=list[Standing])


@operation("POST", PATH, role="peer", raw_body=BINARY)
async def peer_checkpoints(request: Request) -> Response:
    """Record a copy of a checkpoint, and describe the checkpoints of some replicas."""
    try:
        query = msgspec.json.decode(body_of(request), type=Query)
    except msgspec.DecodeError as error:
        raise InvalidRequest(f"the query is malformed: {error}", hint="upgrade the asking node") from None
    return Response(msgspec.json.encode(await _answer(node_of(request), query)), media_type="application/json")


async def _answer(node: NodeFacade, query: Query) -> list[Standing]:
    for job, index in query.replicas[:1] if query.copy is not None else ():
        assert query.copy is not None
        with suppress(Refused):  # the answer shows that it was not recorded
            await node.cluster.propose(CheckpointCopied(job=job, replica=index, copy=query.copy))
    await node.cluster.read()
    alive = {id for id, each in node.peers.table().nodes.items() if each.state == "alive"}
    return [_standing(node.cluster.state, job, index, alive) for job, index in query.replicas[:REPLICAS_MAX]]


def _standing(state: ClusterState, id: JobId, index: int, alive: set[NodeId]) -> Standing:
    job = state.jobs.get(id)
    if job is None or (replica := job.find_replica(index)) is None or not (needed := checkpoints.needed(job, replica)):
        return Standing()
    is_final = checkpoints.needs_final_copy(state, job, replica)
    is_copied = is_final or job.spec.checkpoint_every_seconds is not None
    targets = [each for each in checkpoints.targets(state, job, replica) if each in alive] if is_copied else []
    return Standing(
        replica.checkpoints,
        tuple(needed),
        is_final,
        tuple(targets[:TARGETS_MAX]),
        checkpoints.sole_place(state, job, replica),
    )
