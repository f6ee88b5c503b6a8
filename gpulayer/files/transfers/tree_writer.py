"""The one writer of copied trees. Bundles, checkpoints and `job cp` all create their entries with it. Blocks.

It checks each entry against model/trees/tree_rules.py as it creates it, and never replaces one. So whatever a sender
lists, nothing is written outside the top. The top must be empty at first, and out of the reach of other users.
"""

import errno
import os

from gpulayer.model.trees.tree_rules import Fault, TreeCheck
from gpulayer.system.files import O_BINARY


class UnsafeEntry(OSError):
    def __init__(self, path: str, fault: Fault) -> None:
        super().__init__(errno.EINVAL, "the entry leads outside its tree", path)
        self.fault = fault


class TreeWriter:
    """Creates entries below `top`, which is a path or a directory's descriptor. Raises OSError, such as UnsafeEntry.

    With `keeps_any_link`, a link may lead anywhere. No later entry is written through it.
    """

    def __init__(self, top: str | int, *, keeps_any_link: bool = False) -> None:
        self._top_fd = top if isinstance(top, int) else None
        self._prefix = f"{top}/" if isinstance(top, str) else ""
        self._keeps_any_link = keeps_any_link
        self._rules = TreeCheck()

    def make_directory(self, path: str, mode: int) -> None:
        self._check(path, "directory")
        os.mkdir(self._prefix + path, mode, dir_fd=self._top_fd)

    def make_link(self, path: str, target: str) -> None:
        self._check(path, "link", target)
        os.symlink(target, self._prefix + path, dir_fd=self._top_fd)

    def create_file(self, path: str, mode: int) -> int:
        """Return the descriptor of a new, empty file."""
        self._check(path, "file")
        return os.open(self._prefix + path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | O_BINARY, mode, dir_fd=self._top_fd)

    def move_file(self, path: str, source: str) -> None:
        """Move a file of the same file system into this tree. The caller must refuse a path that it already has."""
        self._check(path, "file")
        os.rename(source, self._prefix + path, dst_dir_fd=self._top_fd)

    def share_file(self, path: str, fd: int) -> None:
        """Give an open file a second name in this tree. Only for Linux."""
        self._check(path, "file")
        os.link(f"/proc/self/fd/{fd}", self._prefix + path, dst_dir_fd=self._top_fd, follow_symlinks=True)

    def _check(self, path: str, kind: str, target: str = "") -> None:
        fault = self._rules.fault_of(path, kind, target)
        is_permitted_link = fault == "link" and self._keeps_any_link
        if fault is not None and not is_permitted_link:
            raise UnsafeEntry(path, fault)
