"""Read a pack (model/trees/packs.py) from the directory that has its files. Blocks."""

import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from gpulayer.model.trees.packs import index_of
from gpulayer.model.trees.weights import File
from gpulayer.system.files import O_BINARY, O_NONBLOCK, read_at
from gpulayer.system.host import needs_linux


@contextmanager
def opened_directory(path: str | os.PathLike[str]) -> Iterator[int]:
    if sys.platform == "win32":
        raise needs_linux("reading through an open directory")
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        yield fd
    finally:
        os.close(fd)


def pack_pieces(directory: int | str, files: Sequence[File], start: int, piece_bytes: int) -> Iterator[bytes]:
    """Yield the pack from byte `start` on. Every piece but the last has `piece_bytes`. `directory` may be open."""
    buffer = bytearray()
    for content in _contents(directory, files, start, piece_bytes):
        buffer += content
        while len(buffer) >= piece_bytes:
            yield bytes(memoryview(buffer)[:piece_bytes])
            del buffer[:piece_bytes]
    if buffer:
        yield bytes(buffer)


def _contents(directory: int | str, files: Sequence[File], skipped: int, read_bytes: int) -> Iterator[bytes]:
    index = index_of(files)
    yield index[skipped:]
    skipped -= len(index)
    for file in files:
        for at in range(max(0, skipped), file.size, read_bytes):
            yield _read(directory, file.path, at, min(read_bytes, file.size - at))
        skipped -= file.size


def _read(directory: int | str, path: str, at: int, size: int) -> bytes:
    """Zeros stand in for what cannot be read, so that the receiver handles it like any other wrong checksum."""
    try:
        if isinstance(directory, str):
            fd = os.open(os.path.join(directory, path), os.O_RDONLY | O_NONBLOCK | O_BINARY)
        else:
            fd = os.open(path, os.O_RDONLY | O_NONBLOCK, dir_fd=directory)
        try:
            return read_at(fd, size, at).ljust(size, b"\0")
        finally:
            os.close(fd)
    except OSError:
        return bytes(size)
