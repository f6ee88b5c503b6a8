"""While this node leads, announce the disks that stay nearly full, and remind nodes of the files left on them."""

from collections.abc import Sequence
from contextlib import suppress

import trio

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.transfers.retention_requests import remind_of_left_files
from gpulayer.core.leader.monitoring.low_disks import LowDisks
from gpulayer.core.leader.services.left_files import Reminders
from gpulayer.model.errors import GpulayerError
from gpulayer.model.ids import JobId, NodeId
from gpulayer.runtime.ticks import next_tick

POLL_SECONDS = 1.0


async def announce_low_disks(node: NodeFacade) -> None:
    low_disks = LowDisks()
    while True:
        await next_tick(POLL_SECONDS)
        if not node.cluster.leads or not node.cluster.state.destinations:
            low_disks = LowDisks()
            continue
        try:
            for command in low_disks.due(node.cluster.state, node.peers.table().nodes.values(), trio.current_time()):
                await node.cluster.propose(command)
        except GpulayerError:
            low_disks = LowDisks()  # the outboxes show which announcements have committed


async def remind_nodes(node: NodeFacade) -> None:
    async def remind(holder: NodeId, jobs: Sequence[JobId]) -> None:
        with suppress(GpulayerError):  # it is reminded again
            await remind_of_left_files(node, holder, jobs)

    reminders = Reminders()
    async with trio.open_nursery() as nursery:
        while True:
            await next_tick(POLL_SECONDS)
            if not node.cluster.leads or not reminders.has_work(node.cluster.state):
                continue
            alive = {each.id for each in node.peers.table().nodes.values() if each.state == "alive"}
            for holder, jobs in reminders.due(alive, trio.current_time()).items():
                nursery.start_soon(remind, holder, jobs)
