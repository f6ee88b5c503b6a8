"""Summarize the gateways' and the nodes' reports as a view for the planner. Pure; runs on the leader.

The view says which services have requests waiting, and for each instance whether it is unused, idle or busy, and what
its stop would cost. core/placement/room/releases.py decides what follows from that. Everything here is in the next
reports too, so a new leader decides as the previous one would have, once the gateways have had time to report.

Invariants:

- A service whose clients have left has no demand, except for its first start, or a start for a user or a `--uses` job.
- A replica that is starting for waiting requests is protected, so every swap serves somebody.
- A service whose starts fail has a demand again only after a backoff.

A gateway *holds* a request while its service has no ready replica, and *refuses* it at the hold timeout. A `Demand`
says that a service without a replica needs one now. A `YieldOffer` has the terms on which an instance gives up its
GPUs: it is *busy* with a request, *idle* between two requests, or *unused* after UNUSED_SECONDS without any. For
example, a request for model a is held, while model b has had none for a minute. The view has a demand for a, and offers
b's replica as unused. planning.py owns the `Traffic`.
"""

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from gpulayer.core.leader.gateway.reports import SETTLE_SECONDS, SILENT_GRACE_SECONDS, LoadObserved, is_serving
from gpulayer.core.placement.cluster.view import View
from gpulayer.core.placement.room.needs import waiting_since_utc
from gpulayer.model.ids import AttemptId, JobId, NodeId
from gpulayer.model.jobs.replicas.replica import Assignment, ReplicaStatus
from gpulayer.model.scheduling import pool
from gpulayer.model.scheduling.queue_view import Demand, Usage, YieldOffer
from gpulayer.model.serving.gateway import ServiceLoad
from gpulayer.model.shared_map import differences
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.replicas import Replica
from gpulayer.model.units import Instant

# A shorter gap is a client between two requests.
GAP_SECONDS = 0.1
# So is this one, at a service that has had new requests while another one was waiting.
CONTESTED_GAP_SECONDS = 1.0
# A need for which no request waits takes only replicas that have been unused for this long.
UNUSED_SECONDS = 5.0
# A command that starts later than this after its placement is reported to the planner, for its time limit.
LATE_SECONDS = 5.0
# The part of a service's cost at which a replica other than its last one yields.
IDLE_EXTRA_PART, NEEDED_EXTRA_PART = 0.1, 0.5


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


class _Moment(NamedTuple):
    now: Instant
    now_utc: float
    contested_since: float
    """Since when the requests of some service have been waiting for a replica."""

    def utc(self, at: float) -> float:
        return self.now_utc + at - self.now


class Traffic:
    def __init__(self) -> None:
        self.failing: set[AttemptId] = set()
        self.known_at = math.inf
        """Until the gateways have reported to this leader, every replica would look unused."""
        self._traffic: dict[JobId, _Traffic] = {}
        self._ready_since: dict[AttemptId, float] = {}
        self._late_starts: dict[AttemptId, float] = {}
        self._reported: dict[NodeId, frozenset[AttemptId]] = {}
        self._roomless: set[JobId] = set()
        """The exposed services that wait for their only replica."""
        self._started_at: dict[JobId, float] = {}
        """When a user has scaled a service up from zero, until it is placed. After an election, a request wakes it."""

    # --- inputs ---------------------------------------------------------------------------------------------------

    def follow(self, before: ClusterState, state: ClusterState, now: Instant) -> None:
        """Process a newer state."""
        if self.known_at == math.inf:
            could_stop_one = any(pool.surplus(job, during_updates=True) for job in state.job_table.active.values())
            self.known_at = now + SETTLE_SECONDS if could_stop_one else now
        for old, new in differences(before.job_table.active, state.job_table.active):
            if new is not None and new.spec.is_listed and pool.lacks_room(new):
                self._roomless.add(new.id)
                if old is not None and not old.size and not new.scaling.is_waking:
                    self._started_at[new.id] = now
            elif old is not None:
                self._roomless.discard(old.id)
                self._started_at.pop(old.id, None)
                if new is None:
                    self._traffic.pop(old.id, None)

    def observe_loads(self, state: ClusterState, event: LoadObserved, now: Instant) -> list[ServiceLoad]:
        """Take a gateway's report, and return the loads of the services that are or have just been in use."""
        in_use = []
        for load in map(self._with_backlog, event.loads):
            traffic = self._traffic.get(load.job)
            if traffic is None and (load.idle_seconds is None or load.job not in state.job_table.active):
                continue
            traffic = traffic or self._traffic.setdefault(load.job, _Traffic())
            idle_seconds = math.inf if load.idle_seconds is None else load.idle_seconds
            traffic.used_at = max(traffic.used_at, now - idle_seconds)
            if traffic.reports or load.in_flight or load.arrived:
                self._add_report(traffic, (event.node, event.worker), load, now)
                in_use.append(load)
        return in_use

    def _with_backlog(self, load: ServiceLoad) -> ServiceLoad:
        """Treat any tasks as one request that has only just arrived, and so never outwaits a busy service."""
        if not load.backlog:
            return load
        held = load.held + 1 if load.job in self._roomless else load.held
        return replace(load, in_flight=load.in_flight + 1, held=held, idle_seconds=0.0, busy=())

    def observe_node(
        self,
        state: ClusterState,
        node: NodeId,
        statuses: Mapping[AttemptId, ReplicaStatus],
        now: Instant,
        now_utc: float,
    ) -> bool:
        """Take the statuses of a node's instances, none if it is not alive. Return whether the view has changed."""
        before = self._sizes()
        is_first = node not in self._reported
        for attempt in self._reported.get(node, frozenset()) - statuses.keys():
            self._ready_since.pop(attempt, None)
            self._late_starts.pop(attempt, None)
            self.failing.discard(attempt)
        self._reported[node] = frozenset(statuses)
        for attempt, status in statuses.items():
            if not is_serving(status):
                self._ready_since.pop(attempt, None)
            elif attempt not in self._ready_since:
                # The node's clock is used only for what happened before this term.
                since_utc = status.ready_since_utc if is_first else None
                self._ready_since[attempt] = now if since_utc is None else min(now, now + since_utc - now_utc)
            if status.state == "backing_off" or status.start_failed:
                self.failing.add(attempt)
            else:
                self.failing.discard(attempt)
            if status.started_at_utc is not None and attempt not in self._late_starts:
                self._note_start(state, attempt, min(status.started_at_utc, now_utc))
        return self._sizes() != before

    def _sizes(self) -> tuple[int, int, int]:
        return len(self._ready_since), len(self.failing), len(self._late_starts)

    def _note_start(self, state: ClusterState, attempt: AttemptId, at_utc: float) -> None:
        job = state.jobs.get(attempt.replica.job)
        if job is None or job.spec.timeout_seconds is None:
            return
        replica = job.find_replica(attempt.replica.index)
        instance = None if replica is None else replica.instance(attempt.attempt)
        if instance is not None and at_utc > instance.placed_at_utc + LATE_SECONDS:
            self._late_starts[attempt] = at_utc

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

    # --- the view -------------------------------------------------------------------------------------------------

    def view(self, state: ClusterState, now: Instant, now_utc: float) -> View:
        if now < self.known_at:
            return View(now_utc, late_starts=self._late_starts)
        jobs = (state.jobs[id] for id in self._roomless if id in state.jobs)
        demands = [demand for job in jobs if (demand := self._demand(job, now, now_utc)) is not None]
        held_since_utc = min((each.since_utc for each in demands if each.cause == "requests"), default=now_utc)
        moment = _Moment(now, now_utc, contested_since=now + held_since_utc - now_utc)
        return View(now_utc, offers_of=partial(self._offers, moment), demands=demands, late_starts=self._late_starts)

    def held_seconds(self, job: JobId, now: Instant) -> float:
        """Return how long the service's oldest held request had waited when it was last reported."""
        reports = self._traffic.get(job, _Traffic()).reports.values()
        return max((load.held_seconds for at, load in reports if now - at < SETTLE_SECONDS), default=0.0)

    def unused_seconds(self, job: JobId, now: Instant) -> float:
        """Return for how long the service is known to have had no request."""
        used_at = self._traffic.get(job, _Traffic()).used_at
        return now - SETTLE_SECONDS - max(used_at, self.known_at)

    def next_change(self, now: Instant) -> float:
        """Return when the view may next change, although no report says so."""
        used = (traffic.used_at + UNUSED_SECONDS for traffic in self._traffic.values() if not traffic.reports)
        ready_at = max(self._ready_since.values(), default=-math.inf)
        refused = (traffic.refused_at + pool.REFUSED_SECONDS for traffic in self._traffic.values())
        times = (*used, *refused, ready_at + UNUSED_SECONDS, ready_at + pool.REFUSED_SECONDS)
        return min((at for at in times if at > now), default=math.inf)

    def _demand(self, job: Job, now: Instant, now_utc: float) -> Demand | None:
        if now_utc < pool.backoff_ends_utc(job):
            return None
        since = self._traffic[job.id].waiting_since(now) if job.id in self._traffic else None
        if since is not None:
            return Demand(job=job.id, cause="requests", since_utc=now_utc + since - now)
        if (
            job.stand_in is not None
            and job.serving.stand_in_job
            and self.unused_seconds(job.id, now) < pool.REFUSED_SECONDS
        ):
            return Demand(job=job.id, cause="requests", since_utc=job.stand_in.since_utc)
        if job.pin is not None and job.spec.min_replicas == 0:
            return Demand(job=job.id, cause="first_start", since_utc=waiting_since_utc(job))
        if job.spec.min_replicas == 0 and not job.attempts and not job.scaling.is_waking:
            return Demand(job=job.id, cause="first_start", since_utc=job.submitted_at_utc)
        if job.spec.min_replicas == 0 and job.id in self._started_at:
            return Demand(job=job.id, cause="first_start", since_utc=now_utc + self._started_at[job.id] - now)
        return None

    def _offers(self, moment: _Moment, job: Job) -> Iterator[YieldOffer]:
        traffic = self._traffic.get(job.id) or _Traffic()
        loads = traffic.loads(moment.now)
        busy = {index for load in loads for index in load.busy}
        yield from _offers_of_withdrawn(job, busy)
        placed = self._placed_ready_first(job)
        if not placed:
            return
        last, *extras = placed

        in_flight = sum(load.in_flight for load in loads)
        loss = pool.yield_cost(job, moment.utc(traffic.used_at), moment.now_utc)
        crowding = 1 + in_flight / len(placed)
        yield self._offer_of_last(moment, job, last, traffic, loss * crowding)

        extra_part = NEEDED_EXTRA_PART * crowding if in_flight else IDLE_EXTRA_PART
        is_unused = not in_flight and moment.now - traffic.used_at >= UNUSED_SECONDS
        quiet_usage: Usage = "unused" if is_unused else "idle"
        any_may_be_busy = any(map(_hides_busy_replicas, loads))
        for replica in extras:
            assert replica.assignment is not None
            is_ready = replica.assignment.id in self._ready_since
            is_busy = is_ready and (any_may_be_busy or replica.index in busy)
            yield YieldOffer(
                attempt=replica.assignment.id,
                usage="busy" if is_busy else quiet_usage,
                loss_seconds=loss * extra_part,
                is_ready=is_ready,
            )

    def _placed_ready_first(self, job: Job) -> list[Replica]:
        """Return the replicas that are meant to run on a node. The first is offered as the service's last one."""
        ready = []
        not_ready = []
        for replica in job.wanted:
            instance = replica.assignment
            if instance is None or instance.withdrawn:
                continue
            if instance.id in self._ready_since:
                ready.append(replica)
            else:
                not_ready.append(replica)
        return ready + not_ready

    def _offer_of_last(self, moment: _Moment, job: Job, replica: Replica, traffic: _Traffic, loss: float) -> YieldOffer:
        """Return the offer for the replica without which the service would not answer."""
        instance = replica.assignment
        assert instance is not None
        ready_since = self._ready_since.get(instance.id)
        if ready_since is None:
            return _offer_of_starting(moment, job, instance, traffic, loss)
        usage = _usage_of_ready(moment, job, instance, traffic, ready_since)
        # An update is not given up while it may still succeed, unless another service has waited for it.
        is_being_replaced = any(not each.withdrawn and each.id not in self.failing for each in replica.others)
        return YieldOffer(
            attempt=instance.id,
            usage="busy" if is_being_replaced else usage,
            protected_until_utc=moment.utc(ready_since) + pool.start_seconds(job),
            loss_seconds=loss,
            is_ready=True,
        )


def _usage_of_ready(moment: _Moment, job: Job, instance: Assignment, traffic: _Traffic, ready_since: float) -> Usage:
    now = moment.now
    loads = traffic.loads(moment.now)
    gap = CONTESTED_GAP_SECONDS if traffic.arrived_at > moment.contested_since else GAP_SECONDS
    # Where other replicas serve, only the requests at this one count.
    at_others = (each.busy and not each.held and instance.replica.index not in each.busy for each in loads)
    has_requests = any((each.idle_seconds or 0.0) < gap for each in loads) and not all(at_others)
    # A client that was refused during the start has not yet had the time to try again.
    was_refused = (
        traffic.used_at <= traffic.refused_at + GAP_SECONDS
        and traffic.refused_at > ready_since - pool.stuck_seconds(job)
        and now - ready_since < pool.REFUSED_SECONDS
    )
    if has_requests or was_refused or any(each.held for each in loads):
        return "busy"
    return "unused" if now - max(traffic.used_at, ready_since) >= UNUSED_SECONDS else "idle"


def _offer_of_starting(moment: _Moment, job: Job, instance: Assignment, traffic: _Traffic, loss: float) -> YieldOffer:
    failed = job.scaling.failed_start
    id = instance.id
    # Each restart of a group is a new attempt. One for which it has evicted begins after the backoff.
    is_in_backoff = instance.placed_at_utc < pool.backoff_ends_utc(job)
    is_restart = job.spec.has_groups and instance.carried_restarts and is_in_backoff
    loss = loss if failed is None else 0.0
    if failed is not None and (failed.attempts == job.attempts or is_restart):
        return YieldOffer(attempt=id, usage="unused")
    age_seconds = moment.now_utc - instance.placed_at_utc
    is_awaited = any(load.in_flight for load in traffic.loads(moment.now))
    if is_awaited or moment.now - traffic.refused_at <= age_seconds + pool.REFUSED_SECONDS:
        return YieldOffer(
            attempt=id, protected_until_utc=instance.placed_at_utc + pool.stuck_seconds(job), loss_seconds=loss
        )
    # A first start shows whether the service works, so it is not given up at once.
    return YieldOffer(attempt=id, usage="busy" if pool.measured_start(job) is None else "idle", loss_seconds=loss)


def _offers_of_withdrawn(job: Job, busy: set[int]) -> Iterator[YieldOffer]:
    heads = job.replicas[:: job.spec.ranks]
    for replica in heads:
        for instance in replica.instances:
            if instance.withdrawn:
                is_busy = replica.index in busy or not instance.has_yielded
                yield YieldOffer(attempt=instance.id, usage="busy" if is_busy else "unused")


def _hides_busy_replicas(load: ServiceLoad) -> bool:
    """A gateway that is holding requests, or does not balance by replica, does not say which ones are busy."""
    return bool(load.held or (load.in_flight and not load.busy))
