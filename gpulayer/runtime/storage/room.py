"""Read a file system's free space, and declare how a store asks the node's disk budget for room (node/disk)."""

import os
from collections.abc import Awaitable, Callable
from pathlib import Path

from msgspec import Struct

from gpulayer.core.disk.budget import Shortage
from gpulayer.core.disk.levels import Space
from gpulayer.core.disk.ranks import Cost


class Demand(Struct, frozen=True, kw_only=True):
    """The room that a store needs for something that it is about to write."""

    path: Path
    size_bytes: int
    """What it and the store's other transfers still have to write."""
    reserve_bytes: int
    """What must stay free afterwards."""
    limits: tuple[Shortage, ...] = ()
    """What it lacks within the store's own limits."""
    up_to: Cost
    """The highest rank that may be deleted for it. It has no default, so that each new writer must choose."""
    is_trial: bool = False
    """Only find out whether it would fit."""


type MakeRoom = Callable[[Demand], Awaitable[bool]]
"""Frees room, and returns whether the demand will fit. Removes nothing if it will not."""
type MakeRoomInThread = Callable[[Demand], bool]


def fits(demand: Demand) -> bool:
    """Return whether a demand fits as the disk is. This is the `MakeRoomInThread` of a store without a budget."""
    return not demand.limits and space_of(demand.path).free_bytes >= demand.size_bytes + demand.reserve_bytes


def space_of(path: Path, free_min_bytes: int = 0) -> Space:
    """Raises OSError."""
    found = os.statvfs(path)
    return Space(
        total_bytes=found.f_blocks * found.f_frsize,
        free_bytes=found.f_bavail * found.f_frsize,
        total_inodes=found.f_files,
        free_inodes=found.f_favail,
        free_min_bytes=free_min_bytes,
    )
