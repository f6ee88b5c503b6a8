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
    """Give the owner full access to `path` if it is a directory that denies it. Return whether it is a directory."""
    mode = path.lstat().st_mode
    if stat.S_ISDIR(mode) and not os.access(path, os.R_OK | os.W_OK | os.X_OK, effective_ids=True):
        path.chmod(stat.S_IMODE(mode) | stat.S_IRWXU)
    return stat.S_ISDIR(mode)
