"""Measure the disk space that the removal of a snapshot frees."""

import os
from collections.abc import Container
from contextlib import suppress
from typing import NamedTuple

from gpulayer.model.jobs.run.snapshot_paths import run_directory

_ENTRIES_MAX = 200_000
_BLOCK_BYTES = 512


class DiskUse(NamedTuple):
    bytes: int
    is_complete: bool
    """False if it has too many files to count them all."""


def disk_use(snapshot: str, left: Container[str] = ()) -> DiskUse:
    """It includes the directories of the snapshot's tasks, and nothing behind a link or in the files `left`."""
    total = 0
    count = 0
    unvisited = [run_directory(snapshot)]
    while unvisited:
        with suppress(OSError), os.scandir(unvisited.pop()) as listing:
            for entry in listing:
                count += 1
                if count > _ENTRIES_MAX:
                    return DiskUse(total, is_complete=False)
                found = entry.stat(follow_symlinks=False)
                if entry.path not in left:
                    total += getattr(found, "st_blocks", 0) * _BLOCK_BYTES  # Windows has none, and no snapshots
                if entry.is_dir(follow_symlinks=False):
                    unvisited.append(entry.path)
    return DiskUse(total, is_complete=True)
