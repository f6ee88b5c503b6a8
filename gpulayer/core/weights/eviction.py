"""Choose the sets of weights that a node deletes to make room. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence

from msgspec import Struct


class Needed(Struct, frozen=True, kw_only=True):
    """The leader's view of what one node should keep, by key."""

    required: frozenset[str] = frozenset()
    """Never deleted: a job runs or is about to run with it there, or it is one of the last copies of an upload."""
    wanted: frozenset[str] = frozenset()
    """Of a live job. It is deleted last, and only for a required set."""


def victims(
    sets: Sequence[tuple[str, Mapping[str, int]]],
    *,
    spared_blobs: Collection[str],
    bytes_short: int,
    sets_short: int,
    needed: Needed,
    is_required: bool,
) -> list[str] | None:
    """Return the keys to delete, or None if that cannot make enough room.

    `sets` has each key with the sizes of its blobs, least recently used first. A blob that several sets share is freed
    only with the last of them.
    """
    users = Counter(digest for _, blobs in sets for digest in blobs)
    chosen: list[str] = []
    for key, blobs in sorted(sets, key=lambda each: each[0] in needed.wanted):
        if bytes_short <= 0 and len(chosen) >= sets_short:
            break
        if key in needed.required or (key in needed.wanted and not is_required):
            continue
        chosen.append(key)
        users.subtract(blobs.keys())
        bytes_short -= sum(size for digest, size in blobs.items() if not users[digest] and digest not in spared_blobs)
    return chosen if bytes_short <= 0 and len(chosen) >= sets_short else None
