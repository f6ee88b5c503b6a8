"""When a job with a working directory has ended, and which other jobs have run in that directory since."""

from __future__ import annotations

from msgspec import Struct


class Visit(Struct, frozen=True):
    """The time for which another job is known to have run in the directory."""

    name: str
    from_utc: float
    until_utc: float | None
    """None while it is live."""

    def covers(self, at_utc: float) -> bool:
        return self.from_utc <= at_utc and (self.until_utc is None or at_utc <= self.until_utc)


class JobEnd(Struct, frozen=True, kw_only=True):
    name: str
    at_utc: float
    reruns: tuple[Visit, ...] = ()
    """The later runs that complete its results."""
    unrelated: tuple[Visit, ...] = ()
