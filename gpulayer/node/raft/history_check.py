"""Keep a sole voter whose disk was rolled back from leading. core/consensus/shared_entry.py has the rule.

Such a voter sets its log aside. Until a voter's run has checked itself, the other members defer its assignments.
"""

from collections import deque
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import msgspec
import structlog
import trio

from gpulayer.core.consensus.messages import Message
from gpulayer.core.consensus.shared_entry import ROLLED_BACK, SharedEntry, shared_entry
from gpulayer.files.atomic import atomic_write
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.member import Run
from gpulayer.model.reasons.reason import Reason
from gpulayer.node.raft.raft_server import RaftServer
from gpulayer.runtime.storage.data_dir import skip_epochs

log = structlog.get_logger()

# Assignments that are dropped beyond this are requested again.
DEFERRED_MAX = 256
# Gossip ignores a run whose start count is not above all earlier ones.
_HINT = "restart this daemon; if no other node leads, also run gpulayer cluster recover on a standby"


class HistoryCheck:
    def __init__(self, raft: RaftServer, path: Path) -> None:
        self._raft = raft
        self._path = path
        self._shared: dict[NodeId, SharedEntry] = {}
        with suppress(OSError, msgspec.DecodeError):  # the next heartbeat replaces a lost entry
            self._shared = msgspec.json.decode(path.read_bytes(), type=dict[NodeId, SharedEntry])
        self._written = dict(self._shared)
        self._checked: dict[NodeId, Run] = {}
        self._deferred: deque[tuple[Run, Callable[[], None]]] = deque(maxlen=DEFERRED_MAX)
        self._rolled_back = trio.Event()
        self.abandoned_term = 0
        """The term of the log that this run has set aside."""

    @property
    def problem(self) -> Reason | None:
        if not self.abandoned_term:
            return None
        text = "this host has booted from an older copy of its disk, so its log was set aside"
        return Reason(code="storage_failed", text=text, hint=_HINT)

    async def run(self) -> None:
        while True:
            await self._rolled_back.wait()
            log.error("voter.rolled_back", reason=ROLLED_BACK, hint=_HINT)
            self.abandoned_term = self._raft.term
            await self._raft.discard(is_lost=True, keeps_copy=True)
            with suppress(OSError):  # gossip then names the number to write
                await trio.to_thread.run_sync(skip_epochs, self._path.parent, self._raft.disk.epoch)
            self._rolled_back = trio.Event()

    def shared_with(self, node: NodeId) -> SharedEntry | None:
        entry = self._shared.get(node)
        return entry if entry is not None and entry.generation == self._raft.disk.generation else None

    def check_own(self, entry: SharedEntry | None) -> str:
        """Check the local log against a peer's entry. Return ROLLED_BACK while the log is being set aside."""
        replicated = self._raft.replicated
        if entry is not None and replicated is not None and not replicated.consensus.is_catching_up:
            is_missing = entry.is_missing_from(replicated.consensus.log, self._raft.disk.generation)
            if is_missing and self._raft.is_alone:
                self._rolled_back.set()
        return ROLLED_BACK if self._rolled_back.is_set() else ""

    def observe(self, run: Run, message: Message) -> None:
        """Take note of a Raft message, which a peer sends only after it has checked itself."""
        self.note_checked(run, True)
        if self._raft.replicated is None:
            return
        consensus = self._raft.replicated.consensus
        entry = shared_entry(message, consensus.log, commit=consensus.commit, generation=self._raft.disk.generation)
        before = self.shared_with(run.node)
        if entry is not None and (before is None or entry.index > before.index):
            self._shared[run.node] = entry

    def is_unchecked(self, run: Run) -> bool:
        """Return whether the peer may lead from a disk that was rolled back. In a quorum, elections prevent that."""
        if self._raft.electors not in ({run.node}, {self._raft.own}) or self.shared_with(run.node) is None:
            return False
        return self._checked.get(run.node) != run

    def defer(self, run: Run, deliver: Callable[[], None]) -> None:
        self._deferred.append((run, deliver))

    def note_checked(self, run: Run, has_passed: bool) -> None:
        """Deliver or drop the frames that were deferred until the peer had checked its log."""
        if has_passed:
            self._checked[run.node] = run
        for _ in range(len(self._deferred)):
            sender, deliver = self._deferred.popleft()
            if sender.node != run.node:
                self.defer(sender, deliver)
            elif sender == run and has_passed:
                deliver()

    async def remember(self) -> None:
        """Store the entries, and forget those of nodes that have left the cluster."""
        if self._raft.status.value.leader is not None:  # until then, the state may be an old snapshot
            for node in self._shared.keys() - self._raft.last_known.nodes.keys():
                del self._shared[node]
                self._checked.pop(node, None)
        shared = dict(self._shared)
        if shared == self._written:
            return
        try:
            await trio.to_thread.run_sync(atomic_write, self._path, msgspec.json.encode(shared))
            self._written = shared
        except OSError as error:
            log.warning("voters.not_remembered", path=str(self._path), reason=error.strerror)
