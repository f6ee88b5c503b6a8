"""Set cluster time back once the leader's clock has stayed behind it. core/cluster/nodes/clock.py has the rules."""

from collections.abc import Callable
from contextlib import suppress

from gpulayer.core.cluster.nodes.clock import is_doubtful, may_rewind
from gpulayer.model.errors import GpulayerError
from gpulayer.node.raft.raft_server import RaftServer
from gpulayer.runtime.ticks import next_tick

POLL_SECONDS = 5.0
# A host that has just booted gets this long to set its clock.
POLLS_BEHIND = 6
# As long as a jump ahead is doubted. Cluster time goes on meanwhile.
DOUBTFUL_POLLS_BEHIND = 120


async def correct_cluster_time(raft: RaftServer, on_corrected: Callable[[], None]) -> None:
    behind = 0
    while True:
        await next_tick(POLL_SECONDS)
        state = raft.state.value
        wall_utc = raft.callbacks.now_utc()
        behind = behind + 1 if may_rewind(state, wall_utc) else 0
        polls_needed = DOUBTFUL_POLLS_BEHIND if is_doubtful(state, wall_utc) else POLLS_BEHIND
        if behind >= polls_needed and raft.leads:
            with suppress(GpulayerError):
                await raft.rewind_time()
                on_corrected()
