"""Refuse a move before it stops anything, if the new node has too little disk space for the directory."""

from contextlib import suppress

import trio

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.transfers.retention_requests import SIZE_PATH, SPACE_PATH
from gpulayer.api.weights.weight_sets import ask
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
        size_bytes = await _size_of(node, source.node, AttemptId(ReplicaId(job.id, index), source.attempt))
        if size_bytes:
            obstacle = await _obstacle_on(node, target, size_bytes)
    if obstacle:
        host = node_name(node.cluster.state, target)
        raise Refused(
            f"the {format_bytes(size_bytes)} of files of {job.name}.{index} do not fit on {host}: {obstacle}",
            hint=f"free disk space on {host}, delete files of {job.name}, or choose another node",
        )


async def _size_of(node: NodeFacade, holder: NodeId, attempt: AttemptId) -> int:
    if holder == node.node_id:
        return await node.disk.bytes_to_copy(attempt)
    return await ask(node, holder, "POST", SIZE_PATH, int, attempt)


async def _obstacle_on(node: NodeFacade, target: NodeId, size_bytes: int) -> str:
    if target == node.node_id:
        return await node.disk.obstacle_to_store(size_bytes)
    return await ask(node, target, "POST", SPACE_PATH, str, size_bytes)
