"""Decide when replicas yield their GPUs to a service whose requests are waiting. Pure; runs on the leader.

    a held request, and no instance ──> idle replicas and preemptible work, at once
                     after max_wait ──> also busy replicas that have served for one start time

This module turns the gateways' reports into wants and offers, and placement/yielding.py chooses among them. Everything
that it needs is replicated or is in the next report, so a new leader decides as the previous one would have.

Invariants:

- Nothing is stopped for a service whose clients have left, except for its first start, or one that a user asks for.
- A replica that is starting for waiting requests is not stopped, so every swap serves somebody.
- Wants are served by priority and then by age, so none starves.
- A service whose victim is still finishing requests takes a replica that has become idle meanwhile.
- A service whose starts fail evicts again only after a backoff.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from gpulayer.core.cluster.commands import MakeRoom
from gpulayer.core.leader.autoscaler import SETTLE_SECONDS, SILENT_GRACE_SECONDS, LoadObserved
from gpulayer.core.placement.yielding import Found, Offer, Tier, Want
from gpulayer.model import pool
from gpulayer.model.cluster import Claim, ClusterState, Job
from gpulayer.model.gateway import ServiceLoad
from gpulayer.model.ids import AttemptId, JobId, NodeId
from gpulayer.model.replica import Assignment
from gpulayer.model.shared_map import differences
from gpulayer.model.units import NEVER, Instant

POLL_SECONDS = 1.0
# A round makes a plan, so rounds that no new want has caused are spaced by the size of the cluster.
PAUSE_SECONDS_PER_NODE = 0.003
# A shorter gap is a client between two requests.
GAP_SECONDS = 0.1
# So is this one, at a service that has had new requests while another one was waiting.
CONTESTED_GAP_SECONDS = 1.0
# No request waits for a first start, so it takes only replicas that have been unused for this long.
FIRST_START_GAP_SECONDS = 5.0
# The part of a service's cost at which a replica other than its last one yields.
IDLE_EXTRA_PART, NEEDED_EXTRA_PART = 0.1, 0.5

FindRooms = Callable[[ClusterState, Sequence[Want], Mapping[AttemptId, Offer], float], list[Found]]


@dataclass(slots=True)
class _Traffic:
    reports: dict[tuple[NodeId, int], tuple[Instant, ServiceLoad]] = field(default_factory=dict)
    """The latest report of each worker that has requests in flight, or had one just before."""
    used_at: float = -math.inf
    arrived_at: float = -math.inf
    """A request has arrived since then."""
    refused_since: float = -math.inf
    refused_at: float = -math.inf

    def loads(self, now: Instant) -> list[ServiceLoad]:
        return [load for at, load in self.reports.values() if now - at < SILENT_GRACE_SECONDS]

    def waiting_since(self, now: Instant) -> float | None:
        held = [at - load.held_seconds for at, load in self.reports.values() if load.held and now - at < SETTLE_SECONDS]
        return min(
            [*held, *([self.refused_since] if now - self.refused_at < pool.REFUSED_SECONDS else [])], default=None
        )


class Yields:
    def __init__(
        self, find_rooms: FindRooms, ready_since: Mapping[AttemptId, float], now: Instant, now_utc: float
    ) -> None:
        """The caller keeps `ready_since` current: the instances that are serving, and since when."""
        self.deadline: Instant = NEVER
        self._find_rooms, self._ready_since, self._utc_offset = find_rooms, ready_since, now_utc - now
        self._traffic: dict[JobId, _Traffic] = {}
        self._asking: set[JobId] = set()
        """The services that may have a want."""
        self._wanting: set[JobId] = set()
        """Those that had one in the last round."""
        self._started_at: dict[JobId, float] = {}
        """When a user has scaled a service up from zero, until it is placed. After an election, a request wakes it."""
        self._proposed: dict[JobId, Job] = {}
        self._proposed_at = self._round_at = -math.inf
        # Until the gateways have reported, every replica would look idle.
        self._begins_at = now + SETTLE_SECONDS

    def follow(self, before: ClusterState, state: ClusterState, now: Instant) -> None:
        if not before.index and not any(map(pool.surplus, state.job_table.active.values())):
            self._begins_at = now
        for old, new in differences(before.job_table.active, state.job_table.active):
            if new is None:
                assert old is not None
                self._traffic.pop(old.id, None)
                self._started_at.pop(old.id, None)
            elif new.spec.is_exposed and _lacks_room(new):
                if old is not None and not old.size and not new.is_waking:
                    self._started_at[new.id] = now
                self._ask(new.id, now)
            else:
                self._started_at.pop(new.id, None)
        self._proposed = {id: job for id, job in self._proposed.items() if state.jobs.get(id) is job}
        self.reconsider(state, now)

    def observe(self, state: ClusterState, event: LoadObserved, now: Instant) -> None:
        worker = event.node, event.worker
        for load in event.loads:
            traffic = self._traffic.get(load.job)
            if traffic is None and (load.idle_seconds is None or load.job not in state.job_table.active):
                continue
            traffic = traffic or self._traffic.setdefault(load.job, _Traffic())
            idle_seconds = math.inf if load.idle_seconds is None else load.idle_seconds
            traffic.used_at = max(traffic.used_at, now - idle_seconds)
            if traffic.reports or load.in_flight or load.arrived:
                self._add_report(traffic, worker, load, now)
                if load.held or load.refused:
                    self._ask(load.job, now)
                elif not load.in_flight:
                    self.reconsider(state, now)

    def reconsider(self, state: ClusterState, now: Instant) -> None:
        """Note that an offer may have changed."""
        if self._wanting:
            pause = PAUSE_SECONDS_PER_NODE * len(state.nodes)
            self.deadline = min(self.deadline, Instant(max(now, self._round_at + pause)))

    def due(self, state: ClusterState, now: Instant) -> list[MakeRoom]:
        if now < self.deadline:
            return []
        if now < (resumes_at := max(self._begins_at, self._proposed_at + POLL_SECONDS if self._proposed else now)):
            self.deadline = Instant(resumes_at)
            return []
        wants = [want for id in self._asking if (want := self._want(state, id, now)) is not None]
        wants.sort(key=lambda want: (-state.jobs[want.job].spec.priority, -want.waited_seconds, want.job))
        self._wanting = {want.job for want in wants}
        self._asking = {id for id in self._asking if id in self._wanting or _is_backing_off(state.jobs.get(id))}
        self._round_at, self.deadline = now, Instant(now + POLL_SECONDS) if self._asking else NEVER
        for want in wants:
            if want.cause == "requests":
                overdue_at = now + pool.max_wait_seconds(state.jobs[want.job]) - want.waited_seconds
                self.deadline = min(self.deadline, Instant(overdue_at + 0.001))
        found = self._rooms(state, [each for each in wants if each.cause != "first_start"], now)
        found = found or self._rooms(state, [each for each in wants if each.cause == "first_start"], now)
        self._proposed, self._proposed_at = {each.want.job: state.jobs[each.want.job] for each in found}, now
        return [_command(state.jobs[each.want.job], each) for each in found]

    def _ask(self, job: JobId, now: Instant) -> None:
        self._asking.add(job)
        if job not in self._wanting:
            self.deadline = now

    def _add_report(self, traffic: _Traffic, worker: tuple[NodeId, int], load: ServiceLoad, now: Instant) -> None:
        for key, (at, _) in list(traffic.reports.items()):
            if key == worker or now - at >= (SETTLE_SECONDS if key[0] == worker[0] else SILENT_GRACE_SECONDS):
                del traffic.reports[key]
        if load.in_flight or (load.idle_seconds is not None and load.idle_seconds < CONTESTED_GAP_SECONDS):
            traffic.reports[worker] = now, load
        if load.arrived:
            traffic.arrived_at = max(traffic.arrived_at, now - load.seconds)
        if load.refused:
            if now - traffic.refused_at >= pool.REFUSED_SECONDS:
                traffic.refused_since = now
            traffic.refused_at = now

    def _want(self, state: ClusterState, id: JobId, now: Instant) -> Want | None:
        job = state.job_table.active.get(id)
        if job is None or not _lacks_room(job) or now + self._utc_offset < pool.backoff_ends_utc(job):
            return None
        since = self._traffic[id].waiting_since(now) if id in self._traffic else None
        if since is not None:
            return Want(id, "max_wait" if now - since >= pool.max_wait_seconds(job) else "requests", now - since)
        if job.spec.min_replicas == 0 and not job.attempts and not job.is_waking:
            return Want(id, "first_start", now + self._utc_offset - job.submitted_at_utc)
        if job.spec.min_replicas == 0 and id in self._started_at:
            return Want(id, "first_start", now - self._started_at[id])
        return None

    def _rooms(self, state: ClusterState, wants: list[Want], now: Instant) -> list[Found]:
        if not wants:
            return []
        since = None if wants[0].cause == "first_start" else now - max(want.waited_seconds for want in wants)
        services = (job for job in state.job_table.active.values() if job.size and pool.surplus(job))
        offers = {copy.id: offer for job in services for copy, offer in self._offers(job, since, now)}
        offers |= {copy.id: Offer(Tier.BUSY, 0.0) for copy in self._still_busy(state, now)}
        return self._find_rooms(state, wants, offers, now + self._utc_offset)

    def _still_busy(self, state: ClusterState, now: Instant) -> Iterator[Assignment]:
        """Yield the instances that have yielded, but are still finishing requests."""
        for id, traffic in self._traffic.items():
            if busy := {index for load in traffic.loads(now) for index in load.busy}:
                replicas = (each for each in state.jobs[id].replicas if each.index in busy)
                yield from (copy for each in replicas for copy in each.others if copy.has_yielded)

    def _offers(self, job: Job, wanted_since: float | None, now: Instant) -> Iterator[tuple[Assignment, Offer]]:
        """Offer each replica of a service. `wanted_since` is None if no request is waiting for the room."""
        traffic = self._traffic.get(job.id) or _Traffic()
        copies = [each.assignment for each in job.wanted if each.assignment is not None and pool.is_settled(each)]
        copies.sort(key=lambda copy: copy.id not in self._ready_since)
        loads = traffic.loads(now)
        in_flight = sum(load.in_flight for load in loads)
        cost = pool.yield_cost(job, traffic.used_at + self._utc_offset, now + self._utc_offset)
        for copy in copies[:1]:
            tier = self._tier_of_last(job, copy, traffic, wanted_since, now)
            is_failing = job.failed_start is not None and copy.id not in self._ready_since
            yield copy, Offer(tier, 0.0 if is_failing else cost * (1 + in_flight / len(copies)))
        is_unknown = any(load.held or (load.in_flight and not load.busy) for load in loads)
        for copy in copies[1:]:
            is_busy = copy.id in self._ready_since and (is_unknown or any(copy.replica.index in e.busy for e in loads))
            if wanted_since is not None or now - traffic.used_at >= FIRST_START_GAP_SECONDS:
                part = NEEDED_EXTRA_PART * (1 + in_flight / len(copies)) if in_flight else IDLE_EXTRA_PART
                yield copy, Offer(Tier.BUSY if is_busy else Tier.IDLE, cost * part)

    def _tier_of_last(self, job: Job, copy: Assignment, traffic: _Traffic, since: float | None, now: Instant) -> Tier:
        ready_since, loads = self._ready_since.get(copy.id), traffic.loads(now)
        if ready_since is None:
            return self._tier_of_starting(job, copy, traffic, now)
        if since is None:
            is_busy = now - max(traffic.used_at, ready_since) < FIRST_START_GAP_SECONDS
        else:
            gap = CONTESTED_GAP_SECONDS if traffic.arrived_at > since else GAP_SECONDS
            # Where other replicas serve, only the requests at this one count.
            at_others = (each.busy and not each.held and copy.replica.index not in each.busy for each in loads)
            is_busy = any((each.idle_seconds or 0.0) < gap for each in loads) and not all(at_others)
            # A client that was refused during the start has not yet had the time to try again.
            was_refused = (
                traffic.used_at <= traffic.refused_at + GAP_SECONDS
                and traffic.refused_at > ready_since - pool.stuck_seconds(job)
            )
            is_busy |= was_refused and now - ready_since < pool.REFUSED_SECONDS
        if not is_busy and (since is None or not any(each.held for each in loads)):
            return Tier.IDLE
        return Tier.BUSY if now - ready_since >= pool.start_seconds(job) else Tier.PROTECTED

    def _tier_of_starting(self, job: Job, copy: Assignment, traffic: _Traffic, now: Instant) -> Tier:
        failed, measured = job.failed_start, pool.measured_start(job)
        # Each restart of a group is a new attempt. One for which it has evicted begins after the backoff.
        is_restart = job.spec.has_groups and copy.carried_restarts and copy.placed_at_utc < pool.backoff_ends_utc(job)
        if failed is not None and (failed.attempts == job.attempts or is_restart):
            return Tier.IDLE
        age_seconds = now + self._utc_offset - copy.placed_at_utc
        is_wanted = any(load.in_flight for load in traffic.loads(now))
        if not is_wanted and now - traffic.refused_at > age_seconds + pool.REFUSED_SECONDS:
            return Tier.BUSY if measured is None else Tier.IDLE
        return Tier.PROTECTED if age_seconds < pool.stuck_seconds(job) else Tier.BUSY


def _lacks_room(job: Job) -> bool:
    is_unplaced = all(replica.assignment is None for replica in job.replicas)
    return is_unplaced and not job.starts_together and bool(job.waiting_replicas())


def _is_backing_off(job: Job | None) -> bool:
    return job is not None and job.failed_start is not None and _lacks_room(job)


def _command(job: Job, found: Found) -> MakeRoom:
    claim, *more = (Claim(node=room.node, devices=room.devices) for room in found.rooms)
    return MakeRoom(
        job=job.id,
        claim=claim,
        more=tuple(more),
        victims=found.victims,
        cause="requests" if found.want.cause == "max_wait" and not found.is_busy else found.want.cause,
        waited_seconds=found.want.waited_seconds,
        known=job.claims,
    )
