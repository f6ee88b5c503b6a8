"""On the leader, restore the second copy of bundles after a node is lost."""

import structlog
import trio

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.transfers.bundle_copies import find_holders, replicate
from gpulayer.core.bundle_holders import COPIES, needed_bundles
from gpulayer.model.errors import GpulayerError
from gpulayer.model.ids import NodeId
from gpulayer.runtime.ticks import next_tick

log = structlog.get_logger()

POLL_SECONDS = 5.0
# Copies are counted whenever the set of live nodes changes, and otherwise this often.
RECOUNT_SECONDS = 600.0
RETRY_SECONDS = 30.0


async def restore_copies(node: NodeFacade) -> None:
    counted_with: set[tuple[NodeId, int]] = set()
    due = 0.0
    while True:
        await next_tick(POLL_SECONDS)
        if not node.cluster.leads or not (needed := needed_bundles(node.cluster.state)):
            counted_with = set()
            continue
        alive = {(each.id, each.epoch) for each in node.peers.table().nodes.values() if each.state == "alive"}
        if alive != counted_with or trio.current_time() >= due:
            pauses = [await _restore(node, digest) for digest in needed]
            counted_with = alive
            due = trio.current_time() + min(pauses)


async def _restore(node: NodeFacade, digest: str) -> float:
    """Add a copy of a bundle if it needs one, and return the seconds until the next count."""
    if not (holders := await find_holders(node, digest, COPIES)):
        log.warning("bundle.unavailable", digest=digest)
        return RETRY_SECONDS
    try:
        return RECOUNT_SECONDS if await replicate(node, digest, holders) else 0.0
    except GpulayerError as error:
        log.warning("bundle.not_replicated", digest=digest, reason=error.message)
        return RETRY_SECONDS
