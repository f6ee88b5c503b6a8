"""The node's disk budget, as handlers use it."""

from collections.abc import Collection
from typing import Protocol

from gpulayer.core.cluster.commands import NoteDirectories
from gpulayer.core.disk.needs import Need
from gpulayer.core.disk.pruning import EndedJob, FilesQuery, JobFiles
from gpulayer.core.disk.report import Report
from gpulayer.core.disk.results import EndedSandbox
from gpulayer.model.ids import AttemptId, JobId
from gpulayer.model.jobs.files.retention import Removal


class Disk(Protocol):
    advice: str
    """Whose files fill the disk that has last refused a demand, and a command that frees some."""

    @property
    def reports(self) -> tuple[Report, ...]:
        """What used each file system at the latest survey."""
        ...

    async def pruned_jobs(self) -> list[EndedJob]:
        """Return the unlisted jobs that still have sandboxes on this node. Raises GpulayerError."""
        ...

    async def prune_files(self, query: FilesQuery) -> list[JobFiles]:
        """Measure or delete the sandboxes of some jobs. A deletion that has begun outlasts a cancellation."""
        ...

    async def needed_sandboxes(self) -> list[tuple[EndedSandbox, Need]]:
        """Return the ended sandboxes whose files must stay. Raises GpulayerError."""
        ...

    def check_left_files(self, jobs: Collection[JobId]) -> None:
        """Begin to compare the directories that these services have left here with their records."""
        ...

    async def service_directories(self, jobs: Collection[JobId], used_since_utc: float | None) -> NoteDirectories:
        """Report the directories of these services here, and those that any other has used since that time."""
        ...

    async def expiring(self, expiry_utc: float) -> list[Removal]:
        """Return what a retention period would delete on this node now. Raises GpulayerError."""
        ...

    async def bytes_to_copy(self, attempt: AttemptId) -> int:
        """Return how much a move would copy of the directory that this attempt has created, or 0 if that is unknown."""
        ...

    async def bytes_of_jobs(self, jobs: Collection[JobId]) -> dict[JobId, int]:
        """Return the disk space of each job's sandboxes here, with their environments and logs."""
        ...

    async def obstacle_to_store(self, size_bytes: int) -> str:
        """Return why such a copy would not fit on this node, even if it freed what it may; or an empty string."""
        ...

    def survey_soon(self) -> None: ...
