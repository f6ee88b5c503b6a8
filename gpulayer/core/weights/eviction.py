"""Decide what a node's sets of weights are worth to the disk budget (core/disk). Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from gpulayer.core.disk.budget import age_of
from gpulayer.core.disk.items import Item, Size
from gpulayer.core.disk.ranks import Kind

# Protects an upload whose job has not been submitted yet.
RECENT_SECONDS = 900.0


class Needed(Struct, frozen=True, kw_only=True):
    """The leader's view of what one node should keep, by key."""

    required: frozenset[str] = frozenset()
    """Never deleted: a job runs or is about to run with it there, or it is one of the last copies of an upload."""
    wanted: frozenset[str] = frozenset()
    """Of a live job. It is not deleted for another spare copy."""
    last_copies: frozenset[str] = frozenset()
    """Of a recently used model, which relies on this node to keep it (last_copies.py)."""
    older: frozenset[str] = frozenset()
    """Only earlier revisions of a live job have it (protection.py)."""
    final: frozenset[str] | None = None
    """A service has ended with it. None from a leader before 0.9.0, for which every upload ranks as a result."""


class StoredSet(NamedTuple):
    key: str
    uploader: str | None
    """None unless it is an upload."""
    blobs: Mapping[str, Size]
    """What the deletion of each blob frees."""
    used_at_utc: float


def items_of(
    sets: Iterable[StoredSet], needed: Needed | None, spared_blobs: Collection[str], now_utc: float
) -> list[Item]:
    """Without `needed`, the node has not reached a leader, and any set may be required.

    A blob that several sets share is freed only with the last of them, and so counts towards that one.
    """
    unsized = [(_unsized(each, needed, now_utc), each.blobs) for each in sets]
    counted = set(spared_blobs)
    items = []
    for item, blobs in sorted(unsized, key=lambda each: (each[0].cost, *age_of(each[0])), reverse=True):
        own = [size for digest, size in blobs.items() if digest not in counted]
        counted.update(blobs)
        items.append(replace(item, size=Size(sum(each.bytes for each in own), sum(each.inodes for each in own))))
    return items


def _unsized(stored: StoredSet, needed: Needed | None, now_utc: float) -> Item:
    return Item(
        store="weights" if stored.uploader is None else "uploads",
        name=stored.key,
        kind=_kind_of(stored, needed, now_utc),
        size=Size(),
        used_at_utc=stored.used_at_utc,
        owner=stored.uploader or "",
    )


def _kind_of(stored: StoredSet, needed: Needed | None, now_utc: float) -> Kind:
    if needed is None or stored.key in needed.required:
        return "in_use"
    if stored.uploader is None:
        if stored.key in needed.last_copies:
            return "last_copy"
        return "spare_weights" if stored.key in needed.wanted else "unused_weights"
    may_await_its_job = now_utc - stored.used_at_utc < RECENT_SECONDS and stored.key not in needed.older
    if may_await_its_job:
        return "in_use"
    is_final = needed.final is None or stored.key in needed.final
    return "final_upload" if is_final else "unprotected_upload"
