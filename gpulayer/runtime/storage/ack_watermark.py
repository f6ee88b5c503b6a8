"""Up to where a log was acknowledged, noted beside it.

SQLite ends its write-ahead log at the first page that it cannot read. It cannot tell one that a power cut has cut
short, which nobody was promised, from one that was synced and has changed since: what was acknowledged would be gone
without a word. The note is written after each commit, before anybody is answered, and is not synced, so it costs no
time. After a killed daemon it is exact; after a power cut it may be some seconds old, and then says less than was
promised, never more.
"""

from __future__ import annotations

import os
import struct
import zlib
from contextlib import suppress
from pathlib import Path

from msgspec import Struct

SUFFIX = "-promised"
_NOTE = struct.Struct(">QQI")


class Promise(Struct, frozen=True, kw_only=True):
    """All up to `index` is on the disk, and so is the vote of `term`."""

    term: int = 0
    index: int = 0


class PromiseFile:
    """Of one log, used by its thread. A disk that does not take the note loses the check, and nothing else."""

    def __init__(self, log: Path) -> None:
        self._path = Path(f"{log}{SUFFIX}")
        self._fd: int | None = None
        self.last = Promise()
        """What stands there."""

    def open(self) -> None:
        with suppress(OSError):
            self._fd = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
            found = os.pread(self._fd, _NOTE.size, 0)
            if len(found) == _NOTE.size and _crc(found) == _NOTE.unpack(found)[2]:
                term, index, _ = _NOTE.unpack(found)
                self.last = Promise(term=term, index=index)

    def write(self, promise: Promise) -> None:
        """A lower one, before the log gets shorter, is synced: an old note would accuse the disk."""
        if promise == self.last or self._fd is None:
            return
        is_lower = promise.index < self.last.index or promise.term < self.last.term
        note = _NOTE.pack(promise.term, promise.index, 0)
        try:
            os.pwrite(self._fd, note[:-4] + _crc(note).to_bytes(4, "big"), 0)
            if is_lower:
                os.fdatasync(self._fd)
        except OSError:
            self.close()
            with suppress(OSError):
                self._path.unlink()
        self.last = promise

    def close(self) -> None:
        if self._fd is not None:
            os.close(self._fd)
            self._fd = None


def _crc(note: bytes) -> int:
    return zlib.crc32(note[:-4])
