"""What a job leaves behind: its files, its checkpoints, its score and the record of what has happened to it.

For example, `job keep train` marks the job in `retention`, and the cluster then forgets neither it nor its files.
"""

from msgspec import Struct

from gpulayer.model.state.stored_job import StoredJob

FIELDS = (
    "retention",
    "has_loaded_files",
    "set_aside",
    "resumes",
    "first_run",
    "is_shortened",
    "save_seconds_max",
    "reported",
    "use",
    "gpu_time",
    "warnings",
    "interruptions",
    "overlaps",
)


class Results(Struct, frozen=True):
    job: StoredJob

    @property
    def is_kept(self) -> bool:
        """Whether its owner keeps its results. The cluster then keeps the job too."""
        return self.job.retention.kept_at_utc is not None

    @property
    def is_protected(self) -> bool:
        """Whether it is a stateful service that has ended recently, so that it stays like a kept job."""
        return self.job.retention.protected_until_utc is not None
