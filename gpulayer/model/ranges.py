"""Sets of task indices, stored as their sorted boundaries: (0, 5, 7, 8) is 0-4 and 7. Pure."""

from bisect import bisect_right
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import TypeAlias

Ranges: TypeAlias = tuple[int, ...]


def contains(ranges: Ranges, index: int) -> bool:
    return bisect_right(ranges, index) % 2 == 1


def count(ranges: Ranges) -> int:
    return sum(ranges[1::2]) - sum(ranges[::2])


def members(ranges: Ranges) -> Iterator[int]:
    """Yield the indices in order. Taking the first few is cheap."""
    bounds = iter(ranges)
    return chain.from_iterable(map(range, bounds, bounds, strict=False))


def toggled(ranges: Ranges, index: int) -> Ranges:
    """Add an index that is missing, or remove one that is present."""
    end = bisect_right(ranges, index + 1)
    start = bisect_right(ranges, index - 1)
    return ranges[:start] + tuple(sorted({index, index + 1}.symmetric_difference(ranges[start:end]))) + ranges[end:]


def joined(parts: Iterable[Ranges]) -> Ranges:
    """Return the union of disjoint sets."""
    bounds: set[int] = set()
    for part in parts:
        bounds.symmetric_difference_update(part)
    return tuple(sorted(bounds))


def common(first: Ranges, second: Ranges) -> Ranges:
    bounds: list[int] = []
    for bound in sorted({*first, *second}):
        is_inside = len(bounds) % 2 == 1
        if (contains(first, bound) and contains(second, bound)) != is_inside:
            bounds.append(bound)
    return tuple(bounds)


def without(ranges: Ranges, removed: Ranges) -> Ranges:
    return tuple(sorted(set(ranges).symmetric_difference(common(ranges, removed))))


def of(indices: Iterable[int]) -> Ranges:
    return joined((index, index + 1) for index in set(indices))


def is_valid(ranges: Ranges, end: int) -> bool:
    """Return whether this is a well-formed set of indices below `end`."""
    is_sorted = list(ranges) == sorted(set(ranges))
    return len(ranges) % 2 == 0 and is_sorted and (not ranges or (ranges[0] >= 0 and ranges[-1] <= end))


def formatted(ranges: Ranges) -> str:
    """Return a text such as `0-4,7`."""
    pairs = zip(ranges[::2], ranges[1::2], strict=True)
    return ",".join(str(start) if end == start + 1 else f"{start}-{end - 1}" for start, end in pairs)


def parsed(text: str) -> Ranges:
    """Reverse `formatted`."""
    runs = (run.split("-") for run in text.split(",") if run)
    return tuple(bound for run in runs for bound in (int(run[0]), int(run[-1]) + 1))
