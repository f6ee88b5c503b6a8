"""Replace a file atomically: a reader, or the next start after a crash, sees the old content or the whole new one."""

import errno
import os
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

from gpulayer.system.files import O_NOFOLLOW, O_NONBLOCK, lock, set_mode
from gpulayer.system.host import IS_WINDOWS

# Without O_DIRECTORY. conda's Python lacks the name. A kernel without the flag refuses to open a directory for writing.
_O_TMPFILE = 0o20000000
_OWN_FILES = "/proc/self/fd"
# No other program's files may match, because a NewFile removes these from any directory.
_OWN_SUFFIX = ".gpulayer.tmp"

TEMPORARY_GLOB = ".*.[0-9]*-[0-9]*.tmp"
"""Matches the files that `replacing` leaves at a crash. The next start removes them from the data directory."""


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
    fd = os.open(temporary, os.O_RDWR | os.O_CREAT | os.O_EXCL, mode)
    try:
        with open(fd, "wb") as file:
            set_mode(fd, mode)
            yield file
            file.flush()
            os.fsync(fd)
        os.replace(temporary, target)
    except BaseException:
        with suppress(OSError):
            temporary.unlink()
        raise


class NewFile:
    """A file that gets its name only at `commit`, for secrets and backups. Methods raise OSError.

    With O_TMPFILE it has no name until then, so not even a killed process leaves a part. Elsewhere, as on NFS or macOS,
    it has a hidden name and is locked. The next NewFile in that directory removes the files that nobody has locked.
    """

    def __init__(self, path: Path, mode: int = 0o600) -> None:
        self._path = path
        self._temporary = path.with_name(f".{path.name[:50]}.{os.getpid()}-{os.urandom(4).hex()}{_OWN_SUFFIX}")
        remove_abandoned(path.parent)
        fd = _open_unnamed(path.parent, mode)
        self._is_unnamed = fd is not None
        if fd is None:
            fd = os.open(self._temporary, os.O_RDWR | os.O_CREAT | os.O_EXCL, mode)
        self.file: BinaryIO = open(fd, "wb")  # noqa: SIM115
        with suppress(OSError):  # without locks, `remove_abandoned` removes nothing
            lock(fd)
        with suppress(OSError):  # this only undoes the umask, and some file systems have no modes
            set_mode(fd, mode)

    def commit(self, *, replaces: bool = False) -> None:
        """Give the file its name, durably. Raises FileExistsError if the name is taken, unless `replaces`."""
        self.file.flush()
        os.fsync(fd := self.file.fileno())
        if not replaces and os.path.lexists(self._path):
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), str(self._path))
        if self._is_unnamed:
            # A link cannot replace a file. The unused directory makes Python call linkat(), which follows /proc's link.
            os.link(f"{_OWN_FILES}/{fd}", self._temporary if replaces else self._path, src_dir_fd=fd)
        if IS_WINDOWS:
            self.file.close()  # an open file can be neither renamed nor removed
        if replaces or not self._is_unnamed:
            os.replace(self._temporary, self._path)
        sync_directory(self._path.parent)

    def close(self) -> None:
        """Discard the file unless it has been committed. This raises nothing."""
        with suppress(OSError):
            self.file.close()
        with suppress(OSError):
            self._temporary.unlink()

    def __enter__(self) -> NewFile:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _open_unnamed(directory: Path, mode: int) -> int | None:
    """Return a file without a name, or None if this system cannot create one and name it later."""
    if sys.platform != "linux" or not os.path.isdir(_OWN_FILES):
        return None
    try:
        return os.open(directory, _O_TMPFILE | os.O_DIRECTORY | os.O_RDWR | os.O_CLOEXEC, mode)
    except OSError:
        return None


def remove_abandoned(directory: Path) -> None:
    """Remove the files of NewFile whose writers have died, as far as this user may."""
    names: list[str] = []
    with suppress(OSError):
        names = [name for name in os.listdir(directory) if name.startswith(".") and name.endswith(_OWN_SUFFIX)]
    for name in names:
        with suppress(OSError):
            fd = os.open(directory / name, os.O_RDWR | O_NOFOLLOW | O_NONBLOCK)
            try:
                lock(fd)
            finally:
                os.close(fd)  # first, because NFS only renames a file that is open
            os.unlink(directory / name)


def sync_directory(path: Path) -> None:
    """Make a directory's entries durable. Raises OSError."""
    if sys.platform == "win32":
        return  # it cannot open a directory
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)
