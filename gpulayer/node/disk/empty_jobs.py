"""Report the ended jobs that left no files, so that the cluster forgets those first (core/leader/jobs/forgetting.py).

The leader asks only when its list is getting long. Neither a job's end nor the disk budget waits for a search.
The sandbox of a job that is no longer listed is searched too, because it expires only if it has nothing but a log.
"""

import math
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import structlog
import trio
from msgspec.structs import replace

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.transfers.retention_requests import Query, retention
from gpulayer.core.cluster.commands import NoteEmptyJobs
from gpulayer.core.disk.results import EndedSandbox, Standings
from gpulayer.model.errors import GpulayerError
from gpulayer.runtime.storage.own_files import has_left_no_files

log = structlog.get_logger()

# A node adds at most one log entry in this time.
REPORT_SECONDS = 60.0
SEARCH_SECONDS_MAX = 10.0
JOBS_MAX = 1000
# In one survey. A sandbox counts as a result until it is searched.
UNLISTED_SECONDS_MAX = 0.5


class EmptyJobs:
    def __init__(self, sandboxes: Path) -> None:
        self._sandboxes = sandboxes
        self._with_files: set[str] = set()
        self._not_before = -math.inf
        self._is_empty: dict[EndedSandbox, bool] = {}
        """For the sandboxes of unlisted jobs. One that has changed is another key."""

    def marked(self, ended: list[EndedSandbox], standings: Standings | None) -> list[EndedSandbox]:
        """Return the sandboxes, with `has_left_nothing` for the unlisted jobs that have left only a log. Blocks."""
        if standings is None:
            return ended
        deadline = time.monotonic() + UNLISTED_SECONDS_MAX
        known = self._is_empty
        self._is_empty = {}
        for each in (each for each in ended if each.job not in standings.jobs):
            if each in known:
                self._is_empty[each] = known[each]
            elif time.monotonic() < deadline:
                self._is_empty[each] = has_left_no_files(self._sandboxes / each.name)
        return [replace(each, has_left_nothing=True) if self._is_empty.get(each) else each for each in ended]

    def is_due(self) -> bool:
        return trio.current_time() >= self._not_before

    def to_search(self, ended: Iterable[EndedSandbox], standings: Standings) -> list[EndedSandbox]:
        """Return the oldest sandboxes that the leader asks about, and that are not known to have files."""
        asked = [each for each in ended if each.job in standings.jobs and standings.jobs[each.job].asks_if_empty]
        self._with_files &= {each.name for each in asked}
        unknown = (each for each in asked if each.name not in self._with_files)
        return sorted(unknown, key=lambda each: each.ended_at_utc)[:JOBS_MAX]

    async def report(self, node: NodeFacade, sandboxes: Iterable[EndedSandbox]) -> None:
        self._not_before = trio.current_time() + REPORT_SECONDS
        empty = []
        with trio.move_on_after(SEARCH_SECONDS_MAX):
            for each in sandboxes:
                path = self._sandboxes / each.name
                if await trio.to_thread.run_sync(has_left_no_files, path, abandon_on_cancel=True):
                    empty.append(each.job)
                else:
                    self._with_files.add(each.name)
        if empty:
            with trio.move_on_after(REPORT_SECONDS), suppress(GpulayerError):  # the leader asks again
                await retention.on_leader(node, Query(empty=NoteEmptyJobs(jobs=tuple(empty))))
                log.info("disk.empty_jobs", count=len(empty))
