"""A histogram of durations with fixed buckets, which can be added across workers and nodes."""

from bisect import bisect_left
from operator import add

from msgspec import Struct


class Histogram(Struct, frozen=True):
    """The bucket bounds are a constant of whatever is measured, and are not stored here."""

    counts: tuple[int, ...]
    """Not cumulative: one for each upper bound (inclusive), and a last one for larger values."""
    sum_seconds: float = 0.0

    @classmethod
    def empty(cls, bounds: tuple[float, ...]) -> Histogram:
        return cls((0,) * (len(bounds) + 1))

    @property
    def count(self) -> int:
        return sum(self.counts)

    def __add__(self, other: Histogram) -> Histogram:
        return Histogram(tuple(map(add, self.counts, other.counts, strict=False)), self.sum_seconds + other.sum_seconds)


class Recorder:
    """Collects observations for a Histogram."""

    __slots__ = ("_bounds", "_counts", "_sum_seconds")

    def __init__(self, bounds: tuple[float, ...]) -> None:
        self._bounds = bounds
        self._counts = [0] * (len(bounds) + 1)
        self._sum_seconds = 0.0

    def observe(self, seconds: float) -> None:
        """`seconds` must not be negative, or the sum would fall."""
        self._counts[bisect_left(self._bounds, seconds)] += 1
        self._sum_seconds += seconds

    def histogram(self) -> Histogram:
        return Histogram(tuple(self._counts), self._sum_seconds)
