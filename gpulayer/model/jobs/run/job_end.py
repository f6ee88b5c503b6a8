"""When a job with a working directory has ended, and which other jobs and tasks may have written its files."""

import posixpath
from bisect import bisect_left, bisect_right

from msgspec import Struct

# The end of a live job. No file is later.
NOT_YET_UTC = 1e12
# The kernel takes a file's time from a clock that is up to one tick behind.
FILE_CLOCK_SECONDS = 0.01


class Visit(Struct, frozen=True):
    """The time for which another job is known to have run in the directory."""

    name: str
    from_utc: float
    until_utc: float | None
    """None while it is live."""

    def covers(self, at_utc: float) -> bool:
        return self.from_utc <= at_utc and (self.until_utc is None or at_utc <= self.until_utc)


class Span(Struct, frozen=True, array_like=True):
    """The time for which one attempt of a task has run, by its node's clock."""

    task: int
    from_utc: float
    until_utc: float


class Sweep(Struct, frozen=True, kw_only=True):
    """When the tasks of a job have run, including those of the reruns that complete it."""

    spans: tuple[Span, ...]
    """Sorted by their starts. That of a running task ends when its node was asked."""
    longest_seconds: float
    is_complete: bool
    """No task is missing, for example because its node is down."""

    def running(self, from_utc: float, until_utc: float) -> set[int]:
        """Return the tasks that have run at some moment of this time."""
        first = bisect_left(self.spans, from_utc - self.longest_seconds, key=lambda span: span.from_utc)
        last = bisect_right(self.spans, until_utc, key=lambda span: span.from_utc)
        return {span.task for span in self.spans[first:last] if span.until_utc >= from_utc}


class JobEnd(Struct, frozen=True, kw_only=True):
    name: str
    at_utc: float
    reruns: tuple[Visit, ...] = ()
    """The later runs that complete its results."""
    unrelated: tuple[Visit, ...] = ()
    beside: tuple[Visit, ...] = ()
    """The other jobs that have run in its directory while it was live."""
    snapshot: str | None = None
    has_task_directories: bool = False
    in_project: tuple[Visit, ...] = ()
    """The unrelated jobs of its project, which reach the same files as the links of its snapshot."""
    has_one_task: bool = False
    """Its own record is then the last."""
    has_independent_tasks: bool = False
    sweep: Sweep | None = None
    """Set for a job with independent tasks, once the nodes have been asked."""
    last_files: bytes = b""
    """The record of the task that has ended last (files/records/task_files.py). Empty if it is unknown."""
    is_read_for_all_tasks: bool = False
    is_read_as_input: bool = False
    is_read_as_weights: bool = False
    """The reader wants to know who has written the files (files/jobs/authors.py)."""
    # The node with the files adds these (runtime/process/local_end.py).
    task: Span | None = None
    task_files: bytes = b""


def numbers_in(path: str) -> set[int]:
    """Return the parts of a path that are whole numbers, such as the 2 of out/2/model.pt and of out/2.json."""
    parts = posixpath.splitext(path)[0].split("/")
    return {int(part) for part in parts if part.isascii() and part.isdigit()}
