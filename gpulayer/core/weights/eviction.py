"""Decide what a node's sets of weights are worth to the disk budget (core/disk). Pure."""

from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from gpulayer.core.disk.budget import age_of
from gpulayer.core.disk.items import Item, Size
from gpulayer.core.disk.ranks import Kind


class Needed(Struct, frozen=True, kw_only=True):
    """The leader's view of what one node should keep, by key."""

    required: frozenset[str] = frozenset()
    """Never deleted: a job runs or is about to run with it there, or it is one of the last copies of an upload."""
    wanted: frozenset[str] = frozenset()
    """Of a live job. It is not deleted for another spare copy."""
    last_copies: frozenset[str] = frozenset()
    """Of a live service, which relies on this node to keep it (last_copies.py)."""
    protected: frozenset[str] = frozenset()
    """Uploads that a live job protects (protection.py). Unless one is `required` here, two other nodes have it."""
    kept: frozenset[str] = frozenset()
    """Uploads of kept jobs."""
    ended_at_utc: Mapping[str, float] = {}
    """For the uploads of listed jobs that have ended: the latest end."""
    expiry_utc: float = 0.0
    """As in core/disk/results.py."""


class StoredSet(NamedTuple):
    key: str
    uploader: str | None
    """None unless it is an upload."""
    blobs: Mapping[str, Size]
    """What the deletion of each blob frees."""
    used_at_utc: float


def items_of(sets: Iterable[StoredSet], needed: Needed | None, spared_blobs: Collection[str]) -> list[Item]:
    """Without `needed`, the node has not reached a leader, and any set may be required.

    A blob that several sets share is freed only with the last of them, and so counts towards that one.
    """
    unsized = [(_unsized(each, needed), each.blobs) for each in sets]
    counted = set(spared_blobs)
    items = []
    for item, blobs in sorted(unsized, key=lambda each: (each[0].cost, *age_of(each[0])), reverse=True):
        own = [size for digest, size in blobs.items() if digest not in counted]
        counted.update(blobs)
        items.append(replace(item, size=Size(sum(each.bytes for each in own), sum(each.inodes for each in own))))
    return items


def _unsized(stored: StoredSet, needed: Needed | None) -> Item:
    kind = _kind_of(stored, needed)
    used_at_utc = stored.used_at_utc
    if needed is not None:
        used_at_utc = max(used_at_utc, needed.ended_at_utc.get(stored.key, 0.0))
    return Item(
        store="weights" if stored.uploader is None else "uploads",
        name=stored.key,
        kind=kind,
        size=Size(),
        used_at_utc=used_at_utc,
        owner=stored.uploader or "",
        # Others read this, and the name of an upload is private to its owner.
        remedy=f"gpulayer model remove {stored.key}" if kind == "result" else "",
    )


def _kind_of(stored: StoredSet, needed: Needed | None) -> Kind:
    if needed is None or stored.key in needed.required | needed.last_copies:
        return "in_use"
    if stored.uploader is None:
        return "spare_weights" if stored.key in needed.wanted else "unused_weights"
    if stored.key in needed.protected:
        return "spare_weights"
    if stored.key in needed.wanted:
        return "in_use"
    return "kept_result" if stored.key in needed.kept else "result"
