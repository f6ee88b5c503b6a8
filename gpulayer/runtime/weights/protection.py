"""Keep the directories of weights read-only while jobs may use them. All functions block.

A job under the daemon's own account could otherwise add or delete files that other jobs share. But such directories
also defeat their owner's `rm -rf`, so a node that exits without running jobs makes them writable again.

A set's top directory is protected last and released first. If it is read-only, then so is every directory below it.
"""

import os
import stat
from contextlib import suppress
from pathlib import Path

from gpulayer.runtime.storage.removal import make_writable


def protect_set(directory: Path) -> None:
    """Make a set's directories read-only, unless they already are. Raises OSError."""
    if directory.stat().st_mode & stat.S_IWUSR:
        for parent, _, _ in os.walk(directory, topdown=False):
            os.chmod(parent, 0o555)


def release_sets(store: Path) -> None:
    """Make the directories of a store's sets writable for this account, as far as possible."""
    with suppress(OSError):
        for directory in (store / "sets").iterdir():
            if os.access(directory, os.W_OK, effective_ids=True):
                continue  # it is already released, or this is root
            for parent, _, _ in os.walk(directory):
                make_writable(Path(parent))
