"""A batch job that is submitted at the times of a cron expression."""

from msgspec import Struct

from gpulayer.model.ids import JobId
from gpulayer.model.jobs.job import JobSpec

SCHEDULES_MAX = 1000
PER_OWNER_MAX = 200
Span = tuple[float, float]


class Schedule(Struct, frozen=True, kw_only=True):
    """Its name is that of `spec`."""

    owner: str
    spec: JobSpec
    cron: str
    timezone: str
    begin_utc: float = 0.0
    """No earlier time is due."""
    next_utc: float
    """The next due time, or 0 if there is none. The leader computes it, because nodes' time zone data may differ."""
    is_paused: bool = False
    served: tuple[Span, ...] = ()
    """The latest unbroken series of due times that were run or skipped. A clock that goes back repeats none of them."""
    last_job: JobId | None = None
    problem: str = ""
    """Why the last due time did not run."""

    @property
    def name(self) -> str:
        return self.spec.name

    @property
    def key(self) -> str:
        return f"{self.owner}/{self.name}"
