"""How many replicas a service has, and who has decided that.

A service at zero is either *parked* or *idle*. For example, after `job scale web 0` it is parked, and only a user
starts it again. If the autoscaler has stopped its last replica, it is idle, and the next request *wakes* it.
"""

from typing import Literal

from msgspec import Struct

from gpulayer.model.scheduling.autoscaling import StartFailure
from gpulayer.model.state.job_views.revisions import Revisions
from gpulayer.model.state.stored_job import StoredJob

FIELDS = ("is_parked", "is_idle", "autoscaling", "recovering")
type ScaleState = Literal["sized", "parked", "idle"]
"""A `sized` job has the replicas that its specification asks for. The other two have none."""


class Scaling(Struct, frozen=True):
    job: StoredJob

    @property
    def state(self) -> ScaleState:
        if self.job.is_parked:
            return "parked"
        return "idle" if self.job.is_idle else "sized"

    @property
    def is_waking(self) -> bool:
        """Whether it has no placed replica, and needs one for a request or in place of a postponed update."""
        job = self.job
        if job.spec.min_replicas != 0 or job.size != 1:
            return False
        decision = None if job.autoscaling is None else job.autoscaling.decision
        is_requested = decision is not None and decision.cause == "request"
        is_wanted = is_requested or Revisions(job).postponed_revision is not None
        return is_wanted and all(replica.assignment is None for replica in job.replicas)

    @property
    def spare(self) -> int:
        """How many unneeded replicas it keeps warm. Any other job may take their room."""
        job = self.job
        # A canary keeps the count, which must not keep GPUs from others.
        keeps_warm = job.spec.keep_warm if job.rollout is None else job.rollout.is_paused
        if not keeps_warm or job.autoscaling is None or job.stopping is not None:
            return 0
        least = 1 if job.spec.min_replicas is None else job.spec.min_replicas
        if job.pin:  # a job uses this model, so its last replica is needed
            least = max(least, 1)
        return max(0, min(job.autoscaling.spare, job.size - least))

    @property
    def failed_start(self) -> StartFailure | None:
        """The failed start of the current revision, until a replica has been ready."""
        job = self.job
        failed = job.autoscaling.failed_start if job.autoscaling is not None and job.spec.is_autoscaled else None
        return failed if failed is not None and failed.revision == job.revision else None
