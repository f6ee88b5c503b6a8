"""Track each owner's resources during one plan, for the quotas and the fair order."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator

from msgspec.structs import replace

from gpulayer.core.placement.index import Index
from gpulayer.core.placement.refusal import OverQuota
from gpulayer.model.cluster import Job
from gpulayer.model.policy import RESOURCES, UNITS_PER_MILLI, Resource
from gpulayer.model.quota import is_exempt, milli_of, stopping_by_owner
from gpulayer.model.replica import Assignment


class Shares:
    """Amounts are in thousandths of a GPU, by owner, unless they name another resource."""

    def __init__(self, index: Index) -> None:
        self._state, self._index, self._held = index.state, index, index.held_by
        self._past: dict[str, int] = {}
        self._taken = Counter[tuple[str, Resource]]()
        self.taken = Counter[str]()
        """What the plan has placed, or has made room for by preemption."""
        self._claimed = Counter[tuple[str, Resource | None]]()
        """The room that earlier plans have claimed. None stands for GPUs."""
        self.reserved = Counter[str]()
        """What the jobs that have reserved nodes are waiting for."""

    def take(self, job: Job, replicas: int) -> None:
        self.taken[job.owner] += replicas * job.spec.requirements.gpus_milli
        for resource in RESOURCES if self._state.policy.limits else ():
            self._taken[job.owner, resource] += replicas * getattr(job.spec.requirements, resource)

    def claim(self, job: Job, replicas: int) -> None:
        self._claimed[job.owner, None] += replicas * job.spec.requirements.gpus_milli
        for resource in RESOURCES if self._state.policy.limits else ():
            self._claimed[job.owner, resource] += replicas * getattr(job.spec.requirements, resource)

    def forget_claims(self) -> None:
        self._claimed.clear()

    def give_back(self, job: Job, copy: Assignment) -> None:
        """Count an instance as stopped."""
        self.taken[job.owner] -= milli_of(copy)
        for resource in RESOURCES:
            self._taken[job.owner, resource] -= getattr(copy, resource)

    def over_limit(self, job: Job, replicas: int) -> OverQuota | None:
        """Return the limit on CPUs or memory that these replicas would exceed. No preemption makes room in it."""
        return next((each for each in self._limits(job, replicas) if each.room < 1), None)

    def will_be_within_limits(self, job: Job) -> bool:
        """Return whether the limits have room for one more replica, once the stopping instances are gone."""
        if not (full := [each for each in self._limits(job, 1) if each.room < 1]):
            return True
        own = (each for each in self._state.job_table.active.values() if each.owner == job.owner)
        replicas = (replica for each in own for replica in each.replicas)
        stopping = [copy for each in replicas for copy in each.copies if copy.withdrawn or each.outcome]
        return all(
            each.used_milli + each.needed_milli - sum(getattr(copy, str(each.resource)) for copy in stopping)
            <= each.quota_milli
            for each in full
        )

    def _limits(self, job: Job, replicas: int) -> Iterator[OverQuota]:
        for resource in RESOURCES if self._state.policy.limits else ():
            quota, each = self._state.policy.quota(job.owner, resource), getattr(job.spec.requirements, resource)
            if quota is not None and each:
                key = job.owner, resource
                used = self._index.reserved_by[key] + self._taken[key] + self._claimed[key]
                yield OverQuota(
                    node="",
                    owner=job.owner,
                    resource=resource,
                    quota_milli=quota,
                    used_milli=used,
                    needed_milli=each * replicas,
                )

    def used(self, owner: str) -> int:
        """Return what counts against the owner's quota."""
        return self._held.get(owner, 0) + self.taken.get(owner, 0) + self._claimed.get((owner, None), 0)

    def of(self, owner: str) -> int:
        """Return the owner's rank in the fair order, in UNITS_PER_MILLI: the GPUs of now, and the mean of the past.

        Reservations count, or a long backlog would reserve every node.
        """
        if owner not in self._past:
            self._past[owner] = self._index.past_use(owner, self._state.time_utc)
        return (self.used(owner) + self.reserved.get(owner, 0)) * UNITS_PER_MILLI + self._past[owner]

    def excess(self, job: Job, replicas: int) -> int:
        """Return by how much these replicas would exceed the quota, once the stopping instances are gone."""
        quota, milli = self._state.quotas.get(job.owner), job.spec.requirements.gpus_milli * replicas
        if quota is None or not milli or (over := self.used(job.owner) + milli - quota) <= 0:
            return 0
        return over - stopping_by_owner(self._state, job.owner)

    def room(self, job: Job, most: int) -> int:
        """Return how many more replicas of the job, up to `most`, are within the quota."""
        quota, milli = self._state.quotas.get(job.owner), job.spec.requirements.gpus_milli
        for limit in self._limits(job, 1):
            most = min(most, limit.room)
        return most if quota is None or not milli else max(0, min(most, (quota - self.used(job.owner)) // milli))

    def admitted(self, job: Job, waiting: list[int], together: Collection[int]) -> list[int]:
        """Return the waiting replicas that are within the quota. Those in `together` come last, all or none."""
        if self.room(job, len(waiting)) == len(waiting):
            return waiting
        is_service = job.spec.kind == "service"
        exempt = {index for index in waiting if is_service and is_exempt(self._state, job, job.replica(index))}
        rest = [index for index in waiting if index not in exempt and index not in together]
        room = max(0, self.room(job, len(waiting)) - len(exempt))
        return [*sorted(exempt), *rest[: room - room % job.spec.ranks]]

    def admitted_on_claims(self, job: Job, together: Collection[int]) -> list[int]:
        """Like `admitted`, but other claims cannot take the quota that this job's own instance has freed."""
        others, self._claimed = self._claimed, Counter()
        found = self.admitted(job, job.waiting_replicas(), together)
        self._claimed = others
        return found

    def may_reserve(self, job: Job, milli: int) -> bool:
        """Return whether the quota has room for the job beside the owner's jobs that have reserved nodes."""
        quota, earlier = self._state.quotas.get(job.owner), self.reserved.get(job.owner)
        return quota is None or not milli or not earlier or self.used(job.owner) + earlier + milli <= quota

    def refusal(self, job: Job, replicas: int, node: str = "") -> OverQuota:
        """Return the refusal for this many replicas that start together."""
        if (over := self.over_limit(job, replicas)) is not None:
            return replace(over, node=node)
        return OverQuota(
            node=node,
            owner=job.owner,
            quota_milli=self._state.quotas[job.owner],
            used_milli=self.used(job.owner),
            needed_milli=replicas * job.spec.requirements.gpus_milli,
        )
