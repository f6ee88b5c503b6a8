"""Decide the replica counts of autoscaled services. Pure; runs on the leader, and each term has a new one.

Once a second, load_estimate.py turns the gateways' reports into a needed count. The count rises to the need at once,
and falls to the highest need during the scale-down delay. With `keep_warm`, ready replicas stay and are only declared
spare. A request for an idle service is acted on as soon as it is reported, and the planner finds room for it.

A new leader has no history, so it assumes that every replica was needed until its election. If it then finds a surplus,
it commits since when (`Surplus`), and its successors continue that delay instead of starting their own.

Invariants:

- Nothing is proposed while the count, the measurements, the session and the leader stay the same.
- No count falls before the gateways have had SETTLE_SECONDS to report to this leader.
- No count falls for lack of load while a user holds a replica for debugging (`job hold`).
- A backlog that cannot be read changes no count.
- No count rises while one of the service's replicas is unplaced, or while its replicas fail and none is ready.
The one exception is a count outside the service's range, which is corrected at the next tick.

The caller must pass every state and every node's record. A proposal that has no effect is decided again.

For example, llm is *idle*, at zero replicas. A gateway holds a request for it, which *wakes* it to one. Load raises it
to three, and it shrinks when the delay has passed. A *spare* replica is unneeded but still running, and other jobs may
take its GPUs. A *session* is a series of requests without a pause of over two minutes. A *pinned* service keeps one
replica, because a job with `--uses` needs it.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, assert_never

from msgspec.structs import replace

from gpulayer.core.base import Tick
from gpulayer.core.cluster.commands import Autoscale
from gpulayer.core.leader.core import Propose, StateAdvanced
from gpulayer.core.leader.gateway.reports import SETTLE_SECONDS, SILENT_GRACE_SECONDS, LoadObserved, is_serving
from gpulayer.core.leader.gateway.wakes import Waking
from gpulayer.core.leader.nodes.node_reports import NodeReported
from gpulayer.core.leader.services.load_estimate import LoadEstimate, Sample
from gpulayer.core.views.replica_status import why_restarted
from gpulayer.model.ids import AttemptId, JobId, NodeId
from gpulayer.model.jobs.replicas.replica import Assignment, ReplicaStatus
from gpulayer.model.nodes.record import NodeFacts
from gpulayer.model.reasons.health import NEVER_READY
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.scheduling.autoscaling import (
    START_SECONDS,
    Autoscaling,
    Cause,
    CurrentLoad,
    Decision,
    Measurements,
    StartFailure,
    Surplus,
    Use,
    Wake,
    keep_seconds,
    target_concurrency,
    within_range,
)
from gpulayer.model.scheduling.pool import REFUSED_SECONDS, backoff_ends_utc, sessions_at, stuck_seconds, with_request
from gpulayer.model.serving.gateway import ServiceLoad
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.units import MILLI, NEVER, Instant, format_duration

TICK_SECONDS = 1.0
# A commit takes milliseconds, so a proposal that has had no effect after a second has failed.
RETRY_SECONDS = 1.0
# During one endless session, its last request is recorded this often, so that the model stays in use.
USE_RECORD_SECONDS = 3600.0
# After this, a silent node is assumed to have no gateway.
SILENT_SECONDS_MAX = 600.0
# The last replica is not stopped while it is starting, unless its start takes longer than this.
STARTING_SECONDS_MAX = 3600.0
# A start time is committed by itself only if it differs from the stored one by this factor.
START_CHANGE = 1.25
# A service that was woken, and has no room yet, returns to zero this long after its last client has left.
ABANDONED_SECONDS = 5.0
# With a reservation it waits this much longer, if the room would otherwise be lost to other work.
RESERVED_SECONDS = 1800.0


type AutoscalerEvent = StateAdvanced | NodeReported | LoadObserved | Tick


@dataclass(slots=True)
class _Replicas:
    """A service's wanted replicas by condition."""

    ready: int = 0
    unplaced: int = 0
    starting: int = 0
    failing: int = 0
    ended: int = 0
    not_ready: list[int] = field(default_factory=list)
    failure: Reason | None = None


class _Needs:
    """When each replica count was last needed."""

    def __init__(self) -> None:
        self._at: dict[int, float] = {}

    def add(self, at: float, need: int) -> None:
        self._at[need] = max(at, self._at.get(need, at))

    def highest(self, since: float) -> int:
        return max((need for need, at in self._at.items() if at >= since), default=0)


@dataclass(slots=True, kw_only=True)
class _Service:
    job: Job
    estimate: LoadEstimate
    start_seconds: float | None
    sampled_at: Instant
    may_commit_surplus: bool
    """True for a service from an earlier term, until this leader has had its first reports."""
    backlog_at: Instant
    backlog: tuple[int | None, str] = None, ""
    """As reported then: the tasks, or why they are unknown."""
    sample: Sample = field(default_factory=Sample)
    reports: dict[tuple[NodeId, int], tuple[Instant, ServiceLoad]] = field(default_factory=dict)
    """The latest report of each worker that has requests in flight."""
    needs: _Needs = field(default_factory=_Needs)
    placed_at: dict[AttemptId, Instant] = field(default_factory=dict)
    """The instances that were placed in this term and have not been ready yet."""
    load: CurrentLoad = field(default_factory=CurrentLoad)
    retry_at: float = -math.inf
    use: Use = field(default_factory=Use)
    spare: int = 0
    failed_start: StartFailure | None = None
    wanted_until: float = -math.inf
    """Until then, a client is assumed to be waiting for a replica."""
    was_refused: bool = False
    """A request has ended without a replica: at its hold timeout, or because another target of its route took it."""
    waking: Waking | None = None
    last_wake: Wake | None = None
    was_wake_prepared: bool | None = None
    unpinned_at: float = -math.inf

    def serves_only_jobs(self, now: Instant) -> bool:
        """Return whether it has had requests only while jobs were using it. Their last ones are reported late."""
        return not self.use.sessions and (self.job.pin is not None or now < self.unpinned_at + SETTLE_SECONDS)

    def backlog_now(self, now: Instant) -> tuple[int | None, str]:
        if self.job.spec.backlog is None:
            return None, ""
        return self.backlog if now - self.backlog_at < SETTLE_SECONDS else (None, "no gateway has reported it")

    @property
    def record(self) -> Autoscaling:
        return self.job.autoscaling or Autoscaling()

    def command(self, **changes: Any) -> Autoscale:
        """Return the command that stores what has been learned about the service."""
        return Autoscale(
            job=self.job.id,
            measured=self.measured,
            use=self.use,
            spare=self.spare,
            failed_start=self.failed_start,
            **changes,
        )

    @property
    def measured(self) -> Measurements:
        throughput = self.estimate.throughput
        return Measurements(start_seconds=self.start_seconds, throughput=throughput, last_wake=self.last_wake)


class Autoscaler:
    """The autoscaler's state machine."""

    def __init__(self, now: Instant, now_utc: float) -> None:
        self.deadline: Instant = NEVER
        self._began = now
        self._utc_offset = now_utc - now
        self._state: ClusterState | None = None
        self._services: dict[JobId, _Service] = {}
        self._statuses: dict[NodeId, Mapping[AttemptId, ReplicaStatus]] = {}
        self._reported_at: dict[NodeId, Instant] = {}
        self._prepared: dict[NodeId, NodeFacts] = {}
        """The live nodes that have prepared a wake. This is only shown, and decides nothing."""

    def load_of(self, job: JobId) -> CurrentLoad | None:
        """Return a service's load at the last tick, or None if it is not being autoscaled."""
        if (service := self._services.get(job)) is None:
            return None
        names = sorted(facts.name for facts in self._prepared.values() if job in facts.prepared_jobs)
        return replace(service.load, prepared_on=tuple(names), was_wake_prepared=service.was_wake_prepared)

    def step(self, event: AutoscalerEvent, now: Instant) -> list[Propose]:
        commands: list[Autoscale | None] = []
        match event:
            case StateAdvanced(state=state):
                self._follow(state, now)
                commands = [self._wake(service, now) for service in self._services.values()]
            case NodeReported():
                self._statuses[event.node] = event.statuses if event.is_alive else {}
                self._prepared.pop(event.node, None)
                if event.is_alive and event.facts is not None and event.facts.prepared_jobs:
                    self._prepared[event.node] = event.facts
                self._measure_starts(event, now)
            case LoadObserved():
                self._reported_at[event.node] = now
                for load in event.loads:
                    if (service := self._services.get(load.job)) is not None:
                        _add_report(service, (event.node, event.worker), load, now)
                        if (load.in_flight or load.arrived) and not service.serves_only_jobs(now):
                            service.use = with_request(service.use, now + self._utc_offset)
                        commands.append(self._wake(service, now))
            case Tick():
                if now >= self.deadline:
                    self.deadline = NEVER
                    grace = SILENT_GRACE_SECONDS if self._is_any_gateway_silent(now) else 0.0
                    commands = [self._decide(service, grace, now) for service in self._services.values()]
            case _:
                assert_never(event)
        if self._services and self.deadline == NEVER:
            self.deadline = Instant(now + TICK_SECONDS)
        return [Propose(command=command) for command in commands if command is not None]

    # --- inputs ---------------------------------------------------------------------------------------------------

    def _follow(self, state: ClusterState, now: Instant) -> None:
        before = self._state
        self._state = state
        if before is not None and before.nodes is not state.nodes:
            for node in before.nodes.keys() - state.nodes.keys():
                self._statuses.pop(node, None)
                self._reported_at.pop(node, None)
                self._prepared.pop(node, None)
        if before is not None and before.jobs is state.jobs:
            return
        known = self._services
        self._services = {}
        for id, job in state.job_table.active.items():
            if job.stopping is not None or job.is_parked or not job.spec.is_autoscaled:
                continue
            service = self._services[id] = known.get(id) or self._adopt(job, now, is_inherited=before is None)
            if before is not None and (old := before.jobs.get(id)) is not job:
                _follow_job(service, old, job, now)

    def _adopt(self, job: Job, now: Instant, *, is_inherited: bool) -> _Service:
        record = job.autoscaling or Autoscaling()
        service = _Service(
            job=job,
            estimate=LoadEstimate(record.measured.throughput),
            start_seconds=record.measured.start_seconds,
            last_wake=record.measured.last_wake,
            sampled_at=now,
            may_commit_surplus=is_inherited,
            backlog_at=self._began,
            use=record.use,
            failed_start=job.scaling.failed_start,
            wanted_until=now + ABANDONED_SECONDS,
        )
        if record.surplus is None or job.scaling.spare:
            service.needs.add(now, job.size - job.scaling.spare)
        else:
            service.needs.add(min(now, record.surplus.since_utc - self._utc_offset), job.size)
            service.needs.add(now, record.surplus.needed)
        return service

    def _note_failure(self, service: _Service, replicas: _Replicas, now: Instant) -> None:
        """Remember a failed start until a replica is ready, also after the service has returned to zero."""
        job = service.job
        known = service.failed_start
        if replicas.ready or (known is not None and known.revision != job.revision):
            service.failed_start = known = None
        if known is not None and job.spec.has_groups and now + self._utc_offset < backoff_ends_utc(job):
            # Each restart of a group is a new attempt, and would double the backoff within seconds.
            service.failed_start = known = replace(known, attempts=job.attempts) if replicas.failure else known
        if replicas.failure and not replicas.ready and (not known or known.attempts != job.attempts):
            service.failed_start = StartFailure(
                reason=replace(replicas.failure, hint=""),
                revision=job.revision,
                attempts=job.attempts,
                at_utc=now + self._utc_offset,
                count=1 if known is None else known.count + 1,
            )

    def _measure_starts(self, report: NodeReported, now: Instant) -> None:
        for attempt in report.ready:
            service = self._services.get(attempt.replica.job)
            placed_at = None if service is None else service.placed_at.pop(attempt, None)
            if service is None or placed_at is None:
                continue
            status = report.statuses[attempt]
            waking = service.waking
            service.waking = None
            if not status.restarts:
                # The next start may not be prepared, and must not count as stuck then.
                seconds = now - placed_at + (status.prepared_seconds or 0.0)
                service.start_seconds = (seconds + (service.start_seconds or seconds)) / 2
                if waking is not None:
                    service.last_wake = waking.finished(placed_at, status, now, now + self._utc_offset)
                    service.was_wake_prepared = status.prepared_seconds is not None

    def _is_any_gateway_silent(self, now: Instant) -> bool:
        assert self._state is not None
        return any(
            SETTLE_SECONDS <= now - self._reported_at.get(id, self._began) < SILENT_SECONDS_MAX
            for id, node in self._state.nodes.items()
            if node.lost_at_utc is None
        )

    def _replicas_of(self, service: _Service, now: Instant) -> _Replicas:
        found = _Replicas()
        for replica in service.job.wanted:
            instance = replica.assignment
            status = None if instance is None else self._statuses.get(instance.node, {}).get(instance.id)
            if replica.outcome is not None:
                found.ended += 1
            elif instance is None and replica.retry_at_utc and service.job.spec.has_groups:
                found.failing += 1
                found.failure = found.failure or replica.last_failure
            elif instance is None:
                found.unplaced += 1
            elif instance.held:
                found.not_ready.append(replica.index)
                service.placed_at.pop(instance.id, None)  # the hold is not part of its start time
            elif status is not None and is_serving(status):
                found.ready += 1
            else:
                found.not_ready.append(replica.index)
                self._count_unready(found, service, instance, status, now)
        return found

    def _count_unready(
        self, found: _Replicas, service: _Service, instance: Assignment, status: ReplicaStatus | None, now: Instant
    ) -> None:
        """Count a placed instance as failing or as starting. One that has taken too long is neither."""
        if status is not None and (status.state == "backing_off" or status.start_failed):
            found.failing += 1
            found.failure = found.failure or why_restarted(status)
        elif status is None or status.state in ("waiting", "assigned"):
            if now - service.placed_at.get(instance.id, -math.inf) < STARTING_SECONDS_MAX:
                found.starting += 1
        elif status.state == "starting" and not status.streaks.short_runs:
            now_utc = now + self._utc_offset
            seconds = now_utc - (status.started_at_utc or now_utc)
            if seconds < STARTING_SECONDS_MAX:
                found.starting += 1
            if seconds >= (limit := stuck_seconds(service.job) - 2 * TICK_SECONDS):  # before it must yield
                text = f"not ready after {format_duration(round(limit))}"
                found.failure = found.failure or NEVER_READY.reason(text)

    # --- decisions ------------------------------------------------------------------------------------------------

    def _wake(self, service: _Service, now: Instant) -> Autoscale | None:
        """Start the first replica of an idle service that has a request."""
        if service.job.size or now < service.retry_at:
            return None
        loads = [load for at, load in service.reports.values() if now - at < SETTLE_SECONDS]
        in_flight = sum(load.in_flight for load in loads)
        decision = service.record.decision
        if decision is not None and decision.cause == "yielded":  # its last replica may still be finishing requests
            is_wanted = service.was_refused or any(load.held for load in loads)
        else:  # with a hold timeout of 0, a request is refused at once
            is_wanted = bool(in_flight or service.sample.arrived)
        tasks, _ = service.backlog_now(now)
        is_wanted |= bool(tasks)
        if not is_wanted and service.job.pin is None:
            return None
        service.wanted_until = max(service.wanted_until, now + ABANDONED_SECONDS)
        service.load = replace(service.load, in_flight=in_flight, backlog=tasks)
        held_since = (at - load.held_seconds for at, load in service.reports.values() if now - at < SETTLE_SECONDS)
        service.waking = Waking(requested_at=min(held_since, default=now))
        detail = "" if is_wanted else "a job uses it"
        return _scale(service, within_range(service.job.spec, 1), "request", now, detail=detail)

    def _decide(self, service: _Service, grace_seconds: float, now: Instant) -> Autoscale | None:
        """Return the command for one service at a tick, if any. The first rule that applies wins."""
        job = service.job
        replicas = self._replicas_of(service, now)
        _update_load(service, replicas, now)
        self._note_failure(service, replicas, now)
        if now < service.retry_at:
            return None
        allowed_size = within_range(job.spec, job.size)
        if job.size != allowed_size:
            return _scale(service, allowed_size, "range", now, replicas.not_ready)
        if not job.size:
            return self._wake(service, now) or _record_if_changed(service, None, now)
        is_woken_without_room = job.scaling.is_waking and not job.claims
        if is_woken_without_room:
            if self._is_abandoned(service, now):
                return _scale(service, 0, "unneeded", now)
            service.needs.add(now, 1)
        need = _replicas_needed(service, replicas)
        service.needs.add(now, min(need, job.size))
        # A service keeps its count while it has a canary.
        if need > job.size and service.load.limit in ("", "max_replicas") and not job.revisions.canary:
            return _scale(service, need, "load", now)
        return self._shrink_or_keep(service, replicas, need, grace_seconds, now)

    def _is_abandoned(self, service: _Service, now: Instant) -> bool:
        """Return whether a woken service without room would start for nobody."""
        assert self._state is not None
        job = service.job
        if job.pin is not None or service.load.backlog or service.load.backlog_problem:
            return False
        if (
            now < service.wanted_until
            or job.serving.stand_in_job is not None
            or job.revisions.postponed_revision is not None
        ):
            return False
        if job.reservation is None or now >= service.wanted_until + RESERVED_SECONDS:
            return True
        # A client that returns finds the room free, unless other work has taken it.
        collects_gpus = job.spec.requirements.gpus_milli * job.spec.ranks > MILLI
        has_rival = any(other.queueing.unplaced and not other.scaling.is_waking for other in self._state.live_jobs())
        return not (collects_gpus or has_rival)

    def _shrink_or_keep(
        self, service: _Service, replicas: _Replicas, need: int, grace_seconds: float, now: Instant
    ) -> Autoscale | None:
        """Remove the replicas that were not needed during the scale-down delay, unless they are kept warm."""
        job = service.job
        is_settled = now - self._began >= SETTLE_SECONDS
        kept = min(job.size, _kept(service, grace_seconds, now)) if is_settled else job.size - job.scaling.spare
        if is_settled and job.has_served_jobs and job.spec.keep_warm and not service.use.sessions:
            kept = min(kept, need)  # its jobs have ended, and no session is going to continue
        size = _size_with_warm(job, replicas, kept)
        service.spare = size - kept
        if is_settled and size < job.size:
            return _scale(service, size, "unneeded", now, replicas.not_ready)
        return _record_if_changed(service, self._surplus(service, need, is_settled=is_settled), now)

    def _surplus(self, service: _Service, need: int, *, is_settled: bool) -> Surplus | None:
        """Return the surplus that the replicated state should hold. A leader starts at most one per service."""
        surplus = service.record.surplus
        recent = max(need, service.needs.highest(self._began + TICK_SECONDS / 2))
        if surplus is None and service.may_commit_surplus and is_settled:
            surplus = Surplus(since_utc=self._began + self._utc_offset, needed=recent)
        service.may_commit_surplus &= not is_settled
        if surplus is None or max(recent, surplus.needed) >= service.job.size:
            return None
        return replace(surplus, needed=max(recent, surplus.needed))


def _follow_job(service: _Service, old: Job | None, job: Job, now: Instant) -> None:
    service.job, service.retry_at = job, -math.inf
    if old is not None and old.pin is not None:
        service.unpinned_at = now
    if old is not None and job.size != old.size:
        service.was_refused, service.spare = False, job.scaling.spare
        service.waking = service.waking if job.size else None
    if service.waking is not None and service.waking.claimed_at is None and job.claims:
        service.waking.claimed_at = now
    if old is None or job.size > old.size:
        service.needs.add(now, job.size)
    earlier = {instance.id for replica in old.replicas for instance in replica.instances} if old is not None else set()
    service.placed_at = {
        instance.id: service.placed_at.get(instance.id, now)
        for replica in job.wanted
        for instance in replica.instances
        if instance.id in service.placed_at or instance.id not in earlier
    }


def _add_report(service: _Service, worker: tuple[NodeId, int], load: ServiceLoad, now: Instant) -> None:
    for key, (at, _) in list(service.reports.items()):
        if key[0] == worker[0] and now - at >= SETTLE_SECONDS:
            del service.reports[key]  # its daemon forwards reports, so that worker has ended
    if load.backlog is not None or load.backlog_problem:
        service.backlog = None if load.backlog_problem else load.backlog, load.backlog_problem
        service.backlog_at = now
    if load.in_flight or load.refused:
        service.was_refused |= load.refused > 0
        service.wanted_until = max(service.wanted_until, now + (REFUSED_SECONDS if load.refused else ABANDONED_SECONDS))
    has_no_replica = not service.job.size or service.job.scaling.is_waking
    if has_no_replica and load.arrived > load.completed + load.in_flight:
        # Nobody waits for such a request, so the service gets only free room (traffic.py finds no demand).
        service.was_refused = True
        service.wanted_until = max(service.wanted_until, now + REFUSED_SECONDS)
    if load.in_flight > 0:
        service.reports[worker] = now, load
    else:
        service.reports.pop(worker, None)
    # A report that covers a time without a leader counts with its average, not as a burst.
    share = min(1.0, SETTLE_SECONDS / load.seconds) if load.seconds > 0 else 1.0
    service.sample.arrived += round(share * load.arrived)
    service.sample.completed += round(share * load.completed)
    service.sample.request_seconds += share * max(0.0, load.request_seconds)
    if load.idle_seconds is not None:  # also covers requests whose reports were lost
        service.needs.add(now - max(0.0, load.idle_seconds), 1)


def _update_load(service: _Service, replicas: _Replicas, now: Instant) -> None:
    """Close the current sample, and compute the service's load and need."""
    spec = service.job.spec
    estimate = service.estimate
    target = target_concurrency(spec)
    start_seconds = service.start_seconds or START_SECONDS
    if now - service.sampled_at >= TICK_SECONDS / 2:
        sample = service.sample
        service.sample = Sample()
        sample.seconds = now - service.sampled_at
        service.sampled_at = now
        estimate.add(sample, ready=replicas.ready, target=target, start_seconds=start_seconds)
    service.reports = {key: each for key, each in service.reports.items() if now - each[0] < SILENT_GRACE_SECONDS}
    in_flight = sum(load.in_flight for _, load in service.reports.values())
    needed = estimate.needed(in_flight, ready=replicas.ready, target=target, start_seconds=start_seconds)
    tasks, backlog_problem = service.backlog_now(now)
    needed = max(needed, math.ceil((tasks or 0) / target))
    load = CurrentLoad(
        in_flight=in_flight,
        held=sum(load.held for _, load in service.reports.values()),
        arrival_rate=round(estimate.arrival_rate, 3),
        needed=needed,
        backlog=tasks,
        backlog_problem=backlog_problem,
    )
    if replicas.unplaced:
        load = replace(load, limit="no_capacity")
    elif replicas.failing and not replicas.ready:
        load = replace(load, limit="failing")
    elif needed > within_range(spec, needed):
        load = replace(load, limit="max_replicas")
    service.load = load


def _kept(service: _Service, grace_seconds: float, now: Instant) -> int:
    """Return the highest need during the scale-down delay, which may be longer for the last replica."""
    spec = service.job.spec
    measured = service.measured
    kept = service.needs.highest(now - keep_seconds(spec, measured) - grace_seconds)
    last = service.needs.highest(now - keep_seconds(spec, measured, is_last=True) - grace_seconds)
    return within_range(spec, max(kept, min(last, 1)))


def _replicas_needed(service: _Service, replicas: _Replicas) -> int:
    """Return the size that the service needs now, regardless of the scale-down delay."""
    job = service.job
    need = service.load.needed
    has_run = replicas.ready or service.start_seconds is not None or service.record.decision is not None
    if replicas.starting or job.rollout is not None or not has_run:
        need = max(need, 1)  # finish the start or the update, which shows whether the revision works
    if job.pin is not None:
        need = max(need, 1)
    if need:
        need += replicas.ended  # they are part of the size, but serve nothing
    need = within_range(job.spec, need)
    if service.load.backlog_problem:
        need = max(need, job.size)
    if any(replica.is_held for replica in job.wanted):
        need = max(need, job.size)  # a scale-down would remove the held replica first
    return need


def _size_with_warm(job: Job, replicas: _Replicas, kept: int) -> int:
    """Return `kept`, raised to the number of ready replicas that --keep-warm or a canary retains."""
    if job.revisions.canary:
        return job.size
    if not job.spec.keep_warm:
        return kept
    warm = replicas.ready
    if job.rollout is None:
        # An unneeded replica that must leave its node, and finds no room elsewhere, would hold up a drain.
        warm -= sum(each.is_to_move for each in job.wanted)
    return max(kept, warm)


def _record_if_changed(service: _Service, surplus: Surplus | None, now: Instant) -> Autoscale | None:
    """Return a command without a decision, if the replicated record lacks something that matters."""
    record = service.record
    # Between two sessions the count only fades, which needs no entry.
    is_new_session = service.use.sessions > sessions_at(record.use, service.use.at_utc) + 0.5
    is_long_session = service.use.at_utc > record.use.at_utc + USE_RECORD_SECONDS
    is_same = (surplus, service.spare, service.failed_start) == (record.surplus, record.spare, record.failed_start)
    if is_same and not is_new_session and not is_long_session and not _is_news(service.measured, record.measured):
        return None
    service.retry_at = now + RETRY_SECONDS
    return service.command(surplus=surplus)


def _is_news(measured: Measurements, stored: Measurements) -> bool:
    """Return whether measurements deserve an entry of their own. Otherwise the next decision stores them."""
    if measured.last_wake != stored.last_wake or (measured.throughput is not None and stored.throughput is None):
        return True
    new = measured.start_seconds
    old = stored.start_seconds
    return new is not None and (old is None or max(new, old) > START_CHANGE * min(new, old))


def _scale(
    service: _Service, replicas: int, cause: Cause, now: Instant, not_ready: Sequence[int] = (), detail: str = ""
) -> Autoscale:
    service.retry_at = now + RETRY_SECONDS
    job = service.job
    load = service.load
    if load.backlog is not None and cause != "range" and not load.in_flight:
        detail = detail or f"the backlog is {load.backlog}"
    decision = Decision(
        was=job.size,
        replicas=replicas,
        cause=cause,
        in_flight=load.in_flight,
        arrival_rate=load.arrival_rate,
        detail=detail,
    )
    return service.command(decision=decision, not_ready=tuple(not_ready))
