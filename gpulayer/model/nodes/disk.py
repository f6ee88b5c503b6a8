"""What uses a node's disk, as the node reports it."""

from msgspec import Struct


class DiskPart(Struct, frozen=True):
    name: str
    """A value of `Store` in core/disk/items.py, `kept` or `other`."""
    used_mib: int
    freeable_mib: int
    """How much of it the node would remove if the disk ran short."""


class DiskUse(Struct, frozen=True, kw_only=True):
    """One file system."""

    name: str
    """`data`, or the name of a directory in the data directory that is on another file system."""
    total_mib: int
    free_mib: int
    parts: tuple[DiskPart, ...] = ()
