"""Choose which instances stop, so that a waiting job fits.

The victims are spare replicas that are only kept warm, and then preemptible instances. Nothing is evicted unless the
replica then fits, and a gang evicts for all its replicas or for none. Instances that are already stopping count as
gone, so a later plan finds the same room without further evictions.

yielding.py and defragmentation.py use the same search with other candidates and costs.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from functools import reduce
from heapq import heappop, heappush
from typing import NamedTuple, TypeAlias

from msgspec.structs import replace

from gpulayer.core.placement.fit import Choice, Free, fit
from gpulayer.core.placement.gangs import domains
from gpulayer.core.placement.index import Index
from gpulayer.model.cluster import Job
from gpulayer.model.ids import AttemptId, JobId, NodeId
from gpulayer.model.pool import is_settled, may_preempt, yield_cost
from gpulayer.model.quota import milli_of
from gpulayer.model.replica import Assignment, DeviceShare

# Keeps a plan far below the size limit of a log entry. A later plan continues.
EVICTED_MAX = 2000
# A plan that has found victims begins no further search after visiting this many nodes. The next plan follows at once.
VISITS_MAX = 200

Cost: TypeAlias = tuple[float, ...]


class Victim(NamedTuple):
    """One instance, or all that start together. Among equal costs, the newest goes first."""

    gpus_milli: int
    instances: int
    priority: int
    lost_seconds: float
    age: tuple[int, int, int]
    copies: tuple[Assignment, ...]
    tier: int = 0


class Room(NamedTuple):
    """Room for one replica on a node, once `awaited` have stopped."""

    node: NodeId
    devices: tuple[DeviceShare, ...]
    awaited: tuple[Assignment, ...]


class Preemptor:
    """The evictions of one plan."""

    def __init__(self, index: Index) -> None:
        self._index = index
        self.evicted: dict[AttemptId, JobId] = {}
        """Each victim, with the job that it makes room for."""
        self._claimed: dict[NodeId, tuple[Assignment, ...]] = {}
        self._lowest = min((job.spec.priority for job in index.queue.preemptible.values()), default=None)
        self._only_owner: str | None = None
        self._visits = 0

    def nodes_that_could_help(self, job: Job) -> Collection[NodeId]:
        index = self._index
        if len(self.evicted) >= EVICTED_MAX or (self.evicted and self._visits >= VISITS_MAX):
            return ()
        if job.id in index.borrowers or (self._lowest is not None and self._lowest < job.spec.priority):
            return index.state.nodes
        needed = job.spec.requirements.gpus_milli
        warm = [
            node
            for node, milli in index.queue.warm_milli.items()
            if milli + sum(index.free[node].gpu_milli.values()) >= needed
        ]
        return index.state.nodes if warm and job.at_once > 1 else warm

    def has_victims(self, job: Job) -> bool:
        """Return whether any instance of the job's owner might be evicted for it."""
        queue = self._index.queue
        lower = (each for each in queue.preemptible.values() if each.spec.priority < job.spec.priority)
        return any(each.owner == job.owner for jobs in (queue.warm.values(), lower) for each in jobs)

    def make_room(self, job: Job, count: int, nodes: Iterable[NodeId], *, is_all_or_nothing: bool) -> list[Room]:
        """Claim room for up to `count` replicas on these nodes, where it costs least."""
        if job.spec.same is None:
            return self._make_room(job, count, nodes, is_all_or_nothing=is_all_or_nothing)
        before, options = (self.evicted, self._claimed), []
        for domain in domains(self._index.state, job.spec, nodes):
            self.evicted, self._claimed = dict(before[0]), dict(before[1])
            if rooms := self._make_room(job, count, domain, is_all_or_nothing=True):
                options.append((rooms, self.evicted, self._claimed))
        none = (list[Room](), *before)
        rooms, self.evicted, self._claimed = min(options, key=lambda each: len(each[1]), default=none)
        return rooms

    def _make_room(self, job: Job, count: int, nodes: Iterable[NodeId], *, is_all_or_nothing: bool) -> list[Room]:
        before, rooms = (dict(self.evicted), dict(self._claimed)), list[Room]()
        offers: dict[NodeId, list[Victim] | None] = {}
        heap: list[tuple[Cost, int, str, NodeId]] = []

        def offer(node: NodeId) -> None:
            victims = offers[node] = self.victims_on(node, job)
            if victims is not None:
                name = self._index.state.nodes[node].name
                heappush(heap, (self.cost(victims), self._reluctance(node, job), name, node))

        for node in nodes:
            offer(node)
        while heap and len(rooms) < count and (is_all_or_nothing or len(self.evicted) < EVICTED_MAX):
            cost, _, _, node = heappop(heap)
            victims = offers.get(node)
            if victims is None or self.cost(victims) != cost:
                continue  # superseded
            rooms.append(self.take(node, job, victims))
            if not job.spec.shares_nodes:
                del offers[node]
            # A service has only so many replicas to give, so its other nodes change too.
            jobs = (self._index.state.jobs[victim.copies[0].replica.job] for victim in victims)
            copies = (copy for each in jobs if each.tasks is None for one in each.replicas for copy in one.copies)
            for changed in (
                sorted({node, *(copy.node for copy in copies)} & offers.keys()) if len(rooms) < count else ()
            ):
                offer(changed)
        if is_all_or_nothing and len(rooms) < count:
            self.evicted, self._claimed = before
            return []
        return rooms

    def make_room_in_quota(self, job: Job, count: int, nodes: Collection[NodeId], excess_milli: int) -> list[Room]:
        """Claim room for all `count` replicas or none, and evict enough of the owner's other work for the quota."""
        before, jobs = (dict(self.evicted), dict(self._claimed)), self._index.state.jobs

        def is_enough() -> bool:
            own = (id for id in self.evicted if jobs[id.replica.job].owner == job.owner)
            copies = (jobs[id.replica.job].replica(id.replica.index).copy(id.attempt) for id in own)
            return sum(milli_of(copy) for copy in copies if copy is not None) >= excess_milli

        rooms: list[Room] = []
        for self._only_owner in (job.owner, None):
            rooms = rooms or self.make_room(job, count, nodes, is_all_or_nothing=True)
        self._only_owner = job.owner
        while rooms and not is_enough():
            own = (each for node in self._index.state.nodes for each in self._candidates(node, job))
            useful = [each for each in own if milli_of(each.copies[0])]
            if useful:
                self.evicted |= {copy.id: job.id for copy in min(useful, key=self._rank).copies}
            else:
                rooms = []
        self._only_owner = None
        if not rooms:
            self.evicted, self._claimed = before
        return rooms

    def take(self, node: NodeId, job: Job, victims: Iterable[Victim]) -> Room:
        self.evicted |= {copy.id: job.id for victim in victims for copy in victim.copies}
        found = fit(job.spec.requirements, self._index.state.nodes[node], self._free_later(node))
        assert isinstance(found, Choice), f"the evictions on {node} leave no room for {job.id}"
        self._claimed[node] = (*self._claimed.get(node, ()), job.assignment_on(node, found.devices))
        awaited = sorted(filter(self._is_going, self._index.held_on(node)), key=lambda copy: copy.id)
        return Room(node, found.devices, tuple(awaited))

    def victims_on(self, node: NodeId, job: Job) -> list[Victim] | None:
        """Return the cheapest victims that were found to make room for a replica, or None if there are none."""
        free, known = self._free_later(node), self._index.state.nodes[node]
        needs = job.spec.requirements
        self._visits += 1

        def here(*victims: Victim) -> Iterable[Assignment]:
            return (copy for victim in victims for copy in victim.copies if copy.node == node)

        def fits(left: Free) -> bool:
            is_possible = sum(milli for milli in left.gpu_milli.values() if milli > 0) >= needs.gpus_milli
            return is_possible and isinstance(fit(needs, known, left), Choice)

        if fits(free):
            return []
        candidates = self._candidates(node, job)
        if candidates and fits(reduce(Free.given_back, here(candidates[0]), free)):
            return candidates[:1]
        if not fits(left := reduce(Free.given_back, here(*candidates), free)):
            return None
        chosen: list[Victim] = []
        for victim in reversed(candidates):  # spare the most expensive ones first
            if fits(spared := reduce(Free.without, here(victim), left)):
                left = spared
            else:
                chosen.append(victim)
        single = next(([each] for each in candidates if fits(reduce(Free.given_back, here(each), free))), None)
        return chosen if single is None else min(single, chosen, key=self.cost)

    def cost(self, victims: Sequence[Victim]) -> Cost:
        return (
            sum(victim.gpus_milli for victim in victims),
            sum(victim.instances for victim in victims),
            max((victim.priority for victim in victims), default=-1),
            sum(victim.lost_seconds for victim in victims),
        )

    def _victim(self, job: Job, other: Job, copy: Assignment) -> Victim | None:
        """Return what it would cost to evict an instance for `job`, or None if that is not allowed."""
        if other.id in self._index.queue.warm and is_settled(other.replica(copy.replica.index)):
            return victim_of(other, copy)._replace(
                gpus_milli=0, instances=0, priority=-1, lost_seconds=yield_cost(other, 0.0, self._index.state.time_utc)
            )
        return victim_of(other, copy) if may_preempt(job, other, copy) else None

    def _allowance(self, job: Job, other: Job) -> int | None:
        """Return how many replicas of `other` may be evicted in all; None for any number."""
        return other.spare or None

    def _rank(self, victim: Victim) -> tuple[Cost, tuple[int, int, int]]:
        return self.cost((victim,)), victim.age

    def _candidates(self, node: NodeId, job: Job) -> list[Victim]:
        """Return the possible victims on a node, cheapest first."""
        found: dict[AttemptId, Victim] = {}
        jobs = self._index.state.jobs
        for copy in self._index.held_on(node):
            other = jobs[copy.replica.job]
            if other.id == job.id or self._only_owner not in (None, other.owner) or copy.withdrawn:
                continue
            if (victim := self._victim(job, other, copy)) is not None and not self._is_going(copy):
                found[victim.copies[0].id] = victim
        allowed, counts = [], Counter[JobId]()
        for victim in sorted(found.values(), key=self._rank):
            other = jobs[victim.copies[0].replica.job]
            if other.spec.kind == "service" and (most := self._allowance(job, other)) is not None:
                counts[other.id] += 1
                gone = sum(each.assignment.id in self.evicted for each in other.wanted if each.assignment)
                if counts[other.id] + gone > most:
                    continue
            allowed.append(victim)
        return allowed

    def _reluctance(self, node: NodeId, job: Job) -> int:
        """Prefer the room that earlier plans made for this job, and avoid the room that they made for others."""
        jobs = self._index.state.jobs
        stopping = (each for each in self._index.held_on(node) if each.withdrawn and each.withdrawn.code == "preempted")
        names = [jobs[each.replica.job].replica(each.replica.index).preempted_by for each in stopping]
        claimed = sum(each.replica.job == job.id for each in self._claimed.get(node, ()))
        return -1 if names.count(job.name) > claimed else int(any(name != job.name for name in names))

    def _is_going(self, copy: Assignment) -> bool:
        job = self._index.state.jobs[copy.replica.job]
        if copy.withdrawn is not None:
            return not job.is_draining(copy)  # a drain can take minutes
        is_evicted = bool(self.evicted) and copy.id in self.evicted
        return is_evicted or job.replica(copy.replica.index).outcome is not None

    def _free_now(self, node: NodeId) -> Free:
        return self._index.free[node]

    def _free_later(self, node: NodeId) -> Free:
        # Nothing here reads `replicas`, which is expensive to update.
        free = replace(self._free_now(node), replicas={})
        free = reduce(Free.given_back, filter(self._is_going, self._index.held_on(node)), free)
        return reduce(Free.without, self._claimed.get(node, ()), free)


def victim_of(job: Job, copy: Assignment) -> Victim:
    """Return the instances that stop if this one is evicted."""
    every = (each for replica in job.replicas for each in replica.copies if replica.outcome is None)
    copies = (tuple(each for each in every if not each.withdrawn) if job.starts_together else ()) or (copy,)
    copies = tuple(job.peers(copy)) if job.spec.has_groups else copies
    return Victim(
        gpus_milli=sum(map(milli_of, copies)),
        instances=len(copies),
        priority=job.spec.priority,
        lost_seconds=0.0,
        age=(-job.submitted_at_index, -copies[0].replica.index, -copies[0].attempt),
        copies=copies,
    )
