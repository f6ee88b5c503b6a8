"""Cut local files into the chunks of a bundle. Only the manifest is kept in memory; data is read again on demand."""

import os
import stat
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from gpulayer.files.transfers.bundle_scan import unreadable
from gpulayer.files.transfers.ignore_rules import refusal
from gpulayer.files.transfers.windows_checkout import Converted, with_line_feeds
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.trees.bundle import CHUNK_BYTES, BundleEntry, Group, digest_of, grouped, manifest_chunks
from gpulayer.system.files import O_BINARY, O_NONBLOCK, read_at


class _Slice(NamedTuple):
    entry: BundleEntry
    offset: int
    size: int


class PackedBundle:
    """The chunks of `entries` below `directory`. Raises InvalidRequest if a file is unreadable or changes."""

    def __init__(self, directory: str, entries: Sequence[BundleEntry], on_read: Callable[[int], None] = lambda _: None):
        self._directory = directory
        self._slices: dict[str, list[_Slice]] = {}
        self._modified_ns: dict[str, int] = {}
        groups = []
        for members in grouped(entries):
            digests = []
            for slices in _cut(members):
                digests.append(digest_of(content := b"".join(map(self._read, slices))))
                self._slices[digests[-1]] = slices
                on_read(len(content))
            groups.append(Group(members, tuple(digests)))
        manifest = manifest_chunks(groups)
        self._manifest = {digest_of(chunk): chunk for chunk in manifest}
        self.digest = digest_of(manifest[-1])

    def size_of(self, digest: str) -> int:
        if digest in self._manifest:
            return len(self._manifest[digest])
        return sum(each.size for each in self._slices[digest])

    def chunk(self, digest: str) -> bytes:
        if digest in self._manifest:
            return self._manifest[digest]
        slices = self._slices[digest]
        content = b"".join(map(self._read, slices))
        if digest_of(content) != digest:
            raise _changed(slices[0].entry.path + (" or a file near it" if len(slices) > 1 else ""))
        return content

    def _read(self, wanted: _Slice) -> bytes:
        path = wanted.entry.path
        try:
            # O_NONBLOCK: the file may have been replaced by a named pipe.
            fd = os.open(whole := os.path.join(self._directory, path), os.O_RDONLY | O_NONBLOCK | O_BINARY)
            try:
                if isinstance(wanted.entry, Converted):
                    converted = with_line_feeds(whole)
                    content, size = converted[wanted.offset : wanted.offset + wanted.size], len(converted)
                else:
                    content, size = read_at(fd, wanted.size, wanted.offset), os.fstat(fd).st_size
                found = os.fstat(fd)
            finally:
                os.close(fd)
        except FileNotFoundError:
            raise _changed(path) from None
        except OSError as error:
            raise unreadable(error) from error
        is_same = found.st_mtime_ns == self._modified_ns.setdefault(path, found.st_mtime_ns)
        if not (is_same and stat.S_ISREG(found.st_mode)) or (size, len(content)) != (wanted.entry.size, wanted.size):
            raise _changed(path)
        return content


def _cut(entries: Sequence[BundleEntry]) -> Iterator[list[_Slice]]:
    """Yield the slices of files that make up each data chunk of a group."""
    slices: list[_Slice] = []
    room = CHUNK_BYTES
    for entry in entries:
        offset = 0
        while size := min(room, entry.size - offset):
            slices.append(_Slice(entry, offset, size))
            offset = offset + size
            room = room - size
            if not room:
                yield slices
                slices = []
                room = CHUNK_BYTES
    if slices:
        yield slices


def _changed(path: str) -> InvalidRequest:
    return refusal(f"{path} changed during the upload", "retry when it is complete, or list it in .gpulayerignore")
