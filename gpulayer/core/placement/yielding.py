"""Choose the replicas that yield, and the work that is preempted, so that a service with waiting requests fits.

core/leader/yields.py knows the traffic, and so provides the wants and the offers. Sets of victims are compared by:

1. whether a busy replica is among them, which is allowed only for a want that is overdue;
2. their highest priority;
3. the waiting that the yields are expected to cause, plus the GPU time of the batch work that is lost.

Free GPUs that are reserved for an earlier job are left alone, unless the want is overdue and of no lower priority.
So that swaps do not starve a job of higher priority, one that has waited long gets a want of its own.
"""

from __future__ import annotations

from collections.abc import Collection, Hashable, Mapping, Sequence
from enum import IntEnum
from typing import Literal, NamedTuple

from msgspec.structs import replace

from gpulayer.core.placement.draft import Draft, own_replicas
from gpulayer.core.placement.fit import Free
from gpulayer.core.placement.index import Index
from gpulayer.core.placement.preemption import Cost, Preemptor, Room, Victim, victim_of
from gpulayer.core.placement.reservations import Reservation
from gpulayer.core.placement.turns import STARVING_SECONDS
from gpulayer.model.cluster import Job
from gpulayer.model.ids import AttemptId, JobId, NodeId
from gpulayer.model.pool import may_preempt, surplus
from gpulayer.model.replica import Assignment
from gpulayer.model.units import MILLI

# Requests do not wait for an instance that may take longer than this to stop, if another one can yield.
SOON_SECONDS = 30.0
# The searches of one round, each of which visits every node. The next round is at most a second later.
SEARCHES_MAX = 16


class Tier(IntEnum):
    IDLE = 0
    BUSY = 1
    PROTECTED = 2
    """It is starting for requests, or has not yet served for a useful time."""


class Offer(NamedTuple):
    tier: Tier
    cost_seconds: float


class Want(NamedTuple):
    job: JobId
    cause: Literal["requests", "max_wait", "first_start", "priority"]
    waited_seconds: float


class Found(NamedTuple):
    want: Want
    rooms: tuple[Room, ...]
    """One for each rank."""
    victims: tuple[AttemptId, ...]
    is_busy: bool


def starving(index: Index, draft: Draft, wants: Sequence[Want], now_utc: float) -> list[Want]:
    """Return wants for the jobs with a reservation that have waited long, while lower priorities swap GPUs."""
    jobs, wanted = index.state.jobs, {want.job for want in wants}
    lowest = min(jobs[id].spec.priority for id in wanted)
    reserving = (jobs[id] for id in dict.fromkeys(hold.id for hold in draft.held.values()) if id not in wanted)
    return [
        Want(job.id, "priority", now_utc - job.submitted_at_utc)
        for job in reserving
        if job.spec.priority > lowest and now_utc - job.submitted_at_utc >= STARVING_SECONDS
        if not job.starts_together and not any(replica.copies for replica in job.replicas)
    ]


class Yielding(Preemptor):
    """The evictions for the wants of one round, after `draft` has given every job its turn."""

    def __init__(self, index: Index, draft: Draft, offers: Mapping[AttemptId, Offer], now_utc: float) -> None:
        super().__init__(index)
        self.evicted = dict(draft.preemptor.evicted)
        self._claimed = dict(draft.preemptor._claimed)
        self._draft, self._offers, self._now_utc = draft, offers, now_utc
        self._tier, self._has_requests = Tier.IDLE, True
        self._reserved: Collection[NodeId] = ()
        self._awaited_nodes: set[NodeId] = set()
        """Nodes on which an overdue want fits once the protected replicas have served. Later wants stay off them."""
        self._failed: set[Hashable] = set()
        self._searches = 0
        offered = (index.state.jobs[attempt.replica.job] for attempt in offers)
        # A spare replica ranks with the least important work, so only its cost sets it apart.
        self._warm_priority = min(
            (each.spec.priority for each in (*offered, *index.queue.preemptible.values())), default=0
        )

    def find(self, want: Want, holds: Mapping[NodeId, Reservation]) -> Found | None:
        """`holds` are the reservations that precede the job in the queue."""
        job, claims = self._index.state.jobs[want.job], self._draft.claims
        if not claims.of(job):
            return self._find(job, want, holds)
        if not any(copy.id in self._offers for room in claims.of(job) for copy in room.awaited):
            return None
        # Its victim is still busy, so an idle one would be quicker.
        held = claims.release(job)
        if (found := self._find(job, want._replace(cause="requests"), holds)) is None:
            claims.hold(job, held)
        return found

    def _find(self, job: Job, want: Want, holds: Mapping[NodeId, Reservation]) -> Found | None:
        self._has_requests = want.cause != "priority"
        own = own_replicas(job, self._index.state)
        shape = job.spec.requirements, job.spec.node, job.spec.nodes, job.spec.same
        key = shape, job.spec.priority, job.owner, want.cause, frozenset(own)
        if key in self._failed or self._searches >= SEARCHES_MAX:
            return None
        self._searches += 1
        nodes = [node for node in self._draft.rooms.open_nodes(job, own) if node not in self._awaited_nodes]
        reserved = {node: hold for node, hold in holds.items() if hold.id != job.id and hold.keeps_from(job)}
        passes: list[tuple[Tier, Collection[NodeId]]] = [(Tier.IDLE, reserved)]
        if want.cause in ("max_wait", "priority"):
            higher = [node for node, hold in reserved.items() if hold.priority > job.spec.priority]
            passes = [(Tier.BUSY, reserved), *([(Tier.BUSY, higher)] if len(higher) < len(reserved) else [])]
            passes.append((Tier.PROTECTED, higher))
        for self._tier, self._reserved in passes:
            before = dict(self.evicted), dict(self._claimed)
            if not (rooms := self._search(job, nodes)):
                continue
            victims = tuple(sorted(self.evicted.keys() - before[0].keys()))
            tier = max((self._offers[each].tier for each in victims if each in self._offers), default=Tier.IDLE)
            if self._tier == Tier.PROTECTED:
                self.evicted, self._claimed = before
                self._awaited_nodes.update(room.node for room in rooms)
                return None
            self._draft.shares.take(job, len(rooms))
            return Found(want, tuple(rooms), victims, is_busy=tier == Tier.BUSY)
        self._failed.add(key)
        return None

    def _search(self, job: Job, nodes: Sequence[NodeId]) -> list[Room]:
        if self._draft.shares.over_limit(job, job.at_once):
            return []
        if (excess := self._draft.shares.excess(job, job.at_once)) > 0:
            return self.make_room_in_quota(job, job.at_once, nodes, excess)
        return self.make_room(job, job.at_once, nodes, is_all_or_nothing=True)

    def cost(self, victims: Sequence[Victim]) -> Cost:
        return (
            max((victim.tier for victim in victims), default=-1),
            max((victim.priority for victim in victims), default=-1),
            sum(victim.lost_seconds for victim in victims),
            sum(victim.gpus_milli for victim in victims),
        )

    def _victim(self, job: Job, other: Job, copy: Assignment) -> Victim | None:
        offer = self._offers.get(other.peers(copy)[0].id) if other.spec.kind == "service" else None
        is_lower = other.spec.priority < job.spec.priority + self._has_requests
        if offer is not None and offer.tier <= self._tier and (is_lower or other.spare):
            priority = self._warm_priority if other.spare else other.spec.priority
            return victim_of(other, copy)._replace(tier=offer.tier, priority=priority, lost_seconds=offer.cost_seconds)
        if not may_preempt(job, other, copy, has_requests=self._has_requests):
            return None
        victim = victim_of(other, copy)
        # The requests also wait while it stops.
        seconds = max(0.0, self._now_utc - (copy.placed_at_utc or other.submitted_at_utc)) + other.spec.stop_seconds
        return victim._replace(lost_seconds=seconds * max(MILLI, victim.gpus_milli) / MILLI)

    def _allowance(self, job: Job, other: Job) -> int | None:
        if other.spec.priority <= job.spec.priority:
            return None if other.spec.preemptible and other.spec.priority < job.spec.priority else surplus(other)
        return other.spare

    def _is_going(self, copy: Assignment) -> bool:
        is_slow = self._index.state.jobs[copy.replica.job].spec.stop_seconds > SOON_SECONDS
        return super()._is_going(copy) and not (is_slow and copy.withdrawn)

    def _free_now(self, node: NodeId) -> Free:
        free = self._index.free[node]
        if node not in self._reserved:
            return free
        return replace(free, gpu_milli={uuid: min(0, milli) for uuid, milli in free.gpu_milli.items()})
