"""The values of usage accounting, and arithmetic on periods. Times are cluster time in whole milliseconds.

Every log replica derives the same holds for the same cluster time. Records from different sources therefore combine by
one rule: take from a segment only the periods that are not covered yet. Nothing is counted twice, in any order.
"""

from collections.abc import Iterable, Iterator
from typing import NamedTuple, TypeAlias

from msgspec import Struct
from msgspec.structs import replace

Period: TypeAlias = tuple[int, int]
"""From the first time, up to but excluding the second."""


class Account(Struct, frozen=True, array_like=True, gc=False):
    """What GPU time is charged to. Peers exchange the fields by position, so append a new one with a default."""

    job_id: str
    job: str
    node: str
    model: str
    owner: str = ""


class Span(Struct, frozen=True, array_like=True, gc=False):
    """A period in which an account held GPUs."""

    account: Account
    since_ms: int
    until_ms: int
    milli: float
    """Thousandths of a GPU."""
    is_merged: bool = False
    """It replaces several spans, and `milli` is their average over the period."""

    @property
    def milli_ms(self) -> float:
        return self.milli * (self.until_ms - self.since_ms)


class Stay(NamedTuple):
    """A period in which the teams of a host or a person did not change."""

    name: str
    since_ms: int
    until_ms: int
    teams: str
    """Their names, separated by spaces."""


class Segment(Struct, frozen=True):
    """The complete usage of a period. A segment without spans says that no GPU was held."""

    since_ms: int
    until_ms: int
    spans: tuple[Span, ...] = ()

    @property
    def period(self) -> Period:
        return self.since_ms, self.until_ms

    def within(self, period: Period) -> Segment:
        """Return the part in `period`, which must lie within this segment."""
        return self if period == self.period else Segment(*period, tuple(clipped(self.spans, period)))


class Refund(Struct, frozen=True):
    """A period in which a job has held GPUs on a host that was off. It is removed from the records afterwards."""

    job_id: str
    node: str
    period: Period

    def applied_to(self, spans: Iterable[Span]) -> Iterator[Span]:
        for span in spans:
            if (span.account.job_id, span.account.node) != (self.job_id, self.node):
                yield span
                continue
            for since_ms, until_ms in uncovered((span.since_ms, span.until_ms), [self.period]):
                yield replace(span, since_ms=since_ms, until_ms=until_ms)


def to_ms(at_utc: float) -> int:
    return round(at_utc * 1000)


def clipped(spans: Iterable[Span], period: Period) -> Iterator[Span]:
    for span in spans:
        since = max(span.since_ms, period[0])
        until = min(span.until_ms, period[1])
        if since < until:
            yield replace(span, since_ms=since, until_ms=until)


def uncovered(period: Period, covered: Iterable[Period]) -> list[Period]:
    """Return the parts of `period` that lie in none of the `covered` periods, in order."""
    at, end = period
    gaps = []
    for since, until in sorted(covered):
        if at < min(since, end):
            gaps.append((at, min(since, end)))
        at = max(at, until)
    return [*gaps, (at, end)] if at < end else gaps


def joined(periods: Iterable[Period]) -> list[Period]:
    """Return the same times as few periods as possible, in order."""
    found: list[Period] = []
    for since, until in sorted(periods):
        if found and since <= found[-1][1]:
            found[-1] = found[-1][0], max(until, found[-1][1])
        else:
            found.append((since, until))
    return found
