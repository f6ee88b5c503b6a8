"""Remove directory trees that a replica has written. Blocks."""

from __future__ import annotations

import os
import shutil
import stat
from contextlib import suppress
from pathlib import Path


def remove_tree(root: Path) -> None:
    """Remove as much of a tree as possible, including read-only directories. Links are not followed."""
    with suppress(RecursionError):  # older versions of rmtree recurse
        shutil.rmtree(root, ignore_errors=True)
        unvisited = [root]
        while unvisited:
            with suppress(OSError):
                if make_writable(directory := unvisited.pop()):
                    unvisited += directory.iterdir()
        shutil.rmtree(root, ignore_errors=True)


def make_writable(path: Path) -> bool:
    """Return whether `path` is a directory of this process's account, and if so, make sure that it has full access.

    Another account's directory is left alone: that account could replace it with a link at any moment.
    """
    found = path.lstat()
    is_own = stat.S_ISDIR(found.st_mode) and found.st_uid == os.geteuid()
    if is_own and not os.access(path, os.R_OK | os.W_OK | os.X_OK, effective_ids=True):
        path.chmod(stat.S_IMODE(found.st_mode) | stat.S_IRWXU)
    return is_own
