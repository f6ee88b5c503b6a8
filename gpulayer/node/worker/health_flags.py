"""Gossip the conditions that keep new replicas off this node: stalled supervision and a nearly full disk."""

from pathlib import Path

import structlog

from gpulayer.model.nodes.member import DISK_LOW, SLUGGISH
from gpulayer.node.membership.mesh import Mesh
from gpulayer.node.worker.agent_loop import AgentLoop
from gpulayer.runtime.process.supervisor import Supervisor
from gpulayer.runtime.storage.room import space_of
from gpulayer.runtime.ticks import next_tick

log = structlog.get_logger()

# A node whose supervision has stalled for this long gets no new replicas.
SLUGGISH_SECONDS = 5.0
SLUGGISH_POLL_SECONDS = 1.0
DISK_POLL_SECONDS = 1.0


async def watch_supervision(mesh: Mesh, agent_loop: AgentLoop, supervisor: Supervisor) -> None:
    """Flag stalled supervision, which healthy gossip would otherwise hide."""
    was_sluggish = False
    while True:
        await next_tick(SLUGGISH_POLL_SECONDS)
        waits = max(agent_loop.waits_seconds(), supervisor.listeners_checked_seconds_ago())
        is_sluggish = waits > SLUGGISH_SECONDS
        if is_sluggish != was_sluggish:
            log.warning("daemon.sluggish" if is_sluggish else "daemon.not_sluggish_any_more")
            mesh.set_flag(SLUGGISH, is_sluggish)
            was_sluggish = is_sluggish


async def watch_disk(mesh: Mesh, path: Path, free_min_mib: int) -> None:
    """Flag a nearly full disk. Replicas would fail there at once, so the node would drain the whole queue."""
    was_low = False
    while True:
        await next_tick(DISK_POLL_SECONDS)
        try:
            space = space_of(path, free_min_mib * 2**20)
        except OSError:
            continue
        is_low = space.is_low(was_low=was_low)
        if is_low != was_low:
            kind = "disk.low" if is_low else "disk.not_low_any_more"
            log.warning(kind, path=str(path), free_mib=space.free_bytes // 2**20, free_inodes=space.free_inodes)
            mesh.set_flag(DISK_LOW, is_low)
            was_low = is_low
