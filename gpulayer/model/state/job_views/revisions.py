"""A job's revisions, and the update from one to the next.

For example, `job update web` makes revision 3, and moves revision 2 to `past`. While `rollout` is set, instances of
both may run, and the job returns to revision 2 if the new instances fail. An update that first needs another job's
weights is `pending`, and the update of a service without replicas is a `paused_rollout`.
"""

from msgspec import Struct
from msgspec.structs import replace

from gpulayer.model.jobs.files.weight_sources import WeightSource, sources_at
from gpulayer.model.jobs.image import WantedImage
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.replicas.replica import Assignment
from gpulayer.model.jobs.services.safeguards import Probation
from gpulayer.model.state.stored_job import Rollout, StoredJob

FIELDS = (
    "revision",
    "spec",
    "revised_at_utc",
    "past",
    "rollout",
    "paused_rollout",
    "probation",
    "restorations",
    "pending",
    "dropped_update",
    "missing_update",
    "weight_sources",
)


class Revisions(Struct, frozen=True):
    job: StoredJob

    @property
    def newest_revision(self) -> int:
        """The revision that a job with `--uses` waits for."""
        return self.job.revision if self.job.pending is None else self.job.pending.revision

    @property
    def open_rollout(self) -> Rollout | None:
        return self.job.rollout or self.job.paused_rollout

    @property
    def probation(self) -> Probation | None:
        """The probation of the current revision. It rests during a later update, and goes on if that one fails."""
        job = self.job
        is_current = job.probation is not None and job.probation.revision == job.revision
        return job.probation if is_current and job.rollout is None else None

    @property
    def canary(self) -> int:
        """After how many replicas the unfinished update pauses, or 0."""
        return 0 if self.open_rollout is None else self.open_rollout.canary

    @property
    def canaries(self) -> list[int]:
        """The replicas that have the current revision, or will be placed with it."""
        return [
            each.index
            for each in self.job.wanted
            if (each.assignment.revision if each.assignment else self.revision_for(each.index)) == self.job.revision
        ]

    def revision_for(self, index: int) -> int:
        """Return the revision of a replica's next instance. Beside a canary, the others keep the proven one."""
        job = self.job
        if job.rollout is None or job.rollout.back_to is None or not (chosen := job.rollout.canary_replicas):
            return job.revision
        # A service that has shrunk, or returns from zero, must not consist of canaries alone.
        if job.size <= len(chosen) and all(each.index in chosen for each in job.wanted):
            chosen = tuple(each.index for each in job.wanted[:-1])
        return job.revision if job.head_of(index) in chosen else job.rollout.back_to

    def is_held_back(self, index: int) -> bool:
        """Return whether a replica gets the current revision only after a promotion."""
        return self.revision_for(index) != self.job.revision

    def restored_by(self, revision: int) -> int | None:
        """Return the earlier revision that this one has restored, if it is a rollback."""
        return dict(self.job.restorations).get(revision)

    def was_rolled_back(self, revision: int) -> bool:
        """Return whether a later revision has restored an earlier one."""
        return any(restored < revision < rollback for rollback, restored in self.job.restorations)

    @property
    def postponed_revision(self) -> int | None:
        rollout = self.open_rollout
        return None if rollout is None else rollout.postponed

    @property
    def intended_spec(self) -> JobSpec:
        """The specification on which a further change builds: that of a postponed update, or else the current one."""
        if self.postponed_revision is None:
            return self.job.spec
        return replace(self.job.spec_of(self.postponed_revision), replicas=self.job.spec.replicas)

    def owner_of(self, revision: int) -> str:
        """Return whose secrets and caches a revision's instances use (core/cluster/access/owner_changes.py)."""
        for past in self.job.past:
            if past.number == revision and past.owner is not None:
                return past.owner
        return self.job.owner

    @property
    def owner_after_rollback(self) -> str:
        job = self.job
        if job.rollout is None or job.rollout.back_to is None:
            return job.owner
        return self.owner_of(job.rollout.back_to)

    @property
    def is_changing_owner(self) -> bool:
        return self.owner_after_rollback != self.job.owner

    def sources_of(self, revision: int) -> tuple[WeightSource, ...]:
        """Return the jobs that have produced the weights of a revision."""
        return sources_at(self.job.weight_sources, self.job.spec_of(revision).requirements.weights, revision)

    def next_image(self, instance: Assignment) -> WantedImage | None:
        """Return the image that an instance's node pulls before an update may stop the instance.

        An automatic rollback does not wait, because the instances that it stops are failing.
        """
        job = self.job
        if job.rollout is None or job.rollout.back_to is None or instance.revision == job.revision:
            return None
        is_same = job.spec.image_pin is not None and job.spec.image_pin == job.spec_of(instance.revision).image_pin
        return None if is_same else job.spec.wanted_image(job.revision)

    @property
    def has_changed_check(self) -> bool:
        """Whether the update in progress brings another check than the revision that it would roll back to."""
        job = self.job
        if job.rollout is None or job.rollout.back_to is None:
            return False
        return job.spec.check not in (None, job.spec_of(job.rollout.back_to).check)

    def is_outdated(self, instance: Assignment) -> bool:
        """Return whether an instance runs an older revision and is due to be replaced."""
        job = self.job
        if instance.revision == self.revision_for(instance.replica.index) or job.spec.kind == "batch":
            return False
        return job.rollout is None or job.head_of(instance.replica.index) in job.rollout.moving

    def drain_seconds_of(self, revision: int) -> float:
        """Return the drain timeout of a revision's instances.

        Gateways also send requests to older revisions, so the current specification has precedence.
        """
        job = self.job
        own = job.spec_of(revision)
        is_current_set = job.spec.is_relayed or job.spec.drain_timeout_seconds is not None
        return (job.spec if is_current_set and own.port else own).drain_seconds

    def drain_seconds_for(self, instance: Assignment) -> float:
        """Return a withdrawn instance's drain timeout. A yield extends only the default."""
        if instance.yield_drain_seconds and self.job.spec.drain_timeout_seconds is None:
            return instance.yield_drain_seconds
        return self.drain_seconds_of(instance.revision)

    def is_draining(self, instance: Assignment) -> bool:
        """Return whether a withdrawn instance is allowed to finish its requests."""
        return instance.may_drain and self.drain_seconds_of(instance.revision) > 0
