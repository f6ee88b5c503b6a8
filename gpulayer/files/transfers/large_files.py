"""Write and copy files of any size at the speed of the disk. Blocks, and raises OSError."""

import errno
import os
import sys
from collections.abc import Callable
from contextlib import suppress

from gpulayer.system.files import read_at

# Writing to the disk begins after this many bytes, so that a final sync has little left to do.
FLUSH_BYTES = 16 * 2**20
_PIECE_BYTES = 2**20


class Appender:
    """Writes to a descriptor whose position is `at`."""

    def __init__(self, fd: int, at: int = 0) -> None:
        self.fd = fd
        self.at = at
        self._flushed = at

    def write(self, piece: bytes | memoryview) -> None:
        size = len(piece)
        while piece:
            piece = piece[os.write(self.fd, piece) :]
        self._advance(size)

    def copy(self, source: int, size: int, on_bytes: Callable[[int], None]) -> None:
        """Add another file's bytes up to `size`. On XFS, Btrfs and ZFS the two share their blocks until one changes."""
        if copy_range := getattr(os, "copy_file_range", None):  # conda's Python lacks it, even on Linux
            with suppress(OSError):  # as between two file systems; a real fault recurs below
                while self.at < size and (count := copy_range(source, self.fd, self._step(size), self.at)):
                    self._advance(count)
                    on_bytes(count)
        while self.at < size:
            if not (piece := read_at(source, min(_PIECE_BYTES, size - self.at), self.at)):
                raise OSError(errno.ESTALE, "the file has shrunk")
            self.write(piece)
            on_bytes(len(piece))

    def _step(self, size: int) -> int:
        return min(FLUSH_BYTES, size - self.at)

    def _advance(self, count: int) -> None:
        self.at += count
        if sys.platform == "linux" and self.at - self._flushed >= FLUSH_BYTES:
            os.posix_fadvise(self.fd, self._flushed, self.at - self._flushed, os.POSIX_FADV_DONTNEED)
            self._flushed = self.at
