"""The replicated log as it is in memory: entries behind a snapshot, and the configurations among them.

What is below the first entry is unknown, not empty: `term_at` says None there, and whoever needs more sends a snapshot.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, TypeAlias

from msgspec import Struct

from gpulayer.core.consensus.configuration import Config

EntryKind: TypeAlias = Literal["command", "config", "noop"]
# What an entry costs beside its payload, on the wire and in memory.
ENTRY_OVERHEAD_BYTES = 64


class Entry(Struct, frozen=True, kw_only=True):
    index: int
    term: int
    kind: EntryKind
    payload: bytes = b""
    """Of a command; its meaning is others' business."""
    config: Config | None = None
    """Of kind `config`."""

    @property
    def size(self) -> int:
        return len(self.payload) + ENTRY_OVERHEAD_BYTES


class Base(Struct, frozen=True, kw_only=True):
    """What a snapshot stands for: everything up to `index`, and the configuration then."""

    index: int = 0
    term: int = 0
    config: Config


class Log:
    """`base`: of the snapshot that the entries stand on. `entries`: some may be older; they are kept for followers a
    little behind."""

    def __init__(self, base: Base, entries: Sequence[Entry] = ()) -> None:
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
        """The index of the first entry there is, or would be."""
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
        """The newest, committed or not: it is used from the moment that it is in the log (§4.1)."""
        return self._configs[-1][1] if self._configs else self.base.config

    @property
    def config_index(self) -> int:
        return self._configs[-1][0] if self._configs else self.base.index

    def config_at(self, index: int) -> Config:
        """The configuration as of this entry, which is not below the snapshot."""
        assert index >= self.base.index
        found = [config for at, config in self._configs if at <= index]
        return found[-1] if found else self.base.config

    def term_at(self, index: int) -> int | None:
        """None: unknown here, be it too old or too new. Of index 0, before everything, it is 0."""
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
        """Entries first to upto; with `bytes_max` as many of them as that takes, one at least."""
        found: list[Entry] = []
        size = 0
        for entry in self._entries[first - self._before - 1 : upto - self._before]:
            size += entry.size
            if bytes_max is not None and found and size > bytes_max:
                break
            found.append(entry)
        return tuple(found)

    def is_behind(self, last_term: int, last_index: int) -> bool:
        """Whether a log that ends so holds all that this one does, as far as an election can tell (§3.6.1)."""
        return (self.last_term, self.last) <= (last_term, last_index)

    def append(self, entry: Entry) -> None:
        assert entry.index == self.last + 1, (entry.index, self.last)
        assert entry.term >= self.last_term, (entry.term, self.last_term)
        self._entries.append(entry)
        if entry.config is not None:
            self._configs.append((entry.index, entry.config))

    def truncate(self, index: int) -> None:
        """Entries from `index` on go."""
        assert index > self.base.index, (index, self.base.index)
        del self._entries[index - self._before - 1 :]
        while self._configs and self._configs[-1][0] >= index:
            self._configs.pop()

    def compact(self, index: int, keep: int) -> None:
        """There is a snapshot at `index`: entries up to `index - keep` go."""
        term = self.term_at(index)
        assert term is not None
        assert self.base.index <= index <= self.last
        self.base = Base(index=index, term=term, config=self.config_at(index))
        if (upto := index - keep) > self._before:
            self._term_before = self.term_at(upto)
            del self._entries[: upto - self._before]
            self._before = upto
        # Those from before it are in it.
        self._configs = [(at, config) for at, config in self._configs if at > index]

    def install(self, base: Base) -> bool:
        """A snapshot from elsewhere takes the place of everything up to it; whether what follows it here stays, because
        it is a continuation of it (§5.1)."""
        continues = self.term_at(base.index) == base.term and base.index <= self.last
        self._begin(base, self.slice(base.index + 1, self.last) if continues else ())
        return continues

    def check(self) -> None:
        assert self.first <= self.base.index + 1
        assert self.last >= self.base.index, (self.last, self.base.index)
        if self._entries:  # each was found to follow the one before when it came
            assert (self._entries[0].index, self._entries[-1].index) == (self.first, self.last)
