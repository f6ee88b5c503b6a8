"""Sum up what uses a disk, and what could be freed. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from msgspec import Struct

from gpulayer.core.disk.budget import removable
from gpulayer.core.disk.items import Item
from gpulayer.core.disk.levels import Space
from gpulayer.core.disk.ranks import Cost
from gpulayer.model.nodes.disk import DiskPart, DiskUse
from gpulayer.model.units import format_bytes

MIB = 2**20
NEEDED_NAMED_MAX = 3
PARTS = (
    "running",
    "checkpoints",
    "arriving",
    "kept",
    "needed",
    "results",
    "uploads",
    "weights",
    "setups",
    "caches",
    "bundles",
    "other",
)


class Report(Struct, frozen=True, kw_only=True):
    """One file system, in bytes. Each mapping has the keys of PARTS."""

    name: str
    space: Space
    used: dict[str, int]
    freeable: dict[str, int]
    freeable_now: int
    """Without the results that only a growing sandbox of another owner would displace."""
    is_full_of_kept: bool


def report_of(name: str, space: Space, items: Sequence[Item]) -> Report:
    used = Counter[str]()
    freeable = Counter[str]()
    kept_inodes = 0
    for item in items:
        part = _part_of(item)
        used[part] += item.size.bytes
        freeable[part] += item.size.bytes if item.cost <= Cost.RESULT else 0
        kept_inodes += item.size.inodes if item.cost is Cost.KEPT else 0
    used["other"] = max(0, space.total_bytes - space.free_bytes - used.total())

    freeable_inodes = sum(each.size.inodes for each in items if each.cost <= Cost.RESULT)
    lacking_bytes = space.room_bytes - space.free_bytes - freeable.total()
    lacking_inodes = space.room_inodes - space.free_inodes - freeable_inodes
    return Report(
        name=name,
        space=space,
        used={part: used[part] for part in PARTS},
        freeable={part: freeable[part] for part in PARTS},
        freeable_now=sum(each.size.bytes for each in removable(items)),
        is_full_of_kept=0 < lacking_bytes <= used["kept"] or 0 < lacking_inodes <= kept_inodes,
    )


def _part_of(item: Item) -> str:
    if item.cost is Cost.KEPT:
        return "kept"
    if item.cost is Cost.NEEDED:
        return "needed"
    return "results" if item.store in ("local_results", "environments") else item.store


def needed_in_the_way(items: Sequence[Item]) -> str:
    """Name the largest needed files, for a node that cannot free disk space. Empty if they are too small to matter."""
    sizes = Counter[str]()
    for item in items:
        if item.cost is Cost.NEEDED:
            sizes[item.description] += item.size.bytes
    if sizes.total() < MIB:
        return ""
    largest = "; ".join(f"{format_bytes(size)} of {what}" for what, size in sizes.most_common(NEEDED_NAMED_MAX))
    return f"{format_bytes(sizes.total())} of files are needed: {largest}"


def rounded(report: Report) -> DiskUse:
    """Return the report for gossip, where every change reaches every node."""
    parts = (DiskPart(part, _mib(size), _mib(report.freeable[part])) for part, size in report.used.items())
    return DiskUse(
        name=report.name,
        total_mib=report.space.total_bytes // MIB,
        free_mib=_mib(report.space.free_bytes),
        parts=tuple(each for each in parts if each.used_mib),
        is_full_of_kept=report.is_full_of_kept,
    )


def _mib(size_bytes: int) -> int:
    """Round down by less than 2 %."""
    mib = round(size_bytes / MIB)
    shift = max(0, mib.bit_length() - 7)
    return mib >> shift << shift
