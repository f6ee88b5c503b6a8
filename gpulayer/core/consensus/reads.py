"""Serve linearizable reads: the leader proves that it still led after each read arrived (ReadIndex, §6.4).

The proof is a quorum of responses to a heartbeat round that began after the read. Round numbers are unique within a
term, so a late response to an older round proves nothing. Many reads share one round.
"""

from collections import deque
from collections.abc import Callable

from msgspec import Struct

from gpulayer.core.consensus.configuration import Config
from gpulayer.model.ids import NodeId

READS_MAX = 10_000


class Read(Struct, frozen=True):
    id: int
    asker: NodeId | None
    """The requesting node, or None for a local read."""


class Reads:
    def __init__(self) -> None:
        self.round = 0
        """The latest round. It need not be durable, because a node leads at most once per term."""
        self._new: list[Read] = []
        """Reads that arrived since that round began."""
        self._rounds: deque[tuple[int, int, list[Read]]] = deque()
        """(round, commit index at its start, waiting reads), oldest first."""

    def __len__(self) -> int:
        return len(self._new) + sum(len(reads) for _, _, reads in self._rounds)

    @property
    def wants_round(self) -> bool:
        """Whether to start a round now. Reads that arrive during a round share the next one."""
        return bool(self._new) and not self._rounds

    def ask(self, read: Read) -> None:
        self._new.append(read)

    def begin(self, commit: int | None) -> int:
        """Start a heartbeat round. Reads wait while `commit` is None: no entry of this term has committed."""
        self.round += 1
        if self._new and commit is not None:
            self._rounds.append((self.round, commit, self._new))
            self._new = []
        return self.round

    def confirmed(self, config: Config, acked: Callable[[NodeId], float]) -> list[tuple[Read, int]]:
        """Return the reads whose round a quorum has acknowledged, each with its read index."""
        upto = config.quorum_value(acked)
        ready = []
        while self._rounds and self._rounds[0][0] <= upto:
            _, commit, reads = self._rounds.popleft()
            ready += [(read, commit) for read in reads]
        return ready

    def drop(self) -> list[Read]:
        """Remove and return all pending reads."""
        dropped = [read for _, _, reads in self._rounds for read in reads] + self._new
        self._rounds.clear()
        self._new = []
        return dropped
