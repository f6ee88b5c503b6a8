"""When a non-voter discards its log."""

import time
from pathlib import Path
from typing import NoReturn

import trio
import trio.testing

from gpulayer.model.ids import NodeId
from gpulayer.node.raft.peers import POLL_SECONDS, SILENT_SECONDS, RaftPeers
from gpulayer.node.raft.raft_server import RaftCallbacks, RaftServer
from tests.node.voters import nothing


async def no_answer(node: NodeId) -> NoReturn:
    await trio.sleep_forever()


async def test_only_time_in_which_it_has_listened_counts_against_its_log(
    nursery: trio.Nursery, tmp_path: Path, mock_clock: trio.testing.MockClock
) -> None:
    """A standby that is paused while its leader dies must keep what may be the last copy of the log."""
    callbacks = RaftCallbacks(now_utc=time.time, on_events=lambda events: None, before_snapshot=nothing)
    voter = RaftServer(
        tmp_path / "log.db",
        own=NodeId("n-1"),
        epoch=1,
        cluster_id="",
        callbacks=callbacks,
        snapshot_every=100,
        disk_free_min_mib=0,
    )
    await voter.open(may_bootstrap=False)
    links = RaftPeers(
        voter,
        path=tmp_path / "voters.json",
        open_stream=no_answer,
        note=lambda has_log, copies: None,
        has_leader=lambda: True,
    )
    await nursery.start(links.run)

    async def passes(seconds: float) -> None:
        mock_clock.jump(seconds)
        await trio.testing.wait_all_tasks_blocked()

    await passes(10 * SILENT_SECONDS)
    assert voter.has_log
    for _ in range(round(SILENT_SECONDS / POLL_SECONDS)):
        await passes(POLL_SECONDS)
    assert not voter.has_log
    await voter.discard()  # returns when that is done
    nursery.cancel_scope.cancel()
