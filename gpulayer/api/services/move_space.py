"""Refuse a move before it stops anything, if the new node has too little disk space for the directory."""

from contextlib import suppress

import trio

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.peer_calls import peer_call
from gpulayer.core.cluster.instances import node_name
from gpulayer.model.errors import GpulayerError, Refused
from gpulayer.model.ids import AttemptId, NodeId, ReplicaId
from gpulayer.model.jobs.files.directories import Directory
from gpulayer.model.state.cluster import Job
from gpulayer.model.units import format_bytes

CHECK_SECONDS_MAX = 10.0


async def require_disk_space(node: NodeFacade, job: Job, index: int, source: Directory, target: NodeId) -> None:
    """A node that gives no answer in time refuses nothing. The replica then goes back if its copy fails."""
    size_bytes = 0
    obstacle = ""
    with trio.move_on_after(CHECK_SECONDS_MAX), suppress(GpulayerError):
        size_bytes = await _bytes_to_copy.on(node, source.node, AttemptId(ReplicaId(job.id, index), source.attempt))
        if size_bytes:
            obstacle = await _obstacle_to_store.on(node, target, size_bytes)
    if obstacle:
        host = node_name(node.cluster.state, target)
        raise Refused(
            f"the {format_bytes(size_bytes)} of files of {job.name}.{index} do not fit on {host}: {obstacle}",
            hint=f"free disk space on {host}, delete files of {job.name}, or choose another node",
        )


@peer_call("retention/size")
async def _bytes_to_copy(node: NodeFacade, attempt: AttemptId) -> int:
    return await node.disk.bytes_to_copy(attempt)


@peer_call("retention/space")
async def _obstacle_to_store(node: NodeFacade, size_bytes: int) -> str:
    return await node.disk.obstacle_to_store(size_bytes)
