"""A specification that waits for the files of other jobs (core/cluster/weights/job_weights.py)."""

from msgspec import Struct

from gpulayer.model.ids import JobId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.services.safeguards import Safeguards
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.trees.job_paths import job_paths_in


class PendingWeights(Struct, frozen=True, kw_only=True):
    spec: JobSpec
    """Its weights have job:// references. That of a model only records the request, which is planned later."""
    revision: int
    """The number that it will get. A job that has never started keeps its own."""
    asked_at_index: int
    reason: Reason
    """What it waits for now."""
    patched: tuple[str, ...] = ()
    """The options that updates have changed since. They keep the job's values."""
    max_unavailable: int = 1
    min_healthy_seconds: float = 0.0
    scales: bool = False
    unparks: bool = False
    safeguards: Safeguards | None = None

    @property
    def sources(self) -> tuple[JobId, ...]:
        return sources_of(self.spec)


class MissingUpdate(Struct, frozen=True, kw_only=True):
    """The weights that a model's owner has asked for have not come (core/cluster/weights/missing_updates.py)."""

    reason: Reason
    refuses_until_utc: float | None
    """Until then, the owner's new jobs cannot use the model. None if the owner has cancelled the training."""
    pending: PendingWeights | None = None
    """What a rerun renews. None if the engine has failed with the weights, or the options have changed."""


def sources_of(spec: JobSpec) -> tuple[JobId, ...]:
    return tuple(sorted({path.job for path in job_paths_in(spec.requirements.weights)}))
