"""Run Raft servers on real disks, without a daemon."""

import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import trio

from gpulayer.model.ids import NodeId
from gpulayer.model.state.event import Event
from gpulayer.node.raft.raft_server import RaftCallbacks, RaftServer


async def nothing() -> None:
    await trio.lowlevel.checkpoint()


@asynccontextmanager
async def sole_voter(
    path: Path,
    own: NodeId,
    *,
    now_utc: Callable[[], float] = time.time,
    snapshot_every: int = 10_000,
    on_events: Callable[[tuple[Event, ...]], None] = lambda events: None,
) -> AsyncIterator[RaftServer]:
    """Yield a cluster's sole voter once it is the leader."""
    voter = RaftServer(
        path,
        own=own,
        epoch=1,
        cluster_id="",
        callbacks=RaftCallbacks(now_utc=now_utc, on_events=on_events, before_snapshot=nothing),
        snapshot_every=snapshot_every,
        disk_free_min_mib=0,
    )
    await voter.open(may_bootstrap=True)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(voter.run)
        with trio.fail_after(60):
            await voter.status.wait_for(lambda status: status.is_settled)
        yield voter
        nursery.cancel_scope.cancel()
    await voter.close()
