"""A job as a model, and as a user of models.

For example, the job `eval` has `--uses chat`. It goes through its `use_stage` while the model `chat` is loaded for it,
and `chat` has a `pin`, which keeps it loaded. While a model waits for a GPU, its *stand-in* may answer on a CPU.
"""

from msgspec import Struct

from gpulayer.model.ids import JobId
from gpulayer.model.state.stored_job import StoredJob

FIELDS = (
    "stand_in",
    "stands_in_for",
    "keeps_engine",
    "is_replaced",
    "pin",
    "has_served_jobs",
    "charged_to",
    "use_stage",
    "models_wait",
    "got_revisions",
)


class Serving(Struct, frozen=True):
    job: StoredJob

    @property
    def is_placeholder(self) -> bool:
        """Whether it has never started, because it waits for its first weights from another job."""
        return self.job.spec.requirements.has_job_paths

    @property
    def stand_in_job(self) -> JobId | None:
        """The job that answers for it on a CPU, or is starting to."""
        return None if self.job.stand_in is None else self.job.stand_in.job
