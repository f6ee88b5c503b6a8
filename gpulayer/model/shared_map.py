"""An immutable mapping whose versions share their contents, so that changing or comparing them is cheap.

A version is a large shared dict and a small one with the latest changes. The two are merged when the small one is full.
Keys keep their insertion order. Values are never None.
"""

from collections.abc import ItemsView, Iterator, KeysView, Mapping, ValuesView
from itertools import chain, compress, repeat
from operator import is_not
from typing import Any, Self

# With 10,000 keys, a merge costs as much as copying this many changes this many times.
RECENT_MAX = 128


class SharedMap[Key, Value](Mapping[Key, Value]):
    __slots__ = ("_base", "_merged", "_recent", "_size")

    def __init__(self, contents: Mapping[Key, Value] | None = None) -> None:
        self._base: dict[Key, Value] = dict(contents or ())
        self._recent: dict[Key, Value | None] = {}
        """None marks a removed key."""
        self._merged: dict[Key, Value] | None = self._base
        self._size = len(self._base)

    def changed(self, changes: Mapping[Key, Value | None]) -> Self:
        """Return a version with these values. None removes a key. A subclass must set its own attributes."""
        if not changes:
            return self
        made = object.__new__(type(self))
        made._base, made._recent, made._merged, made._size = self._base, {**self._recent, **changes}, None, self._size
        for key, value in changes.items():
            if key in self:
                made._size -= 1
            if value is not None:
                made._size += 1
        if len(made._recent) > RECENT_MAX:
            made._base = made._whole()
            made._recent = {}
        return made

    def _whole(self) -> dict[Key, Value]:
        if self._merged is None:
            merged = self._base.copy()
            for key, value in self._recent.items():
                if value is None:
                    merged.pop(key, None)
                else:
                    merged[key] = value
            self._merged = merged
        return self._merged

    def get(self, key: Key, default: Any = None) -> Any:
        found = self._recent[key] if key in self._recent else self._base.get(key)
        return default if found is None else found

    def __getitem__(self, key: Key) -> Value:
        found = self._recent[key] if key in self._recent else self._base[key]
        if found is None:
            raise KeyError(key)
        return found

    def __contains__(self, key: Any) -> bool:
        return self._recent[key] is not None if key in self._recent else key in self._base

    def __len__(self) -> int:
        return self._size

    def __iter__(self) -> Iterator[Key]:
        return iter(self._whole())

    def keys(self) -> KeysView[Key]:
        return self._whole().keys()

    def values(self) -> ValuesView[Value]:
        return self._whole().values()

    def items(self) -> ItemsView[Key, Value]:
        return self._whole().items()

    def __repr__(self) -> str:
        return repr(self._whole())


def shared[Key, Value](contents: Mapping[Key, Value]) -> SharedMap[Key, Value]:
    return contents if isinstance(contents, SharedMap) else SharedMap(contents)


def differences[Key, Value](
    before: Mapping[Key, Value], after: Mapping[Key, Value]
) -> list[tuple[Value | None, Value | None]]:
    """Return (old, new) for each value whose identity changed, with None for a missing side."""
    if before is after:
        return []
    if isinstance(before, SharedMap) and isinstance(after, SharedMap) and before._base is after._base:
        old = before._recent
        new = after._recent
        base = after._base
        pairs = ((old.get(key, was := base.get(key)), new.get(key, was)) for key in old | new)
        return [pair for pair in pairs if pair[0] is not pair[1]]
    get = before.get
    # Changes preserve the order, so most values match by position. When little changed, this scan is the whole cost.
    moved = compress(after.items(), map(is_not, after.values(), chain(before.values(), repeat(None)), strict=False))
    found: list[tuple[Value | None, Value | None]] = [
        (was, value) for key, value in moved if (was := get(key)) is not value
    ]
    if len(after) != len(before) + sum(was is None for was, _ in found):
        kept = after.keys()
        found += [(value, None) for key, value in before.items() if key not in kept]
    return found
