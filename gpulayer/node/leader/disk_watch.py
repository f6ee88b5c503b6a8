"""Read the nodes' conditions while this node leads, and announce the disks that stay nearly full."""

from __future__ import annotations

import trio

from gpulayer.api.components.facade import NodeFacade
from gpulayer.core.leader.low_disks import LowDisks
from gpulayer.model.errors import GpulayerError
from gpulayer.model.state.features import level_of
from gpulayer.runtime.ticks import next_tick

POLL_SECONDS = 1.0
_LEVEL = level_of("AnnounceDisk")


async def announce_low_disks(node: NodeFacade) -> None:
    low_disks = LowDisks()
    while True:
        await next_tick(POLL_SECONDS)
        if not node.cluster.leads or not node.cluster.state.destinations or node.cluster.state.feature_level < _LEVEL:
            low_disks = LowDisks()
            continue
        try:
            for command in low_disks.due(node.cluster.state, node.peers.table().nodes.values(), trio.current_time()):
                await node.cluster.propose(command)
        except GpulayerError:
            low_disks = LowDisks()  # the outboxes show which announcements have committed
