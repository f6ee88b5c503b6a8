"""Read the list of problems while this node leads, and announce the standstills that last."""

import trio

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.request_context import ViewFactory
from gpulayer.core.leader.monitoring.standstills import Standstills, may_announce
from gpulayer.model.errors import GpulayerError
from gpulayer.runtime.ticks import next_tick

POLL_SECONDS = 10.0


async def announce_standstills(node: NodeFacade) -> None:
    views = ViewFactory(node)
    standstills = Standstills()
    while True:
        await next_tick(POLL_SECONDS)
        if not node.cluster.leads or not may_announce(node.cluster.state):
            standstills = Standstills()
            continue
        current = views.now()
        try:
            for command in standstills.due(current.state, current.problems, current.view, trio.current_time()):
                await node.cluster.propose(command)
        except GpulayerError:
            standstills = Standstills()  # the outboxes show which announcements have committed
