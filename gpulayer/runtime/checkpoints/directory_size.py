"""Measure what a move would copy of a service's working directory (directories.py). Blocks."""

from contextlib import closing, suppress
from pathlib import Path

from gpulayer.runtime.checkpoints.tree import Changed, Tree


def bytes_to_copy(work: Path) -> int:
    """Return the size of a copy of `work`, or 0 if it cannot be listed now. Its service may be running."""
    with suppress(OSError, Changed), closing(Tree(work.resolve(), is_directory=True)) as tree:
        return sum(each.size for each in tree.entries)
    return 0
