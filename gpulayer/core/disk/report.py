"""Sum up what uses a disk, what could be freed, and by whom. Pure."""

from collections import Counter
from collections.abc import Sequence

from msgspec import Struct

from gpulayer.core.disk.items import Item, Unit
from gpulayer.core.disk.levels import Space
from gpulayer.core.disk.ranks import FOR_A_JOB, Cost
from gpulayer.core.disk.results import SANDBOXES_MAX
from gpulayer.model.nodes.disk import DiskPart, DiskUse
from gpulayer.model.units import format_bytes

MIB = 2**20
OWNERS_NAMED_MAX = 3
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
    is_full: bool
    """The node cannot restore its reserve by itself."""
    advice: str
    """Whose files fill it, and a command that frees some."""


def report_of(name: str, space: Space, items: Sequence[Item], node_name: str) -> Report:
    used = Counter[str]()
    freeable = Counter[str]()
    freeable_inodes = 0
    for item in items:
        part = _part_of(item)
        used[part] += item.size.bytes
        if item.cost <= FOR_A_JOB:
            freeable[part] += item.size.bytes
            freeable_inodes += item.size.inodes
    used["other"] = max(0, space.total_bytes - space.free_bytes - used.total())

    lacks_bytes = space.free_bytes + freeable.total() < space.room_bytes
    lacks_inodes = space.free_inodes + freeable_inodes < space.room_inodes
    # The largest array must fit beside as many older sandboxes as the node likes to have.
    has_too_many = sum(each.store == "results" for each in items) > 2 * SANDBOXES_MAX
    unit: Unit = "inodes" if lacks_inodes or has_too_many else "bytes"
    return Report(
        name=name,
        space=space,
        used={part: used[part] for part in PARTS},
        freeable={part: freeable[part] for part in PARTS},
        is_full=lacks_bytes or lacks_inodes or has_too_many,
        advice=_advice(items, unit, node_name, is_foreign=unit == "bytes" and 2 * used["other"] > used.total()),
    )


def of_sandboxes(reports: Sequence[Report]) -> Report | None:
    """Return the report of the file system on which jobs write."""
    by_name = {each.name: each for each in reports}
    return by_name.get("sandboxes") or by_name.get("data")


def _part_of(item: Item) -> str:
    if item.cost is Cost.KEPT:
        return "kept"
    if item.cost is Cost.NEEDED:
        return "needed"
    return "results" if item.store in ("local_results", "environments") else item.store


def _advice(items: Sequence[Item], unit: Unit, node_name: str, *, is_foreign: bool) -> str:
    """With `is_foreign`, other programs take more of the disk than gpulayer. No kept result should go for them."""
    by_owner = Counter[str]()
    by_remedy = Counter[str]()
    for item in items:
        if Cost.RESULT <= item.cost <= Cost.NEEDED:
            by_owner[item.owner] += item.size.of(unit)
            if not (is_foreign and item.cost is Cost.KEPT):
                by_remedy[item.remedy] += item.size.of(unit)
    del by_remedy[""]
    shown = format_bytes if unit == "bytes" else lambda amount: f"{amount} files"
    owners = by_owner.most_common(OWNERS_NAMED_MAX)
    whose = ", ".join(f"{shown(amount)} of {owner or 'an unknown owner'}" for owner, amount in owners)
    stored = f"{node_name} stores results and uploads: {whose}; " if owners else ""
    if is_foreign:
        stored = f"other programs' files take more of the disk than gpulayer's, so free those first; {stored}"
    # A few logs are not worth deleting if another program has filled the disk.
    for remedy, amount in by_remedy.most_common(1):
        if unit != "bytes" or amount >= MIB:
            return f"{stored}to delete {shown(amount)}: {remedy.replace('{node}', node_name)}"
    cause = "" if is_foreign else "running jobs or other programs fill the disk; "
    return f"{stored}{cause}see gpulayer node status {node_name}"


def rounded(report: Report) -> DiskUse:
    """Return the report for gossip, where every change reaches every node."""
    parts = (DiskPart(part, _mib(size), _mib(report.freeable[part])) for part, size in report.used.items())
    return DiskUse(
        name=report.name,
        total_mib=report.space.total_bytes // MIB,
        free_mib=_mib(report.space.free_bytes),
        parts=tuple(each for each in parts if each.used_mib),
    )


def _mib(size_bytes: int) -> int:
    """Round down by less than 2 %."""
    mib = round(size_bytes / MIB)
    shift = max(0, mib.bit_length() - 7)
    return mib >> shift << shift
