"""Save the size of an ended sandbox in its usage.json, so that no daemon has to walk its files again. Blocks.

The file is only a cache. It is not synced, and a sandbox is always measured again before anything in it is removed.
"""

import os
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec
from msgspec import Struct

from gpulayer.core.disk.items import Size

# Walking a smaller tree costs about as much as reading the file.
INODES_MIN = 16
_NAME = "usage.json"
_BYTES_MAX = 4096


class Usage(Struct, frozen=True, kw_only=True):
    stamp: tuple[int, ...]
    """When each measured directory last changed. This misses changes further down."""
    files: Size
    packages: Size
    """The part of `files` that installers have written."""


def stamp_of(directories: Iterable[Path]) -> tuple[int, ...]:
    stamp = []
    for directory in directories:
        with suppress(OSError):
            stamp.append(directory.lstat().st_ctime_ns)
    return tuple(stamp)


def read(sandbox: Path) -> Usage | None:
    try:
        with open(sandbox / _NAME, "rb") as file:
            return msgspec.json.decode(file.read(_BYTES_MAX), type=Usage)
    except OSError, ValueError, RecursionError, msgspec.DecodeError:
        return None


def save(sandbox: Path, usage: Usage) -> None:
    discard(sandbox)
    if usage.files.inodes >= INODES_MIN:
        with suppress(OSError), keeping_time(sandbox), open(sandbox / _NAME, "xb") as file:
            file.write(msgspec.json.encode(usage))


def discard(sandbox: Path) -> None:
    if os.path.lexists(sandbox / _NAME):
        with suppress(OSError), keeping_time(sandbox):
            (sandbox / _NAME).unlink()


@contextmanager
def keeping_time(sandbox: Path) -> Iterator[None]:
    """Restore the sandbox's modification time, which stands for its end if no exit is recorded. Raises OSError."""
    before = sandbox.stat()
    try:
        yield
    finally:
        os.utime(sandbox, ns=(before.st_atime_ns, before.st_mtime_ns))
