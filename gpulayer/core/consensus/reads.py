"""Reads that are not stale: a leader proves that it still led after a read was asked for (§6.4 of the dissertation).

The proof is a majority of answers to a round of heartbeats that began after the read. Rounds have numbers that no two
rounds of a term share, so an answer to an older one, however late, proves nothing. Many reads share a round.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from msgspec import Struct

from gpulayer.core.consensus.configuration import Config
from gpulayer.model.ids import NodeId

READS_MAX = 10_000


class Read(Struct, frozen=True):
    id: int
    asker: NodeId | None
    """Another node; None: our own shell."""


class Reads:
    def __init__(self) -> None:
        self.round = 0
        """The newest that has begun. Goes on over the terms of one process, and begins anew with it: a leader leads
        once in a term."""
        self._new: list[Read] = []
        """Asked for since that round began."""
        self._rounds: deque[tuple[int, int, list[Read]]] = deque()
        """(round, commit index when it began, reads that wait for it), the oldest first."""

    def __len__(self) -> int:
        return len(self._new) + sum(len(reads) for _, _, reads in self._rounds)

    @property
    def wants_round(self) -> bool:
        """One is needed now. Those that come while one is on its way share the next."""
        return bool(self._new) and not self._rounds

    def ask(self, read: Read) -> None:
        self._new.append(read)

    def begin(self, commit: int | None) -> int:
        """A round of heartbeats leaves. `commit` None: nothing of this term is committed, so it is not known yet what
        was before it, and reads go on waiting."""
        self.round += 1
        if self._new and commit is not None:
            self._rounds.append((self.round, commit, self._new))
            self._new = []
        return self.round

    def confirmed(self, config: Config, acked: Callable[[NodeId], float]) -> list[tuple[Read, int]]:
        """Reads whose round a majority has answered, each with the index to read at."""
        upto = config.agreed(acked)
        ready = []
        while self._rounds and self._rounds[0][0] <= upto:
            _, commit, reads = self._rounds.popleft()
            ready += [(read, commit) for read in reads]
        return ready

    def drop(self) -> list[Read]:
        """It leads no more."""
        dropped = [read for _, _, reads in self._rounds for read in reads] + self._new
        self._rounds.clear()
        self._new = []
        return dropped
