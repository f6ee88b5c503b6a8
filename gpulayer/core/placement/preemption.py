"""Choose which preemptible instances stop, so that a waiting job of higher priority fits.

Nothing is evicted unless the replica then fits, and a gang evicts for all its replicas or for none. Instances that are
already stopping count as gone, so a later plan finds the same room without further evictions.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import reduce
from heapq import heappop, heappush
from typing import NamedTuple

from msgspec.structs import replace

from gpulayer.core.placement.fit import Choice, Free, fit
from gpulayer.core.placement.index import Index
from gpulayer.model.cluster import Job
from gpulayer.model.ids import AttemptId, JobId, NodeId, ReplicaId
from gpulayer.model.replica import Assignment

# Keeps a plan far below the size limit of a log entry. A later plan continues.
EVICTED_MAX = 2000


class _Victim(NamedTuple):
    """One instance, or all instances of a job that starts together. Sorted by what is lost, then newest first."""

    gpus_milli: int
    instances: int
    priority: int
    age: tuple[int, int, int]
    copies: tuple[Assignment, ...]


class Claim(NamedTuple):
    """Room for one replica on a node, once `awaited` have stopped."""

    node: NodeId
    awaited: tuple[AttemptId, ...]


class Preemptor:
    """The evictions of one plan."""

    def __init__(self, index: Index) -> None:
        self._index = index
        self.evicted: dict[AttemptId, JobId] = {}
        """Each victim, with the job that it makes room for."""
        self._claimed: dict[NodeId, tuple[Assignment, ...]] = {}
        self._lowest = min((job.spec.priority for job in index.queue.preemptible.values()), default=None)

    def could_help(self, job: Job) -> bool:
        return self._lowest is not None and self._lowest < job.spec.priority and len(self.evicted) < EVICTED_MAX

    def make_room(self, job: Job, count: int, nodes: Iterable[NodeId], *, is_all_or_nothing: bool) -> list[Claim]:
        """Claim room for up to `count` replicas on these nodes, where it costs least."""
        before, claims = (dict(self.evicted), dict(self._claimed)), list[Claim]()
        offers: dict[NodeId, list[_Victim] | None] = {}
        heap: list[tuple[tuple[int, int, int], int, str, NodeId]] = []

        def offer(node: NodeId) -> None:
            victims = offers[node] = self._victims_on(node, job)
            if victims is not None:
                heappush(heap, (_cost(victims), self._reluctance(node, job), self._index.state.nodes[node].name, node))

        for node in nodes:
            offer(node)
        while heap and len(claims) < count and (is_all_or_nothing or len(self.evicted) < EVICTED_MAX):
            cost, _, _, node = heappop(heap)
            victims = offers.get(node)
            if victims is None or _cost(victims) != cost:
                continue  # superseded
            copies = [copy for victim in victims for copy in victim.copies]
            self.evicted |= {copy.id: job.id for copy in copies}
            claims.append(self._claim(node, job))
            if not job.spec.shares_nodes:
                del offers[node]
            for changed in {node, *(copy.node for copy in copies)} & offers.keys():
                offer(changed)
        if is_all_or_nothing and len(claims) < count:
            self.evicted, self._claimed = before
            return []
        return claims

    def _reluctance(self, node: NodeId, job: Job) -> int:
        """Prefer the room that earlier plans made for this job, and avoid the room that they made for others."""
        jobs = self._index.state.jobs
        stopping = (each for each in self._index.held_on(node) if each.withdrawn and each.withdrawn.code == "preempted")
        names = [jobs[each.replica.job].replica(each.replica.index).preempted_by for each in stopping]
        claimed = sum(each.replica.job == job.id for each in self._claimed.get(node, ()))
        return -1 if names.count(job.name) > claimed else int(any(name != job.name for name in names))

    def _claim(self, node: NodeId, job: Job) -> Claim:
        needs = job.spec.requirements
        found = fit(needs, self._index.state.nodes[node], self._free_later(node))
        assert isinstance(found, Choice), f"the evictions on {node} leave no room for {job.id}"
        claimed = Assignment(
            replica=ReplicaId(job.id, -1),
            attempt=0,
            node=node,
            revision=job.revision,
            devices=found.devices,
            cpus_milli=needs.cpus_milli,
            memory_mib=needs.memory_mib,
            disk_mib=needs.disk_mib,
        )
        self._claimed[node] = (*self._claimed.get(node, ()), claimed)
        return Claim(node, tuple(sorted(copy.id for copy in self._index.held_on(node) if self._is_going(copy))))

    def _is_going(self, copy: Assignment) -> bool:
        job = self._index.state.jobs[copy.replica.job]
        if copy.withdrawn is not None:
            return not job.is_draining(copy)  # a drain can take minutes
        return copy.id in self.evicted or job.replica(copy.replica.index).outcome is not None

    def _free_later(self, node: NodeId) -> Free:
        # Nothing here reads `replicas`, which is expensive to update.
        free = replace(self._index.free[node], replicas={})
        free = reduce(Free.given_back, filter(self._is_going, self._index.held_on(node)), free)
        return reduce(Free.without, self._claimed.get(node, ()), free)

    def _victims_on(self, node: NodeId, job: Job) -> list[_Victim] | None:
        """Return the cheapest victims that were found to make room for a replica, or None if there are none."""
        free, known = self._free_later(node), self._index.state.nodes[node]

        def here(*victims: _Victim) -> Iterable[Assignment]:
            return (copy for victim in victims for copy in victim.copies if copy.node == node)

        def fits(left: Free) -> bool:
            return isinstance(fit(job.spec.requirements, known, left), Choice)

        if fits(free):
            return []
        candidates = self._candidates(node, job)
        if candidates and fits(reduce(Free.given_back, here(candidates[0]), free)):
            return candidates[:1]
        if not fits(left := reduce(Free.given_back, here(*candidates), free)):
            return None
        chosen: list[_Victim] = []
        for victim in reversed(candidates):  # spare the most expensive ones first
            if fits(spared := reduce(Free.without, here(victim), left)):
                left = spared
            else:
                chosen.append(victim)
        single = next(([each] for each in candidates if fits(reduce(Free.given_back, here(each), free))), None)
        return chosen if single is None else min(single, chosen, key=_cost)

    def _candidates(self, node: NodeId, job: Job) -> list[_Victim]:
        found: dict[AttemptId, _Victim] = {}
        for copy in self._index.held_on(node):
            other = self._index.queue.preemptible.get(copy.replica.job)
            if other is None or other.spec.priority >= job.spec.priority or copy.withdrawn or self._is_going(copy):
                continue
            every = (each for replica in other.replicas for each in replica.copies if replica.outcome is None)
            copies = tuple(each for each in every if not each.withdrawn) if other.starts_together else (copy,)
            first = copies[0]
            found[first.id] = _Victim(
                gpus_milli=sum(share.milli for each in copies for share in each.devices),
                instances=len(copies),
                priority=other.spec.priority,
                age=(-other.submitted_at_index, -first.replica.index, -first.attempt),
                copies=copies,
            )
        return sorted(found.values(), key=lambda victim: victim[:4])


def _cost(victims: Sequence[_Victim]) -> tuple[int, int, int]:
    return (
        sum(victim.gpus_milli for victim in victims),
        sum(victim.instances for victim in victims),
        max((victim.priority for victim in victims), default=0),
    )
