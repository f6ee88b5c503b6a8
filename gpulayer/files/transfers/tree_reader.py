"""The one reader of copied trees. Bundles, checkpoints and `job cp` all list their entries with it. Blocks.

The reader may be root, and the tree may belong to a job that is still changing it. So no link below the top is ever
followed, not even one that has just replaced a directory: each directory is opened through the descriptor of its
parent. Windows has no such descriptors, and is read by path; it only runs clients, which read their user's own files.
"""

import os
import stat
import sys
from contextlib import suppress
from typing import Literal, NamedTuple

from gpulayer.system.files import O_BINARY, O_NOFOLLOW, O_NONBLOCK, is_link

if sys.platform != "win32":
    DIRECTORY_FLAGS = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW

    def open_below(top: int, path: str, owner: tuple[int, int] | None = None, *, creates: bool = False) -> int:
        """Open a directory without following links. With `creates`, missing directories are made for `owner`."""
        fd = os.dup(top)
        try:
            for name in filter(None, path.split("/")):
                if creates:
                    with suppress(FileExistsError):
                        os.mkdir(name, 0o755, dir_fd=fd)
                        os.chown(name, *(owner or (-1, -1)), dir_fd=fd, follow_symlinks=False)
                above, fd = fd, os.open(name, DIRECTORY_FLAGS, dir_fd=fd)
                os.close(above)
        except OSError:
            os.close(fd)
            raise
        return fd


class TreeEntry(NamedTuple):
    kind: Literal["directory", "file", "link", "special"]
    """A special entry is a device, a socket or a pipe."""
    status: os.stat_result
    target: str = ""
    """Where a link leads, as it is written."""


class TreeReader:
    """Reads the directory `below` in `top`. Paths are relative to that directory, whose own path is "". Call `close`.

    Every method raises OSError with the whole path, and FileNotFoundError for an entry that has just been removed.
    """

    def __init__(self, top: str, below: str = "") -> None:
        self._path = os.path.join(top, below) if below else top
        self._top: int | None = None
        self._listed: tuple[str, int] | None = None
        """The path and descriptor of the directory whose entries are being read, which saves opening it for each."""
        if sys.platform != "win32":
            with self._naming(""):
                outer = os.open(top, DIRECTORY_FLAGS)
                try:
                    self._top = open_below(outer, below)
                finally:
                    os.close(outer)

    def names_in(self, directory: str) -> list[str]:
        """Return the names in a directory, sorted by their bytes."""
        with self._naming(directory):
            fd = self._descriptor_of(directory)
            return sorted(os.listdir(self.whole_path(directory) if fd is None else fd), key=os.fsencode)

    def statuses_in(self, directory: str) -> list[tuple[str, os.stat_result]]:
        with self._naming(directory):
            fd = self._descriptor_of(directory)
            with os.scandir(self.whole_path(directory)) if fd is None else os.scandir(fd) as entries:
                return [(each.name, each.stat(follow_symlinks=False)) for each in entries]

    def entry(self, path: str) -> TreeEntry:
        parent, _, name = path.rpartition("/")
        with self._naming(path):
            fd = self._descriptor_of(parent)
            name = self.whole_path(path) if fd is None else name or "."
            status = os.lstat(name, dir_fd=fd)
            if is_link(status):
                return TreeEntry("link", status, os.readlink(name, dir_fd=fd))
        if stat.S_ISDIR(status.st_mode):
            return TreeEntry("directory", status)
        return TreeEntry("file" if stat.S_ISREG(status.st_mode) else "special", status)

    def open_file(self, path: str, *, is_at_rest: bool = False) -> int:
        """Open what is at `path` now. It may no longer be the listed file, so the caller must check `os.fstat`.

        `is_at_rest` means that nobody renames directories meanwhile.
        """
        # A pipe that has replaced the file must not block the reader.
        flags = os.O_RDONLY | O_NOFOLLOW | O_NONBLOCK | O_BINARY
        if sys.platform == "win32":
            return os.open(self.whole_path(path), flags)
        else:
            assert self._top is not None
            parent, _, name = path.rpartition("/")
            with self._naming(path):
                if is_at_rest:
                    return os.open(name, flags, dir_fd=self._descriptor_of(parent))
                # The parent is opened again, so that the file of a directory that was renamed counts as removed.
                directory = open_below(self._top, parent)
                try:
                    return os.open(name, flags, dir_fd=directory)
                finally:
                    os.close(directory)

    def whole_path(self, path: str) -> str:
        return os.path.join(self._path, path) if path else self._path

    def close(self) -> None:
        self._close_listed()
        if self._top is not None:
            os.close(self._top)
            self._top = None

    def _descriptor_of(self, directory: str) -> int | None:
        if sys.platform == "win32":
            return None
        else:
            assert self._top is not None
            if self._listed is None or self._listed[0] != directory:
                self._close_listed()
                self._listed = (directory, open_below(self._top, directory))
            return self._listed[1]

    def _close_listed(self) -> None:
        if self._listed is not None:
            os.close(self._listed[1])
            self._listed = None

    def _naming(self, path: str) -> _Naming:
        return _Naming(self, path)


class _Naming(NamedTuple):
    """Puts the whole path in an error, because a call with a descriptor reports only the last name.

    It is entered several times for each file, where a generator would cost more than the system call.
    """

    reader: TreeReader
    path: str

    def __enter__(self) -> None:
        pass

    def __exit__(self, _: object, error: BaseException | None, traceback: object) -> None:
        if isinstance(error, OSError):
            error.filename = self.reader.whole_path(self.path)
