"""Let a sole voter find out that its disk was rolled back. Pure.

A sole voter needs no peer to lead, and its term, index and start count all catch up with time (rollback_guard.py). So
each member remembers the last committed entry that it shared with each peer, and names it in its greeting. No crash
takes a committed entry from a sole voter. The peer that is healthy has every entry that the outdated one can name.
"""

from binascii import crc32

from msgspec import Struct

from gpulayer.core.consensus.log import Log
from gpulayer.core.consensus.messages import Append, Appended, Message

ROLLED_BACK = "the only voter's disk was rolled back: its log lacks a committed entry"


class SharedEntry(Struct, frozen=True, kw_only=True):
    """A committed entry that both this node and a peer have held."""

    generation: int
    index: int
    term: int
    checksum: int | None
    """Tells apart two histories that use the same term. None if the entry is compacted."""

    def is_missing_from(self, log: Log, generation: int) -> bool:
        """Return whether the log certainly lacks this entry. A recovery starts a generation, and may drop entries."""
        if generation != self.generation:
            return False
        term = log.term_at(self.index)
        if term is None:
            return self.index > log.last or self.term > log.base.term
        checksums = {self.checksum, _checksum(log, self.index)} - {None}
        return term != self.term or len(checksums) > 1


def shared_entry(message: Message, log: Log, *, commit: int, generation: int) -> SharedEntry | None:
    """Return the last committed entry that the message's sender holds too, if the message shows one."""
    match message:
        case Append(commit=held) | Appended(durable=held):
            index = min(held, commit)
        case _:
            return None
    term = log.term_at(index)
    if not term:
        return None
    return SharedEntry(generation=generation, index=index, term=term, checksum=_checksum(log, index))


def _checksum(log: Log, index: int) -> int | None:
    if index < log.first:
        return None
    entry = log.entry_at(index)
    return crc32(entry.payload) if entry.kind == "command" else 0
