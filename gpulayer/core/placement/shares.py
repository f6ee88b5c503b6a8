"""Track each owner's GPUs during one plan, for the quotas and the fair order."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping

from gpulayer.core.placement.refusal import OverQuota
from gpulayer.model.cluster import ClusterState, Job
from gpulayer.model.quota import is_exempt


class Shares:
    """All amounts are in thousandths of a GPU, by owner."""

    def __init__(self, state: ClusterState, held: Mapping[str, int]) -> None:
        self._state, self._held = state, held
        self.taken = Counter[str]()
        """What the plan has placed, or has made room for by preemption."""
        self.reserved = Counter[str]()
        """What the jobs that have reserved nodes are waiting for."""

    def used(self, owner: str) -> int:
        """Return what counts against the owner's quota."""
        return self._held.get(owner, 0) + self.taken.get(owner, 0)

    def of(self, owner: str) -> int:
        """Return what counts in the fair order. Reservations do, or a long backlog would reserve every node."""
        return self.used(owner) + self.reserved.get(owner, 0)

    def room(self, job: Job, most: int) -> int:
        """Return how many more replicas of the job, up to `most`, are within the quota."""
        quota, milli = self._state.quotas.get(job.owner), job.spec.requirements.gpus_milli
        return most if quota is None or not milli else max(0, min(most, (quota - self.used(job.owner)) // milli))

    def admitted(self, job: Job, waiting: list[int], together: Collection[int]) -> list[int]:
        """Return the waiting replicas that are within the quota. Those in `together` come last, all or none."""
        if self.room(job, len(waiting)) == len(waiting):
            return waiting
        is_service = job.spec.kind == "service"
        exempt = {index for index in waiting if is_service and is_exempt(self._state, job, job.replica(index))}
        rest = [index for index in waiting if index not in exempt and index not in together]
        return [*sorted(exempt), *rest[: max(0, self.room(job, len(waiting)) - len(exempt))]]

    def may_reserve(self, job: Job, milli: int) -> bool:
        """Return whether the quota has room for the job beside the owner's jobs that have reserved nodes."""
        quota, earlier = self._state.quotas.get(job.owner), self.reserved.get(job.owner)
        return quota is None or not (milli and earlier) or self.of(job.owner) + milli <= quota

    def refusal(self, job: Job, replicas: int, node: str = "") -> OverQuota:
        """Return the refusal for this many replicas that start together."""
        return OverQuota(
            node=node,
            owner=job.owner,
            quota_milli=self._state.quotas[job.owner],
            used_milli=self.used(job.owner),
            needed_milli=replicas * job.spec.requirements.gpus_milli,
        )
