"""Define an immutable version of a node record, a partly received newer one, and the size limits of both.

records.py decides when they are applied.
"""

from collections.abc import Iterable, Iterator, Mapping
from types import MappingProxyType

from gpulayer.core.gossip.messages import Delta, RecordEntry
from gpulayer.model.nodes.record import RECORD_BYTES_MAX

KEY_LENGTH_MAX = 128
ENTRIES_MAX = 4096
# A value is never split, so it must fit in a 256 KiB frame with its envelope.
VALUE_BYTES_MAX = RECORD_BYTES_MAX - 8 * 1024
# Unreachable in practice. A version near 2^64 could never be superseded.
VERSION_MAX = 2**62
# Upper bounds on the wire overhead of an entry and of a delta: CBOR heads (RFC 8949 §3) and nine-byte versions.
ENTRY_BYTES = 20
DELTA_BYTES = 80
# A series may hold parts of two full-size versions at once.
SERIES_STATES_MAX = 2


class RecordCopy:
    """An immutable snapshot of a record, as its owner once had it."""

    __slots__ = ("_is_checked", "_values", "bytes", "entries", "epoch", "gc_version", "max_version")

    def __init__(
        self, epoch: int, gc_version: int = 0, max_version: int = 0, entries: dict[str, RecordEntry] | None = None
    ) -> None:
        self.epoch = epoch
        self.gc_version = gc_version
        self.max_version = max_version
        self.entries = entries or {}
        """Sorted by version and including tombstones, so the changes since any version are at the end."""
        self.bytes = sum(map(bytes_of, self.entries.values()))
        self._values: Mapping[str, bytes] | None = None
        self._is_checked = False

    @property
    def version(self) -> tuple[int, int]:
        return self.gc_version, self.max_version

    @property
    def values(self) -> Mapping[str, bytes]:
        if self._values is None:
            self._values = MappingProxyType({e.key: e.value for e in self.entries.values() if e.value is not None})
        return self._values

    def after(self, entries: Iterable[RecordEntry], gc_version: int, max_version: int) -> RecordCopy:
        """Return the record with these entries applied, and without the tombstones up to `gc_version`."""
        merged = dict(self.entries)
        for entry in entries:
            present = merged.get(entry.key)
            if present is None or present.version < entry.version:
                merged.pop(entry.key, None)  # move it to the end
                merged[entry.key] = entry
        gc_version = max(gc_version, self.gc_version)
        kept = {key: e for key, e in merged.items() if e.value is not None or e.version > gc_version}
        return RecordCopy(self.epoch, gc_version, max_version, kept)

    def above(self, version: int) -> list[RecordEntry]:
        """Return the entries newer than `version`, in version order."""
        found = []
        for entry in reversed(self.entries.values()):
            if entry.version <= version:
                break
            found.append(entry)
        return found[::-1]

    def broken_bound(self) -> str:
        """Describe the exceeded size limit, or return an empty string."""
        if self.bytes > RECORD_BYTES_MAX:
            return f"{self.bytes} bytes in {len(self.entries)} keys (limit {RECORD_BYTES_MAX} bytes)"
        if len(self.entries) > ENTRIES_MAX:
            return f"{len(self.entries)} keys (limit {ENTRIES_MAX})"
        return ""

    def check(self) -> None:
        if self._is_checked:
            return
        assert 0 <= self.gc_version <= self.max_version
        assert not self.broken_bound()
        versions = [entry.version for entry in self.entries.values()]
        assert versions == sorted(set(versions))
        assert not versions or versions[-1] <= self.max_version
        assert all(e.version > self.gc_version for e in self.entries.values() if e.value is None)
        assert all(key == entry.key for key, entry in self.entries.items())
        self._is_checked = True


class Series:
    """Consecutive deltas of one run, buffered until they add up to a complete version."""

    __slots__ = ("bytes", "entries", "epoch", "gc_version", "is_whole", "moved_at", "to_version", "view")

    def __init__(self, epoch: int, *, is_whole: bool, from_version: int) -> None:
        self.epoch = epoch
        self.is_whole = is_whole
        """Whether it replaces the held record rather than updating it."""
        self.gc_version = 0
        self.to_version = from_version
        self.view = 0
        """The newest `max_version` of any part. The series is complete when it reaches that."""
        self.entries: dict[str, RecordEntry] = {}
        self.bytes = 0
        self.moved_at = 0.0

    @property
    def is_complete(self) -> bool:
        return self.to_version >= self.view

    def goes_on_with(self, delta: Delta) -> bool:
        # A part of an older version may lack an entry that the earlier parts omitted as too new.
        return (
            delta.epoch == self.epoch
            and delta.from_version <= self.to_version
            and delta.max_version >= self.view
            and delta.gc_version <= max(self.gc_version, self.to_version)
        )

    def add(self, delta: Delta, now: float) -> None:
        for entry in delta.entries:
            if entry.version > self.to_version:
                replaced = self.entries.pop(entry.key, None)
                self.entries[entry.key] = entry
                self.bytes += bytes_of(entry) - (bytes_of(replaced) if replaced else 0)
        self.gc_version = max(self.gc_version, delta.gc_version)
        self.to_version = max(self.to_version, delta.to_version)
        self.view = max(self.view, delta.max_version)
        self.moved_at = now

    def broken_bound(self) -> str:
        if self.bytes > SERIES_STATES_MAX * RECORD_BYTES_MAX or len(self.entries) > SERIES_STATES_MAX * ENTRIES_MAX:
            return (
                f"a partial update has {self.bytes} bytes in {len(self.entries)} keys (limit {RECORD_BYTES_MAX} bytes)"
            )
        return ""


def bytes_of(entry: RecordEntry) -> int:
    """Return an entry's accounted size, which is at least its wire size. Keys are ASCII."""
    return len(entry.key) + (len(entry.value) if entry.value else 0) + ENTRY_BYTES


def broken_bound_of(key: str, value: bytes | None) -> str:
    """Describe the limit that an entry exceeds, or return an empty string."""
    if not 0 < len(key) <= KEY_LENGTH_MAX or not key.isascii():
        return f"key {key!r:.300} is not 1 to {KEY_LENGTH_MAX} ASCII characters"
    if value is not None and len(value) > VALUE_BYTES_MAX:
        return f"key {key!r} has {len(value)} bytes (limit {VALUE_BYTES_MAX})"
    return ""


def malformed(delta: Delta) -> str:
    """Return why no correct node could have sent this delta, or an empty string."""
    if not 0 <= delta.from_version <= delta.to_version <= delta.max_version <= VERSION_MAX:
        return f"versions {delta.from_version}, {delta.to_version}, {delta.max_version} are out of order"
    if not 0 <= delta.gc_version <= delta.max_version:
        return f"gc_version {delta.gc_version} is not between 0 and {delta.max_version}"
    if delta.reset and delta.from_version:
        return f"a reset starts at version {delta.from_version}, not 0"
    if len(delta.entries) > ENTRIES_MAX:
        return f"{len(delta.entries)} entries (limit {ENTRIES_MAX})"
    last = delta.from_version
    for entry in delta.entries:
        if not last < entry.version <= delta.to_version:
            return f"key {entry.key!r:.300} at version {entry.version} after {last} in a delta up to {delta.to_version}"
        if why := broken_bound_of(entry.key, entry.value):
            return why
        last = entry.version
    if len({entry.key for entry in delta.entries}) < len(delta.entries):
        return "duplicate key"
    return ""


def parts(entries: list[RecordEntry], bytes_max: int) -> Iterator[tuple[list[RecordEntry], bool]]:
    """Yield (part, is_last), where each part has at most `bytes_max` bytes or a single entry."""
    part: list[RecordEntry] = []
    size = 0
    for entry in entries:
        if part and size + bytes_of(entry) > bytes_max:
            yield part, False
            part = []
            size = 0
        part.append(entry)
        size += bytes_of(entry)
    yield part, True
