"""Replace a file atomically: a reader, or the next start after a crash, sees the old content or the whole new one."""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

# conda's Python lacks the name. A system without the flag refuses to open a directory for writing.
_O_TMPFILE = 0o20000000 | os.O_DIRECTORY

TEMPORARY_GLOB = ".*.[0-9]*-[0-9]*.tmp"
"""Matches the files that a crash leaves beside their targets."""


def atomic_write(path: str | os.PathLike[str], data: bytes, mode: int = 0o600) -> None:
    """Replace a file atomically and durably. Raises OSError."""
    with replacing(path, mode) as file:
        file.write(data)
    sync_directory(Path(path).parent)


@contextmanager
def replacing(path: str | os.PathLike[str], mode: int = 0o600) -> Iterator[BinaryIO]:
    """Yield a new file, which replaces `path` if the block succeeds. `sync_directory` then makes that durable."""
    target = Path(path)
    # Unique per thread, so that concurrent writers do not share a file.
    temporary = target.with_name(f".{target.name}.{os.getpid()}-{threading.get_native_id()}.tmp")
    with suppress(FileNotFoundError):
        temporary.unlink()  # the name is predictable, so an existing file is never written to
    fd = os.open(temporary, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, mode)
    try:
        with open(fd, "wb") as file:
            os.fchmod(fd, mode)
            yield file
            file.flush()
            os.fsync(fd)
        os.replace(temporary, target)
    except BaseException:
        with suppress(OSError):
            temporary.unlink()
        raise


@contextmanager
def creating(path: Path, mode: int = 0o600) -> Iterator[BinaryIO]:
    """Like `replacing`, for a file that does not exist. With O_TMPFILE, not even a killed process leaves a part."""
    try:
        fd = os.open(path.parent, _O_TMPFILE | os.O_WRONLY | os.O_CLOEXEC, mode)
    except OSError:  # macOS, or a file system such as NFS
        with replacing(path, mode) as file:
            yield file
        return
    with open(fd, "wb") as file:
        yield file
        file.flush()
        os.fsync(fd)
        # The unused directory makes Python call linkat(), which follows the link in /proc.
        os.link(f"/proc/self/fd/{fd}", path, src_dir_fd=fd)


def sync_directory(path: Path) -> None:
    """Make a directory's entries durable. Raises OSError."""
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)
