"""Record the Raft log's highest acknowledged term and index in a side file, to detect lost writes.

SQLite ends its WAL at the first unreadable page. It cannot distinguish a torn, unacknowledged write from later
corruption of a synced one, so acknowledged entries could vanish silently. The watermark is written after each commit
and before the reply, without an fsync. It is exact after a daemon crash. After a power failure it may be a few seconds
old, which understates but never overstates what was acknowledged.
"""

import os
import struct
import zlib
from contextlib import suppress
from pathlib import Path

from msgspec import Struct

SUFFIX = "-promised"
_NOTE = struct.Struct(">QQI")


class Watermark(Struct, frozen=True, kw_only=True):
    """All entries up to `index`, and the vote of `term`, are durable."""

    term: int = 0
    index: int = 0


class WatermarkFile:
    """The watermark file of one log, used by its writer thread. A write failure only disables the check."""

    def __init__(self, log: Path) -> None:
        self._path = Path(f"{log}{SUFFIX}")
        self._fd: int | None = None
        self.last = Watermark()
        """The file's current value."""

    def open(self) -> None:
        with suppress(OSError):
            self._fd = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
            found = os.pread(self._fd, _NOTE.size, 0)
            if len(found) == _NOTE.size and _crc(found) == _NOTE.unpack(found)[2]:
                term, index, _ = _NOTE.unpack(found)
                self.last = Watermark(term=term, index=index)

    def write(self, watermark: Watermark) -> None:
        """Store the watermark. A decrease is synced before the log shrinks, or the old value would signal data loss."""
        if watermark == self.last or self._fd is None:
            return
        is_lower = watermark.index < self.last.index or watermark.term < self.last.term
        note = _NOTE.pack(watermark.term, watermark.index, 0)
        try:
            os.pwrite(self._fd, note[:-4] + _crc(note).to_bytes(4, "big"), 0)
            if is_lower:
                os.fdatasync(self._fd)
        except OSError:
            self.close()
            with suppress(OSError):
                self._path.unlink()
        self.last = watermark

    def close(self) -> None:
        if self._fd is not None:
            os.close(self._fd)
            self._fd = None


def _crc(note: bytes) -> int:
    return zlib.crc32(note[:-4])
