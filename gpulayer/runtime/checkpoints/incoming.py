"""Collect the files of a checkpoint in an arrival (runtime/storage/arrivals.py). Blocks, and raises OSError.

A held file gets its time only when it is whole and verified, so a later transfer need not read it again.
"""

import hashlib
import os
import stat
from collections.abc import Iterable, Sequence
from contextlib import suppress

from gpulayer.core.replica.checkpoint_files import CheckpointEntry
from gpulayer.files.transfers.held_files import HeldFiles, label_of
from gpulayer.files.transfers.large_files import Appender
from gpulayer.runtime.checkpoints.tree import NewTree
from gpulayer.runtime.storage.arrivals import Arrival

_UNVERIFIED = ".unverified"


class Incoming:
    def __init__(self, arrival: Arrival, files: Sequence[CheckpointEntry], *, is_from_copy: bool = False) -> None:
        """A copy may be damaged, so only a transfer with its checksums continues what has come from one."""
        arrival.prepare()
        self.files = files
        self.starts: dict[bytes, int] = {}
        """How many bytes of each file are here."""
        self.whole: set[bytes] = set()
        self._digests: dict[bytes, bytes] = {}
        self._meter = arrival.meter
        self._held = HeldFiles(str(arrival.path))
        self._labels = {each.path: label_of(os.fsdecode(each.path), each.size, each.mtime_ns) for each in files}
        self._others = self._held.found()
        for each in files:
            found = self._others.pop(self._labels[each.path], None)
            if found is not None and (found.st_size, found.st_mtime_ns) == (each.size, each.mtime_ns):
                self.whole.add(each.path)
                if stat.S_IMODE(found.st_mode) != each.restored_mode:
                    os.chmod(self._path(each), each.restored_mode)
            elif is_from_copy:
                self._labels[each.path] += _UNVERIFIED
                found = self._others.pop(self._labels[each.path], None)
            self.starts[each.path] = 0 if found is None or found.st_size > each.size else found.st_size
        self._meter.total_bytes += sum(each.size for each in files)
        self._meter.add_resumed(sum(self.starts.values()))

    @property
    def lacking_bytes(self) -> int:
        return sum(each.size - self.starts[each.path] for each in self.files)

    def remove_others(self) -> None:
        """Remove the files of saves that the job has replaced since."""
        for label in self._others:
            os.unlink(self._held.path(label))

    def append(self, entry: CheckpointEntry, pieces: Iterable[bytes | memoryview], *, hashes: bool = False) -> None:
        start = self.starts[entry.path]
        hasher = hashlib.sha256() if hashes and not start else None
        content = Appender(self._held.open_at(self._labels[entry.path], start), start)
        try:
            for piece in pieces:
                content.write(piece)
                self._meter.add(len(piece))
                if hasher is not None:
                    hasher.update(piece)
        finally:
            os.close(content.fd)
            self.starts[entry.path] = content.at
        if hasher is not None:
            self._digests[entry.path] = hasher.digest()

    def add(self, entry: CheckpointEntry, pieces: Iterable[bytes | memoryview]) -> None:
        """Like `append` and `accept`, for a new file that needs no checksum. Most files take this short way."""
        content = Appender(self._held.open_at(self._labels[entry.path], 0))
        try:
            for piece in pieces:
                content.write(piece)
                self._meter.add(len(piece))
            os.fchmod(content.fd, entry.restored_mode)
            os.utime(content.fd, ns=(entry.mtime_ns, entry.mtime_ns))
        finally:
            os.close(content.fd)
            self.starts[entry.path] = content.at
        self.whole.add(entry.path)

    def copy(self, entry: CheckpointEntry, pieces: Iterable[bytes]) -> None:
        """Add a whole file whose reader verifies it at its end. No transfer may continue an unverified part."""
        content = Appender(self._held.open_at(_UNVERIFIED, 0))
        try:
            for piece in pieces:
                content.write(piece)
                self._meter.add(len(piece))
        finally:
            os.close(content.fd)
        os.replace(self._held.path(_UNVERIFIED), self._path(entry))
        self.starts[entry.path] = entry.size
        self.accept(entry)

    def digest(self, entry: CheckpointEntry) -> bytes:
        if entry.path not in self._digests:
            with open(self._path(entry), "rb") as file:
                self._digests[entry.path] = hashlib.file_digest(file, "sha256").digest()
        return self._digests[entry.path]

    def accept(self, entry: CheckpointEntry) -> None:
        path = self._path(entry)
        os.chmod(path, entry.restored_mode)
        os.utime(path, ns=(entry.mtime_ns, entry.mtime_ns))
        if (label := self._labels[entry.path]).endswith(_UNVERIFIED):
            self._labels[entry.path] = label.removesuffix(_UNVERIFIED)
            os.replace(self._held.path(label), self._path(entry))
        self.whole.add(entry.path)

    def discard(self, entry: CheckpointEntry) -> None:
        with suppress(FileNotFoundError):
            os.unlink(self._path(entry))
        self._meter.add(-self.starts[entry.path])
        self.starts[entry.path] = 0

    def move_into(self, tree: NewTree) -> None:
        for each in self.files:
            tree.take(each, self._path(each))

    def _path(self, entry: CheckpointEntry) -> str:
        return self._held.path(self._labels[entry.path])
