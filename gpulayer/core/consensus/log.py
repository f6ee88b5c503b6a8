"""Hold the Raft log in memory: the entries after a snapshot, and the configurations among them.

Entries before the first one are unknown. `term_at` returns None there, and a follower that needs them gets a snapshot.
"""

from collections.abc import Sequence
from itertools import accumulate
from typing import Literal, TypeAlias

from msgspec import Struct

from gpulayer.core.consensus.configuration import Config

EntryKind: TypeAlias = Literal["command", "config", "noop"]
# The size of an entry without its payload, on the wire and in memory.
ENTRY_OVERHEAD_BYTES = 64
# An entry can have 1 MiB, so a number of entries alone would not bound the memory of those before a snapshot.
TRAILING_BYTES_MAX = 16 * 2**20


class Entry(Struct, frozen=True, kw_only=True):
    index: int
    term: int
    kind: EntryKind
    payload: bytes = b""
    """Set for kind `command`. Opaque to Raft."""
    config: Config | None = None
    """Set for kind `config`."""

    @property
    def size(self) -> int:
        return len(self.payload) + ENTRY_OVERHEAD_BYTES


class Base(Struct, frozen=True, kw_only=True):
    """The last index, term and configuration that a snapshot covers."""

    index: int = 0
    term: int = 0
    config: Config


class Log:
    """The entries after the snapshot `base`. Some older entries may be kept for followers that lag a little."""

    def __init__(self, base: Base, entries: Sequence[Entry] = ()) -> None:
        self.appended_bytes = sum(entry.size for entry in entries if entry.index > base.index)
        """It only grows."""
        self._begin(base, entries)

    def _begin(self, base: Base, entries: Sequence[Entry]) -> None:
        self.base = base
        self._entries = list(entries)
        first = self._entries[0].index if self._entries else base.index + 1
        self._before = first - 1
        """The index before the first entry."""
        self._term_before = base.term if self._before == base.index else None
        self._configs = [
            (entry.index, entry.config)
            for entry in self._entries
            if entry.config is not None and entry.index > base.index
        ]
        assert first <= base.index + 1, f"entries from {first} on do not follow a snapshot at {base.index}"
        assert all(entry.index == first + place for place, entry in enumerate(self._entries))

    @property
    def first(self) -> int:
        """The index of the first entry, even if the log is empty."""
        return self._before + 1

    @property
    def last(self) -> int:
        return self._before + len(self._entries)

    @property
    def last_term(self) -> int:
        term = self.term_at(self.last)
        assert term is not None
        return term

    @property
    def config(self) -> Config:
        """The latest configuration, which takes effect as soon as it is appended (§4.1)."""
        return self._configs[-1][1] if self._configs else self.base.config

    @property
    def config_index(self) -> int:
        return self._configs[-1][0] if self._configs else self.base.index

    def config_at(self, index: int) -> Config:
        """Return the configuration at an index that is not before the snapshot."""
        assert index >= self.base.index
        found = [config for at, config in self._configs if at <= index]
        return found[-1] if found else self.base.config

    def term_at(self, index: int) -> int | None:
        """Return the entry's term, or None if it is compacted or beyond the end. Index 0 has term 0."""
        if self._before < index <= self.last:
            return self._entries[index - self._before - 1].term
        if index == self.base.index:
            return self.base.term
        if index == self._before:
            return self._term_before
        return 0 if index == 0 else None

    def entry_at(self, index: int) -> Entry:
        return self._entries[index - self._before - 1]

    def slice(self, first: int, upto: int, bytes_max: int | None = None) -> tuple[Entry, ...]:
        """Return the entries from `first` to `upto`, limited to `bytes_max` but at least one."""
        found: list[Entry] = []
        size = 0
        for entry in self._entries[first - self._before - 1 : upto - self._before]:
            size += entry.size
            if bytes_max is not None and found and size > bytes_max:
                break
            found.append(entry)
        return tuple(found)

    def is_behind(self, last_term: int, last_index: int) -> bool:
        """Return whether a log with this last entry is at least as up to date as this one (§3.6.1)."""
        return (self.last_term, self.last) <= (last_term, last_index)

    def append(self, entry: Entry) -> None:
        assert entry.index == self.last + 1, (entry.index, self.last)
        assert entry.term >= self.last_term, (entry.term, self.last_term)
        self._entries.append(entry)
        self.appended_bytes += entry.size
        if entry.config is not None:
            self._configs.append((entry.index, entry.config))

    def truncate(self, index: int) -> None:
        """Delete the entries from `index` on."""
        assert index > self.base.index, (index, self.base.index)
        del self._entries[index - self._before - 1 :]
        while self._configs and self._configs[-1][0] >= index:
            self._configs.pop()

    def trailing(self, index: int, most: int) -> int:
        """Return how many entries up to `index` stay after a snapshot there."""
        newest_first = reversed(self.slice(max(self.first, index - most + 1), max(self._before, index)))
        totals = accumulate(entry.size for entry in newest_first)
        return next((count for count, total in enumerate(totals) if total > TRAILING_BYTES_MAX), most)

    def compact(self, index: int, keep: int) -> None:
        """Move the base to a snapshot at `index`, and drop the entries before at most `keep` trailing ones."""
        term = self.term_at(index)
        assert term is not None
        assert self.base.index <= index <= self.last
        self.base = Base(index=index, term=term, config=self.config_at(index))
        if (upto := index - self.trailing(index, keep)) > self._before:
            self._term_before = self.term_at(upto)
            del self._entries[: upto - self._before]
            self._before = upto
        # The base covers earlier configurations.
        self._configs = [(at, config) for at, config in self._configs if at > index]

    def install(self, base: Base) -> bool:
        """Install a snapshot, and return whether later entries continue it (§5.1) and were therefore kept."""
        continues = self.term_at(base.index) == base.term and base.index <= self.last
        self._begin(base, self.slice(base.index + 1, self.last) if continues else ())
        return continues

    def check(self) -> None:
        assert self.first <= self.base.index + 1
        assert self.last >= self.base.index, (self.last, self.base.index)
        if self._entries:  # append() has checked that they are consecutive
            assert (self._entries[0].index, self._entries[-1].index) == (self.first, self.last)
