"""Fill the gaps in this node's usage ledger from the other log replicas.

A gap appears when the node receives a snapshot instead of entries: after joining, or after a long absence.
"""

from typing import Annotated

import structlog
import trio
from msgspec import Meta, Struct

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.peer_calls import peer_call
from gpulayer.core.usage.spans import Period, Segment
from gpulayer.model.errors import GpulayerError, StorageFailed, Unreachable
from gpulayer.model.ids import NodeId

log = structlog.get_logger()

PEER_SECONDS_MAX = 15.0
# Some gaps are permanent, such as the time before an upgrade, so the retries become rare.
RETRY_SECONDS_MIN, RETRY_SECONDS_MAX = 1.0, 600.0


class _Period(Struct, frozen=True):
    since_ms: Annotated[int, Meta(ge=0, le=2**62)]
    until_ms: Annotated[int, Meta(ge=0, le=2**62)]


async def keep_filling_gaps(node: NodeFacade) -> None:
    pause = RETRY_SECONDS_MIN
    while True:
        resets = node.usage.resets.value
        await fill_gaps(node)
        with trio.move_on_after(pause) as waited:
            await node.usage.resets.wait_for(resets.__ne__)
        pause = min(2 * pause, RETRY_SECONDS_MAX) if waited.cancelled_caught else RETRY_SECONDS_MIN


async def fill_gaps(node: NodeFacade) -> None:
    """Ask each reachable log replica for the gaps that remain, the leader first."""
    state = node.cluster.state
    nodes = node.peers.table().nodes
    members = (state.voters | state.outgoing | state.standbys) - {node.node_id}
    for peer in sorted(members, key=lambda peer: (peer != node.cluster.leader, peer)):
        if peer not in nodes or nodes[peer].state != "alive":
            continue
        try:
            for since_ms, until_ms in await node.usage.gaps():
                while since_ms < until_ms and (segment := await _ask(node, peer, (since_ms, until_ms))) is not None:
                    await node.usage.add(segment)
                    since_ms = segment.until_ms
        except GpulayerError as error:
            write = log.warning if isinstance(error, StorageFailed) else log.debug
            write("usage.gap_not_filled", node=nodes[peer].name, reason=str(error))


async def _ask(node: NodeFacade, peer: NodeId, period: Period) -> Segment | None:
    segment = await _first_segment.on(node, peer, _Period(*period))
    if segment is not None and not period[0] <= segment.since_ms < segment.until_ms <= period[1]:
        raise Unreachable(f"the segment {segment.period} is not within {period}", hint="report this as a bug")
    return segment


@peer_call("usage", method="GET", seconds=PEER_SECONDS_MAX)
async def _first_segment(node: NodeFacade, period: _Period) -> Segment | None:
    return await node.usage.first_segment((period.since_ms, period.until_ms))
