"""Write, verify and link the files of a pack (model/trees/packs.py) in a directory. Blocks, and may raise OSError.

Each loop runs for up to a million files, so it uses descriptors and plain strings.
"""

import ctypes
import hashlib
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

from gpulayer.files.weights.pack_stream import opened_directory
from gpulayer.model.trees.weights import File, directories_of

_READ_BYTES = 2**20
_NEW_FILE = os.O_WRONLY | os.O_CREAT | os.O_EXCL
_LIBC = ctypes.CDLL(None, use_errno=True)


def hasher_of(digest: str, size: int) -> hashlib._Hash:
    return hashlib.sha256() if len(digest) == 64 else hashlib.sha1(b"blob %d\0" % size)


def unpack(contents: BinaryIO, files: Sequence[File], directory: Path, check: Callable[[], None]) -> bool:
    """Write the files, and return whether they all have their checksums."""
    with _prepared(directory, files) as directory_fd:
        is_masked = None
        for file in files:
            check()
            hasher, fd = hasher_of(file.digest, file.size), _create(file.path, directory_fd)
            try:
                for at in range(0, file.size, _READ_BYTES):
                    hasher.update(piece := contents.read(min(_READ_BYTES, file.size - at)))
                    while piece:
                        piece = piece[os.write(fd, piece) :]
                # Jobs of any account read them. The first file shows whether the umask is in the way.
                is_masked = os.fstat(fd).st_mode & 0o444 != 0o444 if is_masked is None else is_masked
                if is_masked:
                    os.fchmod(fd, 0o444)
            finally:
                os.close(fd)
            if hasher.hexdigest() != file.digest:
                return False
    return True


def _create(path: str, directory_fd: int) -> int:
    try:
        return os.open(path, _NEW_FILE, 0o444, dir_fd=directory_fd)
    except FileExistsError:
        os.unlink(path, dir_fd=directory_fd)  # an earlier try has left it, perhaps as a link into another set
        return os.open(path, _NEW_FILE, 0o444, dir_fd=directory_fd)


@contextmanager
def _prepared(directory: Path, files: Sequence[File]) -> Iterator[int]:
    directory.mkdir(mode=0o700, exist_ok=True)
    with opened_directory(directory) as fd:
        for path in sorted(directories_of(files)):
            with suppress(FileExistsError):
                os.mkdir(path, 0o700, dir_fd=fd)
        yield fd


def are_intact(files: Sequence[File], directory: Path, check: Callable[[], None]) -> bool:
    """Return whether a directory has the files, by their checksums."""
    with suppress(OSError):
        for file in files:
            hasher = hasher_of(file.digest, file.size)
            with open(f"{directory}/{file.path}", "rb", buffering=0) as content:
                while piece := content.read(min(_READ_BYTES, file.size + 1)):
                    check()
                    hasher.update(piece)
            if hasher.hexdigest() != file.digest:
                return False
        return True
    return False


def are_unchanged(files: Sequence[File], directory: Path, since_ns: int) -> bool:
    """Return whether a directory has the files, by their sizes and times."""
    with suppress(FileNotFoundError, NotADirectoryError), opened_directory(directory) as fd:
        found = ((file, os.stat(file.path, dir_fd=fd)) for file in files)
        return all(each.st_size == file.size and each.st_mtime_ns <= since_ns for file, each in found)
    return False


def link(files: Sequence[File], source: Path, directory: Path) -> None:
    with _prepared(directory, files) as fd:
        for file in files:
            with suppress(FileNotFoundError):
                os.unlink(file.path, dir_fd=fd)
            os.link(f"{source}/{file.path}", file.path, dst_dir_fd=fd)


def sync_file_system(directory: Path) -> None:
    """One call for all files, because a sync of each would take a hundred times as long as writing it."""
    with opened_directory(directory) as fd:
        if _LIBC.syncfs(fd):
            raise OSError(code := ctypes.get_errno(), os.strerror(code))
