"""Decide what a node's sets of weights are worth to the disk budget (core/disk). Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from gpulayer.core.disk.budget import age_of
from gpulayer.core.disk.items import Cost, Item, Size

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
    is_upload = stored.uploader is not None
    is_recent_upload = is_upload and now_utc - stored.used_at_utc < RECENT_SECONDS
    if needed is None or stored.key in needed.required or is_recent_upload:
        cost = Cost.IN_USE
    elif is_upload:
        cost = Cost.RESULT
    elif stored.key in needed.last_copies:
        cost = Cost.LAST_COPY
    else:
        cost = Cost.SPARE if stored.key in needed.wanted else Cost.UNUSED
    return Item(
        kind="uploads" if is_upload else "weights",
        name=stored.key,
        cost=cost,
        size=Size(),
        used_at_utc=stored.used_at_utc,
        owner=stored.uploader or "",
    )
