"""Running totals of GPU time, for a job, for an agent's token and for an owner's month.

`gpulayer usage` has the same holds, but on the voters' disks. A budget decides what starts, so it needs a total in the
replicated state. A total changes only when GPUs are taken or released, and is extrapolated in between.
"""

from msgspec import Struct

from gpulayer.model.access.calendar import DAY_SECONDS, day_of, month_start, renews_at_utc
from gpulayer.model.units import MILLI

# An owner is warned from this share of their budget on.
WARNING_SHARE = 0.8


class GpuTime(Struct, frozen=True, kw_only=True):
    hours: float = 0.0
    """The GPU-hours until `at_utc`."""
    held_milli: int = 0
    """The GPUs, in thousandths, that have been held since then."""
    at_utc: float = 0.0

    def hours_at(self, now_utc: float) -> float:
        return self.hours + gpu_hours(self.held_milli, now_utc - self.at_utc)

    def holding_more(self, milli: int, now_utc: float) -> GpuTime:
        """`milli` is negative for a release."""
        return GpuTime(hours=self.hours_at(now_utc), held_milli=self.held_milli + milli, at_utc=now_utc)

    def skipping(self, since_utc: float, now_utc: float) -> GpuTime:
        """Leave out a period over which the clock has jumped."""
        return GpuTime(hours=self.hours_at(since_utc), held_milli=self.held_milli, at_utc=now_utc)

    def less(self, hours: float, now_utc: float) -> GpuTime:
        """Take back hours that have been charged."""
        return GpuTime(hours=max(0.0, self.hours_at(now_utc) - hours), held_milli=self.held_milli, at_utc=now_utc)

    def in_month_of(self, now_utc: float) -> GpuTime:
        """Drop the time of earlier months."""
        start_utc = month_start_utc(now_utc)
        return self if self.at_utc >= start_utc else GpuTime(held_milli=self.held_milli, at_utc=start_utc)


NO_GPU_TIME = GpuTime()


class LowBudget(Struct, frozen=True, kw_only=True):
    """An owner's monthly budget, of which at least WARNING_SHARE is used."""

    hours: float
    is_spent: bool
    renews_at_utc: float


def gpu_hours(milli: int, seconds: float) -> float:
    return milli / MILLI * max(0.0, seconds) / 3600


def month_start_utc(now_utc: float) -> float:
    return float(month_start(day_of(now_utc)) * DAY_SECONDS)


def next_month_utc(now_utc: float) -> float:
    return float(renews_at_utc("month", day_of(now_utc)))
