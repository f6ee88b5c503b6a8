"""State when one need can have the room of a running instance, and at what loss. This is the queue's whole policy.

    instance                                    when                                        loss
    ------------------------------------------  ------------------------------------------  ------------------------
    stopping                                    now                                         none
    a guest on a host of the need's team        now                                         GPU time since its last save
    a member's job, for a guest on her host     as other batch work, or never
    a replica that is only kept warm            now, unless `_would_lose_it_again`          the waiting that it causes
    a replica above its minimum                 see `_yield_times`                          the same
    the owner's own model, for `gpulayer run`   between two requests                        the same
    preemptible work of lower priority          now                                         GPU time since its last save
    work that has borrowed the need's room      now                                         as above
    a replica that can move                     now, if another node has room               one start
    other batch work                            at its time limit, or at an unknown time    none
    a job with an earlier reservation or claim  when it has started, and then as above
    anything else                               never

A *need* is the next replica of a waiting job, and each row gives it a `Release`. For example, a training waits, and a
model has one replica more than its minimum. That replica *yields*: the release says from when the training may take
it, and its loss is the waiting that the model's users will have. A *spare* replica is one that is only kept warm.

Losses are in seconds of one GPU. Decision 0058 has the reasons, and docs/reference/pool.md the user's view.

In the code, `job` is the waiting job and `other` is the instance's job. A need is *patient* for its first 5 minutes, or
for its maximum wait if requests are held for it (`Need.patient_until_utc`). Until then no busy replica yields to it,
unless that replica has borrowed its room. Afterwards it is *overdue*.
"""

import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from gpulayer.core.placement.cluster.index import Index
from gpulayer.core.placement.cluster.queue import run_seconds_max
from gpulayer.core.placement.cluster.view import View
from gpulayer.core.placement.room.durations import GUESSED_SECONDS_MIN, age_seconds, measured_seconds_left, task_seconds
from gpulayer.core.placement.room.needs import GPU_SECONDS_PER_WAIT, Need, Urgency, is_preemptible_batch
from gpulayer.model.ids import AttemptId, ReplicaId
from gpulayer.model.jobs.files.save_time import extra_seconds
from gpulayer.model.jobs.replicas.replica import Assignment
from gpulayer.model.scheduling import guests, pool
from gpulayer.model.scheduling.outlook import How
from gpulayer.model.scheduling.queue_view import YieldOffer
from gpulayer.model.scheduling.quota import Limited, amount_of, milli_of
from gpulayer.model.state.cluster import Job
from gpulayer.model.state.replicas import Replica
from gpulayer.model.units import MILLI

UNKNOWN = math.inf
# Covers the time from a placement to the start of the command, and from its exit to the next placement.
HANDOVER_SECONDS = 10.0
# What a preemption costs even if no work is lost.
RESTART_SECONDS = 30.0
# Only copies of a checkpoint are reported, so a job with one is assumed to have saved within this time.
SAVE_SECONDS = 600.0
# Preemptible work that has lost a task leaves a warm replica alone that expects this many sessions during the next.
HOT_SESSIONS = 1.0
# A batch waits this long for a pause in the requests of a model of its own priority.
PAUSE_WAIT_SECONDS_MAX = 3600.0
# A job moves for others at most this often.
MOVE_INTERVAL_SECONDS = 3600.0
# Stands for "not in this plan, but perhaps in the next".
_MOMENT_SECONDS = 1.0
# Less than any real loss, so it only decides between places that are otherwise equal.
_TIE_BREAKING_LOSS = 0.1
_STOPPED_BY_THE_PLAN: tuple[How, ...] = ("yields", "preempted", "moves")


class Release(NamedTuple):
    """One way in which an instance gives up its room."""

    how: How
    job: Job
    instances: tuple[Assignment, ...]
    """The instances that go together. The first stands for them."""
    at_utc: float
    """From when it may be stopped, or by when it has ended, with the traffic as it is. May be UNKNOWN."""
    earliest_utc: float
    """The same, if it were idle."""
    latest_utc: float
    """The same, if it were busy."""
    stop_seconds: float = 0.0
    stop_seconds_max: float = 0.0
    loss: float = 0.0
    """If its time is unknown, this includes a guess at the cost of the wait."""
    is_certain: bool = True
    """Whether a reservation can rely on it. Otherwise it is only an opportunity of this moment."""
    measured_seconds: float = 0.0
    """If its time is unknown: the wait for a task that is like its array's last one."""
    is_guessed: bool = False
    """Running work whose end neither a time limit nor a measurement tells."""
    is_spare: bool = False
    is_guest: bool = False
    """It has borrowed a host of the need's team."""
    is_queued: bool = False
    """The instances stand for a job that is yet to start in this room."""

    @property
    def id(self) -> AttemptId:
        return self.instances[0].id

    @property
    def needs_command(self) -> bool:
        return self.how in _STOPPED_BY_THE_PLAN

    def frees(self, owner: str, resource: Limited) -> int:
        """Return how much of an owner's limit it releases. An instance that moves takes its part along."""
        is_moving = self.how == "moves" or any(each.makes_room_for and not each.withdrawn for each in self.instances)
        return 0 if is_moving or self.job.owner != owner else sum(amount_of(each, resource) for each in self.instances)

    def is_due(self, now_utc: float) -> bool:
        """Return whether it is stopping, or may be stopped now."""
        return self.how != "ends" and self.at_utc <= now_utc


class _YieldTimes(NamedTuple):
    """From when a need may take a replica in each state."""

    unused: float
    """It has had no request for some seconds."""
    idle: float | None
    """It is between two requests. None means that it counts as busy."""
    busy: float | None
    """It has a request. None means never."""


class Releases:
    """The releases for one need. `stopped` are the instances that this plan has already stopped or moved."""

    def __init__(self, index: Index, view: View, need: Need, stopped: Mapping[AttemptId, Release]) -> None:
        self._index = index
        self._state = index.state
        self._view = view
        self._now_utc = view.at_utc
        self._need = need
        self._stopped = stopped
        self._known: dict[AttemptId, list[Release]] = {}
        self._passed_on_by_priority: dict[int, float] = {}

    def of(self, instance: Assignment) -> list[Release]:
        """Return the ways in which an instance can go, except by a move."""
        if (id := instance.id) not in self._known:
            found = self._find(instance)
            is_guest = guests.reclaims(self._state, self._need.job, self._state.jobs[instance.replica.job], instance)
            self._known[id] = [_of_guest(each) for each in found] if is_guest else list(found)
        return self._known[id]

    def first_stop_utc(self) -> float:
        """Return a time before which the need can stop nothing in the whole cluster."""
        job = self._need.job
        queue = self._index.queue
        if self._need.urgency is Urgency.DORMANT:
            return UNKNOWN
        may_have_guests = bool(queue.preemptible_priorities and guests.own_hosts(self._state, job.owner))
        if queue.warm or job.id in self._index.borrowers or may_have_guests:
            return self._now_utc
        if job.spec.origin is not None and any(pool.yields_to_run(model, job) for model in queue.models.values()):
            return self._now_utc
        lowest = min(queue.preemptible_priorities, default=math.inf)
        if lowest < job.spec.priority or (lowest == job.spec.priority and self._has_demand):
            return self._now_utc
        times = self._yield_times(min(queue.surplus_priorities)) if queue.surplus_priorities else None
        if times is None:
            return UNKNOWN
        return max(times.unused, self._now_utc if self._view.knows_traffic else self._now_utc + _MOMENT_SECONDS)

    def by_moving(self, instance: Assignment) -> Release | None:
        """Return the release by a move. The caller must find a destination."""
        other = self._state.jobs[instance.replica.job]
        replica = other.replica(instance.replica.index)
        if instance.id in self._stopped or replica.assignment != instance or other.claims:
            return None
        is_rested = not other.moved_at_utc or self._now_utc >= other.moved_at_utc + MOVE_INTERVAL_SECONDS
        if not is_rested or not pool.may_move_for_room(self._need.job, other, replica):
            return None
        if other.spec.kind == "batch":
            return self._preempted(other, replica, instance)._replace(how="moves", is_certain=False)
        if not self._view.offer(other, instance).is_ready:
            return None
        seconds = pool.start_seconds(other)
        now_utc = self._now_utc
        loss = seconds * _gpus((instance,))
        return Release("moves", other, (instance,), now_utc, now_utc, UNKNOWN, seconds, seconds, loss, is_certain=False)

    def after(
        self, other: Job, rooms: Sequence[Assignment], needed_at_utc: float, start_by_utc: float
    ) -> Release | None:
        """Return the release of room that another waiting job gets first, if that job ever gives it up."""
        need = self._need
        now_utc = self._now_utc
        unknown = Release("ends", other, _stand_ins(other, rooms), UNKNOWN, UNKNOWN, UNKNOWN, is_queued=True)
        guessed_seconds = GUESSED_SECONDS_MIN if start_by_utc == UNKNOWN else start_by_utc - now_utc
        if other.spec.kind == "batch":
            if (seconds := run_seconds_max(other)) is None or start_by_utc == UNKNOWN:
                return unknown._replace(loss=(guessed_seconds + (seconds or GUESSED_SECONDS_MIN)) * need.wait_cost)
            at_utc = start_by_utc + seconds + extra_seconds(other.spec, other.save_seconds_max) + HANDOVER_SECONDS
            return unknown._replace(at_utc=at_utc, earliest_utc=at_utc, latest_utc=at_utc)
        times = self._yield_times(other.spec.priority) if pool.would_be_surplus(other) else None
        if times is None or times.busy is None:
            return None
        # It starts, serves for as long again, and then has to finish its requests.
        seconds = 2 * pool.start_seconds(other) + other.spec.drain_seconds
        loss = (guessed_seconds + seconds) * need.wait_cost + pool.yield_cost(
            other, now_utc, now_utc
        ) * GPU_SECONDS_PER_WAIT
        return unknown._replace(earliest_utc=max(needed_at_utc, times.unused), loss=loss)

    def after_loan(self, borrower: Job, rooms: Sequence[Assignment], promised_utc: float) -> Release:
        """Return the release of room that a service has claimed within the need's reservation. It gets to serve."""
        seconds = pool.stuck_seconds(borrower) + borrower.spec.drain_seconds + borrower.spec.stop_seconds
        at_utc = min(promised_utc, self._now_utc + seconds + HANDOVER_SECONDS)
        return Release("ends", borrower, _stand_ins(borrower, rooms), at_utc, self._now_utc, at_utc, is_queued=True)

    @property
    def _has_demand(self) -> bool:
        return self._need.urgency in (Urgency.REQUESTS, Urgency.FIRST_START)

    def _find(self, instance: Assignment) -> Iterator[Release]:
        job = self._need.job
        other = self._state.jobs[instance.replica.job]
        replica = other.replica(instance.replica.index)
        if (stop := self._stopped.get(instance.id)) is not None:
            if stop.how != "moves" or other.spec.kind == "batch":
                now_utc = self._now_utc
                seconds = stop.stop_seconds
                yield Release("stopping", other, (instance,), now_utc, now_utc, now_utc, seconds, seconds)
            return
        if instance.withdrawn or replica.outcome is not None:
            yield self._stopping(other, replica, instance)
            return
        if instance.makes_room_for is not None:
            if instance.makes_room_for == job.id:
                seconds = pool.start_seconds(other)
                yield Release("stopping", other, (instance,), self._now_utc, self._now_utc, UNKNOWN, seconds, seconds)
            return
        if guests.reclaims(self._state, job, other, instance):
            yield self._when_allowed(self._preempted(other, replica, instance), replica, instance)
            return
        may_yield = other.id != job.id and not guests.is_shielded(self._state, job, other, instance)
        stops = [*self._yields(other, replica, instance)] if may_yield else []
        has_requests = self._has_demand or job.scaling.is_waking
        if guests.may_stop(self._state, job, other, instance, has_requests=has_requests):
            stops.append(self._with_drain(self._preempted(other, replica, instance), replica))
        yield from (self._when_allowed(each, replica, instance) for each in stops)
        if other.spec.kind == "batch":
            ending = self._ending(other, instance)
            # Nobody waits for an unknown time for work that may be preempted.
            if ending.at_utc != UNKNOWN or not (stops and other.spec.preemptible):
                yield ending

    def _when_allowed(self, release: Release, replica: Replica, instance: Assignment) -> Release:
        if self._need.urgency is Urgency.DORMANT:
            return release._replace(at_utc=UNKNOWN, earliest_utc=UNKNOWN, latest_utc=UNKNOWN)
        is_placed_by_this_plan = replica.instance(instance.attempt) is None
        if is_placed_by_this_plan:
            return release._replace(at_utc=max(release.at_utc, self._now_utc + _MOMENT_SECONDS))
        return release

    def _stopping(self, other: Job, replica: Replica, instance: Assignment) -> Release:
        seconds = other.spec.stop_seconds
        first = other.peers(instance)[0]
        # Only a group's head has requests, so nothing is left to drain once it is gone.
        has_head = first.replica.index == other.head_of(first.replica.index)
        if has_head and other.revisions.is_draining(instance) and self._view.offer(other, first).usage == "busy":
            seconds += other.revisions.drain_seconds_for(instance)
        # Without claims, this is what gives each job the room that was made for it.
        is_for_another = bool(replica.preempted_by) and replica.preempted_by != self._need.job.name
        now_utc = self._now_utc
        loss = _TIE_BREAKING_LOSS if is_for_another else 0.0
        return Release("stopping", other, (instance,), now_utc, now_utc, now_utc, seconds, seconds, loss)

    def _ending(self, other: Job, instance: Assignment) -> Release:
        limit = other.spec.timeout_seconds
        if limit is not None and instance.placed_at_utc:
            at_utc = self._view.started_at_utc(instance) + limit + other.spec.stop_seconds + HANDOVER_SECONDS
            at_utc += extra_seconds(other.spec, instance.planned_save_seconds)
            if at_utc > self._now_utc:
                return Release("ends", other, (instance,), at_utc, at_utc, at_utc)
        unknown = Release("ends", other, (instance,), UNKNOWN, UNKNOWN, UNKNOWN)
        if (seconds := measured_seconds_left(other, instance, self._now_utc)) is not None:
            return unknown._replace(measured_seconds=seconds)
        seconds = max(GUESSED_SECONDS_MIN, age_seconds(other, instance, self._now_utc))
        return unknown._replace(loss=seconds * self._need.wait_cost, is_guessed=True)

    def _preempted(self, other: Job, replica: Replica, instance: Assignment) -> Release:
        now_utc = self._now_utc
        seconds = other.spec.stop_seconds
        loss = self._lost_work(other, replica, instance) + self._passed_on(other.spec.priority)
        instances = pool.preempted_together(other, instance)
        # Other work can be preempted only until its files have arrived.
        is_certain = other.spec.preemptible
        longest = seconds + extra_seconds(other.spec, self._save_seconds(other, instances))
        return Release("preempted", other, instances, now_utc, now_utc, now_utc, seconds, longest, loss, is_certain)

    def _with_drain(self, preemption: Release, replica: Replica) -> Release:
        """Unless its priority alone justifies the stop, a replica above its minimum yields, and so is drained."""
        job = self._need.job
        other = preemption.job
        head = other.replica(other.head_of(replica.index))
        if head.assignment is None or (not self._has_demand and pool.may_preempt(job, other, head.assignment)):
            return preemption
        is_outranked = other.scaling.spare or other.spec.priority <= job.spec.priority
        if not (is_outranked and pool.may_yield(other, head, during_updates=True)):
            return preemption
        longest = preemption.stop_seconds_max + other.spec.drain_seconds
        is_busy = self._view.offer(other, head.assignment).usage == "busy"
        expected = longest if is_busy else preemption.stop_seconds
        return preemption._replace(stop_seconds=expected, stop_seconds_max=longest)

    def _save_seconds(self, other: Job, instances: Sequence[Assignment]) -> float:
        """Return the time to allow for a victim's save."""
        if not other.save_seconds_max:
            return 0.0
        job = self._need.job
        of_loans = [instance.planned_save_seconds for instance in instances if instance.borrowed_from == job.id]
        return min(other.save_seconds_max, pool.patience_with_saves(job), *of_loans)

    def _lost_work(self, other: Job, replica: Replica, instance: Assignment) -> float:
        instances = pool.preempted_together(other, instance)
        if other.spec.kind == "service":
            waiting_seconds = max(pool.start_seconds(other), self._view.offer(other, instances[0]).loss_seconds)
            return waiting_seconds * GPU_SECONDS_PER_WAIT + RESTART_SECONDS * _gpus(instances)
        seconds = 0.0 if instance.awaits_files else age_seconds(other, instance, self._now_utc)
        if other.spec.can_resume:
            copied_at_utc = max((each.at_utc for each in replica.checkpoints), default=0.0)
            seconds = min(seconds, SAVE_SECONDS, max(0.0, self._now_utc - copied_at_utc))
        return (seconds + RESTART_SECONDS) * _gpus(instances)

    def _passed_on(self, priority: int) -> float:
        """Return the least that a victim of this priority destroys in turn, when it preempts less important work."""
        if priority <= min(self._index.queue.preemptible_priorities, default=priority):
            return 0.0
        if priority not in self._passed_on_by_priority:
            jobs = self._state.job_table.active.values()
            losses = []
            for job in (each for each in jobs if each.spec.preemptible and each.spec.priority < priority):
                running = [(each.assignment, each) for each in job.replicas if each.assignment is not None]
                if running:
                    instance, replica = max(running, key=lambda each: each[0].placed_at_utc)
                    losses.append(self._lost_work(job, replica, instance))
            self._passed_on_by_priority[priority] = min(losses, default=0.0)
        return self._passed_on_by_priority[priority]

    def _yields(self, other: Job, replica: Replica, instance: Assignment) -> Iterator[Release]:
        """Yield the ways in which an autoscaled service could give up this replica."""
        if not other.spec.is_autoscaled:
            return
        if pool.is_pinned_against(self._need.job, other, instance):
            return
        is_borrower = instance.borrowed_from == self._need.job.id
        times = self._times_against(other, is_borrower=is_borrower)
        is_placed_by_this_plan = replica.instance(instance.attempt) is None
        if not is_placed_by_this_plan:
            yield from self._yields_of_running(other, replica, times, is_borrower=is_borrower)
        elif times is not None and pool.would_be_surplus(other):
            now_utc = self._now_utc
            stop_seconds = other.spec.stop_seconds + other.spec.drain_seconds
            release = Release("yields", other, (instance,), now_utc, now_utc, now_utc, stop_seconds, stop_seconds)
            offer = YieldOffer(attempt=instance.id, protected_until_utc=now_utc + pool.stuck_seconds(other))
            yield from self._at_its_time(release, offer, times, is_borrower=is_borrower)

    def _times_against(self, other: Job, *, is_borrower: bool) -> _YieldTimes | None:
        """Return `_yield_times`, with the exceptions for this service. None means that only a spare replica yields."""
        now_utc = self._now_utc
        if is_borrower:
            return _YieldTimes(unused=now_utc, idle=now_utc, busy=now_utc)
        if pool.yields_to_run(other, self._need.job):
            return _YieldTimes(unused=now_utc, idle=now_utc, busy=self._need.patient_until_utc)
        times = self._yield_times(other.spec.priority)
        if times is not None and times.busy is not None and self._waits_for_a_pause_of(other):
            return times._replace(busy=self._need.since_utc + PAUSE_WAIT_SECONDS_MAX)
        return times

    def _yields_of_running(
        self, other: Job, replica: Replica, times: _YieldTimes | None, *, is_borrower: bool
    ) -> Iterator[Release]:
        """A replica on several nodes yields as a whole, and its first rank, the head, stands for it."""
        now_utc = self._now_utc
        head = other.replica(other.head_of(replica.index))
        if head.assignment is None or not pool.may_yield(other, head, during_updates=True):
            return
        if times is None and not other.scaling.spare:
            return
        # The minimum of a service with a canary includes a replica of the proven revision.
        proven = (each for each in other.wanted if other.revisions.is_held_back(each.index))
        if other.revisions.canary and other.spec.min_replicas != 0 and head is next(proven, None):
            return
        # A replica that is being updated gives up its replacement too.
        ranks = other.gang_of(head.index)
        instances = tuple(each for rank in ranks for each in rank.instances if not each.withdrawn)
        offer = self._view.offer(other, head.assignment)
        stop_seconds_max = other.spec.stop_seconds + other.spec.drain_seconds
        stop_seconds = stop_seconds_max if offer.usage == "busy" else other.spec.stop_seconds
        loss = offer.loss_seconds * GPU_SECONDS_PER_WAIT
        release = Release("yields", other, instances, now_utc, now_utc, now_utc, stop_seconds, stop_seconds_max, loss)
        if other.scaling.spare and pool.is_settled(head) and not self._would_lose_it_again(other):
            yield self._spare(release, offer)
        if times is not None:
            yield from self._at_its_time(release, offer, times, is_borrower=is_borrower)

    def _waits_for_a_pause_of(self, model: Job) -> bool:
        """A batch would not give the GPU back, so it does not interrupt a model's only replica as soon as others do."""
        spec = self._need.job.spec
        return spec.kind == "batch" and spec.priority == model.spec.priority and model.size == 1

    def _would_lose_it_again(self, model: Job) -> bool:
        """Return whether the need has lost work before, and the model's next session would probably destroy more."""
        job = self._need.job
        may_be_preempted = is_preemptible_batch(job) and job.spec.priority <= model.spec.priority
        if not may_be_preempted or job.spec.can_resume or model.autoscaling is None:
            return False
        sessions_per_second = pool.sessions_at(model.autoscaling.use, self._now_utc) / pool.SESSIONS_SECONDS
        seconds = task_seconds(job) or job.spec.timeout_seconds or GUESSED_SECONDS_MIN
        is_hot = sessions_per_second * seconds >= HOT_SESSIONS
        return is_hot and any(replica.preemptions for replica in job.replicas)

    def _spare(self, release: Release, offer: YieldOffer) -> Release:
        if not self._view.knows_traffic:
            loss = pool.yield_cost(release.job, 0.0, self._now_utc) * GPU_SECONDS_PER_WAIT
            return release._replace(is_spare=True, stop_seconds=release.job.spec.stop_seconds, loss=loss)
        # A request has just arrived, and the autoscaler is about to declare the replica needed again.
        delay = _MOMENT_SECONDS if offer.usage == "busy" else 0.0
        return release._replace(is_spare=True, at_utc=self._now_utc + delay)

    def _at_its_time(
        self, release: Release, offer: YieldOffer, times: _YieldTimes, *, is_borrower: bool
    ) -> Iterator[Release]:
        soonest_utc = self._now_utc if self._view.knows_traffic else self._now_utc + _MOMENT_SECONDS
        busy_utc = times.busy
        protected_until_utc = offer.protected_until_utc
        reservation = self._need.job.reservation
        if is_borrower and reservation is not None and reservation.start_by_utc is not None:
            recall_utc = reservation.start_by_utc - release.stop_seconds_max - HANDOVER_SECONDS
            protected_until_utc = min(protected_until_utc, recall_utc)
        if busy_utc is not None:
            busy_utc = max(busy_utc, protected_until_utc)
        by_usage = {"unused": times.unused, "idle": busy_utc if times.idle is None else times.idle, "busy": busy_utc}
        if (at_utc := by_usage[offer.usage]) is not None:
            yield release._replace(
                at_utc=max(at_utc, soonest_utc),
                earliest_utc=max(times.unused, self._now_utc),
                latest_utc=UNKNOWN if busy_utc is None else max(busy_utc, self._now_utc),
                is_certain=busy_utc is not None,
            )

    def _yield_times(self, priority: int) -> _YieldTimes | None:
        """Return when the need may take a replica above the minimum of a service with this priority."""
        need = self._need
        now_utc = self._now_utc
        job = need.job
        overdue_utc = need.patient_until_utc
        if priority > job.spec.priority:
            return None
        if need.urgency is Urgency.REQUESTS or job.scaling.is_waking:
            return _YieldTimes(unused=now_utc, idle=now_utc, busy=overdue_utc)
        if priority < job.spec.priority:
            return _YieldTimes(unused=now_utc, idle=None, busy=overdue_utc)
        if need.urgency is Urgency.FIRST_START:
            return _YieldTimes(unused=now_utc, idle=None, busy=overdue_utc)
        # The model's next request would preempt such a job again, and neither would get anywhere.
        if is_preemptible_batch(job):
            return None
        unused_utc = now_utc if need.urgency is Urgency.REPLACEMENT else overdue_utc
        # A second replica is worth less than another service's busy one.
        has_replica = need.has_started or any(each.assignment for each in job.replicas)
        is_answering = job.spec.kind == "service" and has_replica
        return _YieldTimes(unused=unused_utc, idle=None, busy=None if is_answering else overdue_utc)


def _of_guest(release: Release) -> Release:
    return release._replace(
        is_guest=True,
        is_certain=True,
        stop_seconds=min(release.stop_seconds, guests.GUEST_STOP_SECONDS_MAX),
        stop_seconds_max=min(release.stop_seconds_max, guests.GUEST_STOP_SECONDS_MAX),
    )


def _stand_ins(job: Job, rooms: Sequence[Assignment]) -> tuple[Assignment, ...]:
    return tuple(replace(room, replica=ReplicaId(job.id, -1 - number)) for number, room in enumerate(rooms))


def _gpus(instances: Collection[Assignment]) -> float:
    """Return the GPUs that the instances hold. Work without one counts as a small share."""
    return max(MILLI // 10, sum(map(milli_of, instances))) / MILLI
