"""The node's disk budget, as handlers use it."""

from __future__ import annotations

from typing import Protocol

from gpulayer.core.disk.pruning import EndedJob, FilesQuery, JobFiles
from gpulayer.core.disk.report import Report
from gpulayer.core.disk.results import Standing
from gpulayer.model.ids import JobId


class Disk(Protocol):
    @property
    def reports(self) -> tuple[Report, ...]:
        """What used each file system at the latest survey."""
        ...

    async def obstacle_to_keep(self, job: JobId, standing: Standing) -> str:
        """Return by how much a job's results on this node would exceed their owner's limit, or an empty string."""
        ...

    async def pruned_jobs(self) -> list[EndedJob]:
        """Return the pruned jobs that still have sandboxes on this node."""
        ...

    async def prune_files(self, query: FilesQuery) -> list[JobFiles]:
        """Measure or delete the sandboxes of some jobs. A deletion that has begun outlasts a cancellation."""
        ...

    def survey_soon(self) -> None: ...
