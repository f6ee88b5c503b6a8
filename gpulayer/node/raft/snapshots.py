"""Write Raft snapshots, hold received ones until they are installed, and replay the log from recent ones."""

from collections import deque
from collections.abc import Callable
from functools import partial

import structlog
import trio

from gpulayer.core.cluster.commands import LogEntry
from gpulayer.core.consensus.log import Log
from gpulayer.core.leader.scheduling.plan_check import when_placed
from gpulayer.core.placement.explaining.explainer import Verdict
from gpulayer.core.replicated_state import ReplicatedState
from gpulayer.model.ids import AttemptId
from gpulayer.model.state.cluster import ClusterState
from gpulayer.runtime.storage.raft_store import LogStore
from gpulayer.wire.codec import EntryCache, decode, encode_large

log = structlog.get_logger()

# Entries kept before a snapshot, for members that lag a little and for explaining placements.
TRAILING_ENTRIES = 2_000
BASES_KEPT = 3
# The log is in memory, so large entries bring the next snapshot forward.
LOG_BYTES_MAX = 32 * 2**20


class Snapshots:
    """The snapshots of one Raft log. A new one is due after `every` entries."""

    def __init__(self, every: int) -> None:
        self.is_saving = False
        self._every = every
        self._index = 0
        self._appended_bytes = 0
        self._bases: deque[ClusterState] = deque(maxlen=BASES_KEPT)
        self._received: dict[int, tuple[ClusterState, bytes]] = {}
        self._encoded: EntryCache = {}
        self._replays = trio.CapacityLimiter(1)

    def start_from(self, state: ClusterState) -> None:
        self._index, self._bases = state.index, deque([state], maxlen=BASES_KEPT)

    def is_due(self, state: ClusterState, entries: Log) -> bool:
        is_large = entries.appended_bytes - self._appended_bytes > LOG_BYTES_MAX
        return (is_large or state.index - self._index >= self._every) and not self.is_saving

    def hold(self, handle: int, state: ClusterState, blob: bytes) -> None:
        self._received[handle] = state, blob

    def install(self, handle: int) -> bytes:
        """Start from a received snapshot, drop the other received ones, and return the bytes to store."""
        state, blob = self._received.pop(handle)
        self._received.clear()
        self.start_from(state)
        return blob

    async def save(self, state: ClusterState, entries: Log, current_store: Callable[[], LogStore | None]) -> bool:
        """Store a snapshot and return True, unless the leader sent a newer one or the log was discarded meanwhile."""
        self._appended_bytes = entries.appended_bytes
        kept = entries.trailing(state.index, TRAILING_ENTRIES)
        try:
            # In a thread, because 10,000 new jobs take 0.25 s to encode. The state is immutable.
            blob = await trio.to_thread.run_sync(encode_large, state, self._encoded)
            store = current_store()
            if state.index <= self._index or store is None:
                return False
            await store.save_snapshot(state.index, state.term, blob, keep_entries=kept)
        except ValueError:
            log.info("voter.snapshot_not_needed", index=state.index)
            return False
        self._index = state.index
        # No replay can begin before the log does.
        self._bases = deque((each for each in (*self._bases, state) if each.index >= state.index - kept), BASES_KEPT)
        log.info("voter.snapshot", index=state.index, jobs=len(state.jobs))
        return True

    async def when_placed(
        self, attempt: AttemptId, replicated: ReplicatedState, up_to: int
    ) -> tuple[Verdict, ...] | None:
        entries = replicated.consensus.log.slice(replicated.consensus.log.first, up_to)
        if not entries:
            return None
        replayed = partial(
            when_placed, attempt, tuple(self._bases), entries, read=partial(decode, LogEntry), replay=replicated.replay
        )
        return await trio.to_thread.run_sync(replayed, abandon_on_cancel=True, limiter=self._replays)
