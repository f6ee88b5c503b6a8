"""Check the scheduler's five properties while a life runs.

    no waste   No GPU is idle while a need that fits it waits, unless it is kept for a need that can start there.
    progress   A kept place stays kept, and its need starts once its instances have ended or can be released.
               The need at the head of the queue gets a place, and starts.
    priority   Lower-priority work starts on kept room only if it is gone in time, also within an owner's limits.
    no churn   An instance is stopped only for a need that then fits and starts. Needs do not just stop each other.
    truth      "Never" is said if, and only if, nothing that runs can make room. An expected start is met.

These are all the excuses:

- every observation begins again after a host's fault, a change of leader or a user's command (EXCUSING), and while
  more than RESERVING_MAX needs wait;
- a need of higher priority spoils the place and the promise of one with which it shares a node or its owner's limits;
- room that is kept for models, on a node or in their owner's limits, counts as taken, for the needs that must leave it;
- any of an owner's models may start in the part of the limits that is kept for the largest;
- a woken service whose clients have left need not stop anything, and has no promise;
- an earlier claim, an older reservation and a service's replacement may start on kept room;
- a replacement may exceed its owner's limits, and may start after "never";
- a gang's rank may keep a free GPU in place of its claimed one;
- a need that has claimed room need not borrow another team's host meanwhile;
- a promise that the next plan withdraws at the same moment was never shown;
- a loan may be recalled before the rest of the place is free;
- "never" is withdrawn when a job is cancelled or a service shrinks, and is not demanded while a node is away.

The oracle reads the replicated state and the true traffic. It asks the planner only for the statements that it judges,
and where the room for models is.
"""

import math
from collections import Counter
from dataclasses import dataclass, field

from gpulayer.core.cluster import commands
from gpulayer.model.jobs.replicas.replica import DeviceShare
from gpulayer.model.scheduling.pool import max_wait_seconds
from tests.sim.life import fit
from tests.sim.life.releases import (
    Horizon,
    Scene,
    is_preemptible_batch,
    is_stopping,
    is_woken,
    kept_rooms,
    minimum,
    outranks,
)
from tests.sim.life.story import REQUEST_SECONDS_MAX, START_SECONDS_MAX
from tests.sim.pool import EPOCH_UTC

PROPERTIES = ("no waste", "progress", "priority", "no churn", "truth", "teams")

# The constants of the rule, repeated here so that a change to the planner's own does not go unnoticed.
OVERDUE_SECONDS = 300.0
# A batch may wait this long for a pause of a model's only replica.
PAUSE_SECONDS = 3600.0
RESERVING_MAX = 16
SHORT_JOB_SECONDS = 600.0

POLL_SECONDS = 5.0
OUTLOOK_SECONDS = 60.0
# The time that the leader gets to react to anything.
REACTION_SECONDS = 15.0
# The time to commit a plan after the stated moment.
PROMISE_MARGIN_SECONDS = 2.0
# A replica that was just placed starts, serves for one start time, and finishes its requests.
YIELD_SECONDS = 2 * START_SECONDS_MAX + REQUEST_SECONDS_MAX
# After an excuse, the state has the earlier reservations until the leader has planned again.
SETTLE_SECONDS = 5.0
SAME_MOMENT_SECONDS = 0.05
FUTILE_PLANS_MAX = 5

# Submitting and cancelling excuse nothing: the first is later work, and the second only frees room.
EXCUSING = (
    commands.MarkLost,
    commands.Reconcile,
    commands.DrainNode,
    commands.StopDrained,
    commands.UncordonNode,
    commands.UpdateJob,
    commands.SetQuota,
    commands.SetOwnerLimits,
    commands.SetTeam,
    commands.RemoveTeam,
)


@dataclass(frozen=True)
class Breach:
    property: str
    check: str
    at: float
    since: float
    """When the situation began."""
    job: str
    text: str
    state: object


@dataclass
class Place:
    """A reservation, as the oracle has seen it."""

    rooms: tuple
    since: float
    later: list = field(default_factory=list)
    """The instances that have started since, and that need not be gone in time."""


@dataclass
class Turn:
    """The time from when a need was at the head of the queue."""

    since: float
    earlier: set
    """The batch instances that were running then, and have not ended."""
    ends_by: float
    """The latest time limit among them. Room may be lent until then."""
    lower: list = field(default_factory=list)
    """The instances of lower priority that have started since, and that need not be gone in time."""


@dataclass
class Wait:
    """What is known about one need, until it is placed or leaves the queue."""

    since: float
    place: Place | None = None
    turn: Turn | None = None
    promise: tuple | None = None
    """The earliest stated start, and when it was stated."""
    never_at: float | None = None
    stopped_at: float | None = None
    """When an instance was first stopped for it."""
    asked_at: float = -math.inf
    lasting: dict = field(default_factory=dict)
    """By check: since when its condition has held at every poll."""


class Oracle:
    """`infers_reservations` is for a planner that keeps its reservations out of the replicated state."""

    def __init__(self, world, *, infers_reservations=False):
        self.breaches, self.exercised = [], Counter()
        self._world, self._infers_reservations = world, infers_reservations
        self._scene = Scene(world.state)
        self._waits, self._turn_at, self._stops = {}, {}, {}
        self._futile_plans, self._excused_until = 0, 0.0
        world.on_entry = self._on_entry
        world.after(POLL_SECONDS, self._poll)

    def excuse(self):
        """Start every observation again, after a fault, an election or a user's command."""
        self.exercised["excuse: fault, election or command"] += 1
        self._waits = {id: Wait(since=self._world.now) for id in self._waits}
        self._excused_until = self._world.now + SETTLE_SECONDS

    def _breach(self, property, check, job, since, text):
        if all((each.check, each.job) != (check, job.name) for each in self.breaches):
            self.breaches.append(Breach(property, check, self._world.now, since, job.name, text, self._world.state))

    def _has_lasted(self, wait, check, holds, seconds):
        """Return whether a condition has held at every poll for this long."""
        if not holds:
            wait.lasting.pop(check, None)
            return False
        return self._world.now - wait.lasting.setdefault(check, self._world.now) > seconds

    def _waiting_since(self, job, wait):
        """A wait begins again when an instance of the job is placed or stopped, or a service is scaled."""
        scaled_at = 0.0 if job.autoscaling is None else job.autoscaling.decided_at_utc - EPOCH_UTC
        return max(wait.since, self._turn_at.get(job.id, 0.0), scaled_at)

    def _may_stop_others(self, job):
        """A woken service stops nothing unless a request is held. Nor does one whose clients have left."""
        return not is_woken(job) or self._world.held_since(job.id) is not None

    # --- after every log entry ---

    def _on_entry(self, before, command, events):
        state = self._world.state
        if isinstance(command, commands.Autoscale) and command.decision is None:
            return
        earlier, self._scene = self._scene, Scene(state)
        if isinstance(command, EXCUSING):
            self.excuse()
        if isinstance(command, commands.StopJob):
            for wait in self._waits.values():
                wait.never_at = None
        if isinstance(command, commands.CommitPlan):
            self._check_plan_has_effect(before)
        known = {copy.id for copy in earlier.instances}
        placed = [copy for copy in self._scene.instances if copy.id not in known]
        for id in dict.fromkeys(copy.replica.job for copy in placed):
            self._started(before.jobs[id])
        waiting = {job.id for job in self._scene.needs}
        self._waits = {id: self._waits.get(id) or Wait(since=self._world.now) for id in sorted(waiting)}
        for job in self._scene.needs:
            wait = self._waits[job.id]
            # "Never" was said of one more replica than the service now has.
            if _instance_count(job) < _instance_count(before.jobs.get(job.id, job)):
                wait.never_at = None
            self._excuse_by_priority(job, wait, placed)
            for copy in placed:
                self._check_later_work(before, job, wait, copy)
            self._follow_reservation(job, wait)
        for event in events:
            if event.kind in ("replica.yielded", "replica.preempted"):
                data = dict(event.data)
                victim, job = state.jobs[event.job], state.jobs[data.get("to") or data["by"]]
                stopped = before.jobs[event.job].replica(event.replica).instance(int(data["attempt"]))
                self._check_stop(victim, stopped, job)

    def _started(self, job):
        now, wait = self._world.now, self._waits.pop(job.id, None)
        self._turn_at[job.id] = now
        if wait is None:
            return
        if wait.promise is not None:
            self._check_promise(job, wait)
        if wait.promise is not None:
            self.exercised["truth: an expected start was met"] += now - wait.promise[1] > REACTION_SECONDS
        is_moving = any(copy.leaving for replica in job.replicas for copy in replica.instances)
        if wait.never_at is not None and not is_moving:
            self._breach("truth", "started after never", job, wait.never_at, "it was told never, and has started")
        self.exercised["progress: a kept place was taken"] += wait.place is not None and now - wait.place.since > 1
        self.exercised["progress: the head of the queue started"] += wait.turn is not None
        self.exercised["no churn: a need started after a stop"] += wait.stopped_at is not None

    def _excuse_by_priority(self, job, wait, placed):
        """Forget what a need of higher priority may have spoiled."""
        state = self._scene.state
        higher = [(each, kept_rooms(each) or ()) for each in self._scene.needs if outranks(each, job)]
        higher = [(each, rooms) for each, rooms in higher if rooms or self._scene.can_start(each, Horizon.ALLOWED)]
        higher += [(state.jobs[copy.replica.job], (copy,)) for copy in placed if self._was_higher(copy, job)]
        if not higher:
            return
        wait.turn = None
        own_nodes = {room.node for room in wait.place.rooms} if wait.place else set()
        has_limits = bool(fit.limits(state, job.owner))
        for other, rooms in higher:
            # The instances that move for it take room on other nodes.
            has_moves = any(copy.makes_room_for == other.id for copy in self._scene.instances)
            shares_limits = has_limits and other.owner == job.owner
            is_rival = any(room.node in own_nodes for room in rooms) or shares_limits or has_moves
            if is_rival or not own_nodes:
                self.exercised["excuse: higher priority"] += wait.place is not None or wait.promise is not None
                wait.place = wait.promise = None
                wait.lasting.pop("kept place unused", None)

    def _was_higher(self, copy, job):
        other = self._scene.state.jobs[copy.replica.job]
        if other.spec.priority == job.spec.priority:
            return other.spec.min_replicas == 0 and other.size == 1 and is_preemptible_batch(job)
        return other.spec.priority > job.spec.priority

    def _follow_reservation(self, job, wait):
        reservation, now = job.reservation, self._world.now
        if reservation is None and wait.promise is not None and now - wait.promise[1] < SAME_MOMENT_SECONDS:
            wait.promise = wait.place = None
        if reservation is None or job.claims or now < self._excused_until:
            return
        rooms = tuple((room.node, room.devices) for room in reservation.rooms)
        if wait.place is None or rooms != tuple((room.node, room.devices) for room in wait.place.rooms):
            wait.place = Place(reservation.rooms, now)
            wait.lasting.pop("kept place unused", None)
        if reservation.start_by_utc is not None:
            self._note_promise(job, wait, reservation.start_by_utc - EPOCH_UTC)

    # --- priority ---

    def _check_later_work(self, before, job, wait, copy):
        """Judge an instance that was placed while a need waited."""
        scene, other = self._scene, self._scene.state.jobs[copy.replica.job]
        if other.id == job.id or self._was_higher(copy, job):
            return
        is_lower = other.spec.priority < job.spec.priority
        present = set(scene.instances)
        is_stoppable = self._can_be_stopped(other, copy, job)
        # Room that was being freed for the other job is firm, and the cluster's own moves may exceed a limit.
        claims = before.jobs[other.id].claims
        claimed_at_utc = min((claim.since_utc for claim in claims), default=math.inf)
        is_replacement = other.spec.kind == "service" and bool(claims) and other.size <= minimum(other)
        if wait.turn is not None and is_lower and not (is_stoppable or claims or other.spec.timeout_seconds):
            turn = wait.turn
            # While its owner's limits keep it waiting, other owners may use the nodes.
            rooms = None if scene.can_start(job, Horizon.PROMPT, ()) else ()
            turn.lower = [each for each in turn.lower if each in present]
            if rooms is None or other.owner == job.owner:
                turn.lower.append(copy)
            self.exercised["priority: lower work started beside the head"] += 1
            if scene.can_start(job, Horizon.SURE) and not scene.can_start(job, Horizon.SURE, rooms, turn.lower):
                text = f"{other.name}, of lower priority and without a time limit, has taken its last possible place"
                self._breach("priority", "head overtaken", job, turn.since, text)
        place = wait.place
        if place is None or job.reservation is None or job.claims or job.reservation.rooms != place.rooms:
            return
        earlier = before.jobs[other.id].reservation
        is_older = not is_lower and earlier is not None and earlier.since_utc <= job.reservation.since_utc
        # In UTC, because a claim's time is rounded, and the two may come from one plan.
        if claimed_at_utc <= EPOCH_UTC + place.since or is_replacement or is_older:
            return
        is_elsewhere = all(room.node != copy.node for room in place.rooms)
        if (
            is_elsewhere
            and other.spec.min_replicas == 0
            and scene.spared_models.get(job.id)
            and other.owner == job.owner
        ):
            return
        place.later = [each for each in place.later if each in present]
        if not scene.can_start(job, Horizon.SURE, place.rooms, place.later):
            return
        if self._can_take_kept_place(job, Horizon.SURE, [*place.later, copy]):
            if not is_stoppable and not self._ends_in_time(other, job):
                place.later.append(copy)
                self.exercised["priority: later work kept clear of a kept place"] += 1
        elif is_stoppable or self._ends_in_time(other, job):
            self.exercised["priority: kept room was lent"] += 1
        else:
            text = f"{other.name}.{copy.replica.index} started on its kept room, and need not be gone in time"
            self._breach("priority" if is_lower else "progress", "kept room taken", job, place.since, text)

    def _can_be_stopped(self, other, copy, job):
        """Return whether the job, or a need that it queues behind, may stop an instance at once."""
        is_loan = copy.borrowed_from in {job.id, *(each.replica.job for each in self._kept_ahead(job))}
        if other.spec.preemptible and (is_loan or outranks(job, other)):
            return True
        is_surplus = other.spec.kind == "service" and other.size > minimum(other)
        return is_surplus and (is_loan or other.spec.priority < job.spec.priority)

    def _ends_in_time(self, other, job):
        limit, start_by_utc = other.spec.timeout_seconds, job.reservation.start_by_utc
        if limit is None:
            return False
        if start_by_utc is None:
            ahead = (self._scene.state.jobs[each.replica.job] for each in self._kept_ahead(job))
            timed = (each for each in ahead if each.reservation and each.reservation.start_by_utc)
            return limit <= SHORT_JOB_SECONDS or any(self._ends_in_time(other, each) for each in timed)
        return self._world.now_utc + limit + other.spec.stop_seconds <= start_by_utc + PROMISE_MARGIN_SECONDS

    # --- no churn ---

    def _check_plan_has_effect(self, before):
        """A plan may lose a race. One that apply() refuses again and again only fills the log."""
        now = self._world.now
        self._futile_plans = self._futile_plans + 1 if self._world.state.jobs == before.jobs else 0
        if self._futile_plans > FUTILE_PLANS_MAX:
            self._breach("no churn", "futile plans", self._scene.needs[0], now, "plan after plan changes nothing")

    def _check_stop(self, victim, stopped, job):
        scene, state, now = self._scene, self._scene.state, self._world.now
        self.exercised["no churn: an instance was stopped"] += 1
        self._turn_at[victim.id] = now
        staying = [
            copy
            for copy in scene.instances
            if not is_stopping(state.jobs[copy.replica.job], copy) and copy.makes_room_for is None
        ]
        is_replacement = any(copy.replica.job == job.id and copy.leaving for copy in staying)
        is_allowed = is_replacement or fit.is_within_limits(state, job, staying)
        is_loan = any(rank.borrowed_from == job.id for rank in (stopped, *victim.peers(stopped)))
        if is_allowed and fit.fits_nodes(state, job, staying):
            if (wait := self._waits.get(job.id)) is not None and wait.stopped_at is None:
                wait.stopped_at = now
        # A loan is recalled in advance, so that the borrower has gone when the rest of the place is free.
        elif not is_loan or not scene.can_start(job, Horizon.ALLOWED, kept_rooms(job)):
            self._breach("no churn", "useless stop", job, now, f"{victim.name} was stopped, but it still does not fit")
        # The gateway holds requests only while no replica is ready.
        held_since = self._world.held_since(victim.id)
        is_last = _instance_count(victim) == 0
        if self._was_started_for_requests(victim, stopped) and is_last and not outranks(job, victim):
            text = f"it stopped {victim.name} before that had served the requests for which it was started"
            self._breach("no churn", "stopped before serving", job, held_since, text)
        if (reverse_at := self._stops.get((victim.id, job.id))) is not None:
            self.exercised["no churn: two needs stopped each other"] += 1
            has_served = self._world.served_at.get(victim.id, -math.inf) >= reverse_at
            # A victim that has become a guest since then need not get to serve.
            if held_since is not None and not (has_served or outranks(job, victim) or stopped.guest_of):
                text = f"it stopped {victim.name}, which had stopped it and has not yet served its waiting requests"
                self._breach("no churn", "mutual stops", job, reverse_at, text)
        self._stops[job.id, victim.id] = now

    def _was_started_for_requests(self, victim, stopped):
        held_since = self._world.held_since(victim.id)
        return held_since is not None and held_since <= stopped.placed_at_utc - EPOCH_UTC

    # --- at every poll ---

    def _poll(self):
        self._world.after(POLL_SECONDS, self._poll)
        if self._scene.state is not self._world.state:
            self._scene = Scene(self._world.state)
        if len(self._scene.needs) > RESERVING_MAX:
            self.excuse()
            return
        for job in self._scene.needs:
            wait = self._waits[job.id]
            if wait.place is None:
                self._follow_reservation(job, wait)
                self._excuse_by_priority(job, wait, ())
            self._check_waste(job, wait)
            self._check_kept_place(job, wait)
            self._check_head(job, wait)
            self._check_start_after_stop(job, wait)
            self._check_statements(job, wait)

    def _check_start_after_stop(self, job, wait):
        bound = YIELD_SECONDS + self._world.stop_seconds + REACTION_SECONDS
        if wait.stopped_at is not None and self._world.now - wait.stopped_at > bound:
            text = f"an instance was stopped for it, but it has not started within {bound:.0f} s"
            self._breach("no churn", "stop without a start", job, wait.stopped_at, text)

    # --- no waste ---

    def _check_waste(self, job, wait):
        scene = self._scene
        fits_now = fit.fits(scene.state, job, scene.instances)
        is_wasted = fits_now and self._fits_beside_kept_room(job)
        self.exercised["no waste: a need waited without room"] += not fits_now
        self.exercised["no waste: idle room was kept for another need"] += fits_now and not is_wasted
        if self._has_lasted(wait, "idle room", is_wasted, REACTION_SECONDS):
            text = "it fits on idle room that is not kept for any need that can start there"
            self._breach("no waste", "idle room", job, wait.lasting["idle room"], text)

    def _fits_beside_kept_room(self, job):
        scene, state = self._scene, self._scene.state
        on_nodes, in_limits = [*scene.instances, *scene.left_for_models(job)], list(scene.instances)
        for other in state.live_jobs():
            rooms = kept_rooms(other) if other.id != job.id else None
            if rooms is None or not (other.claims or self._can_take_kept_place(other, Horizon.ALLOWED)):
                continue
            on_nodes += (other.assignment_on(room.node, room.devices) for room in rooms)
            in_limits += _stand_ins(other, len(rooms))
        usable = fit.nodes_with_room(state, job, on_nodes)
        usable = [node for node in usable if not self._has_swapped_with_a_gang(job, node.id)]
        if job.claims:
            usable = [node for node in usable if fit.tenure(state, job, node.id) != "borrowed"]
        if self._infers_reservations:
            others = [each for each in scene.needs if each.id != job.id and each.spec.priority >= job.spec.priority]
            usable = [node for node in usable if not any(self._could_keep(each, node) for each in others)]
        return len(usable) >= job.at_once and scene.is_within_limits(job, in_limits)

    def _has_swapped_with_a_gang(self, job, node):
        """A rank that waits for the others keeps a GPU that is already free, and leaves its claimed one to the job."""
        rooms = job.reservation.rooms if job.reservation is not None else ()
        reserved = {share.uuid for room in rooms if room.node == node for share in room.devices}
        gangs = (each for each in self._scene.state.live_jobs() if each.id != job.id and each.spec.nodes)
        return any(share.uuid in reserved for gang in gangs for claim in gang.claims for share in claim.devices)

    def _could_keep(self, job, node):
        scene = self._scene
        return scene.can_start(job, Horizon.ALLOWED) and scene.could_use(job, node)

    # --- progress ---

    def _release_bound(self, job, wait, rooms):
        """Return how long a need may take to start, from when everything in its way can be released."""
        scene, now = self._scene, self._world.now
        bound = self._world.stop_seconds + REACTION_SECONDS
        replicas = [copy for copy in scene.instances if scene.state.jobs[copy.replica.job].spec.kind == "service"]
        if rooms and scene.can_start(job, Horizon.PROMPT, rooms, [*replicas, *self._kept_ahead(job)]):
            return bound
        if is_woken(job):
            patience_ends = (self._world.held_since(job.id) or now) + max_wait_seconds(job)
        elif job.spec.kind == "batch" and self._has_lone_replica_at(job.spec.priority):
            patience_ends = self._waiting_since(job, wait) + PAUSE_SECONDS
        else:
            patience_ends = self._waiting_since(job, wait) + OVERDUE_SECONDS
        return math.inf if now < patience_ends else bound + YIELD_SECONDS

    def _has_lone_replica_at(self, priority):
        jobs = (self._scene.state.jobs[copy.replica.job] for copy in self._scene.instances)
        return any(each.spec.min_replicas == 0 and each.size == 1 and each.spec.priority == priority for each in jobs)

    def _check_kept_place(self, job, wait):
        scene, place = self._scene, wait.place
        if place is None:
            return
        is_possible = scene.can_start(job, Horizon.SURE, place.rooms)
        if kept_rooms(job) is None and not is_possible:
            wait.place = None
            return
        if self._has_lasted(wait, "kept place dropped", kept_rooms(job) is None, REACTION_SECONDS):
            self._breach("progress", "kept place dropped", job, place.since, "its place is no longer kept")
            wait.place = None
            return
        # Room in an owner's limits is no place yet.
        is_clear = bool(place.rooms) and scene.can_start(job, Horizon.PROMPT, place.rooms, self._kept_ahead(job))
        bound = self._release_bound(job, wait, place.rooms) if is_clear else math.inf
        if self._has_lasted(wait, "kept place unused", bound < math.inf and self._may_stop_others(job), bound):
            text = f"everything in its kept place could have been released, but it has not started in {bound:.0f} s"
            self._breach("progress", "kept place unused", job, wait.lasting["kept place unused"], text)

    def _needs_ahead(self, job):
        """Yield the needs that a reservation may queue behind: those with claims, higher or older reservations."""
        own_utc = math.inf if job.reservation is None else job.reservation.since_utc
        for other in self._scene.state.live_jobs():
            if other.id == job.id or kept_rooms(other) is None:
                continue
            is_older = not other.claims and other.reservation.since_utc <= own_utc
            if other.claims or outranks(other, job) or (is_older and not outranks(job, other)):
                yield other

    def _kept_ahead(self, job):
        """Return stand-ins for the needs that a reservation may queue behind."""
        found = []
        for other in self._needs_ahead(job):
            found += [other.assignment_on(room.node, room.devices) for room in kept_rooms(other)] or _stand_ins(other)
        return found

    def _can_take_kept_place(self, job, horizon, beside=()):
        """A need inherits the room of the replicas that those ahead of it stop, even if it may not stop them itself."""
        scene, rooms = self._scene, kept_rooms(job)
        if scene.can_start(job, horizon, rooms, beside):
            return True
        gone = [copy for other in self._needs_ahead(job) for copy in scene.stopped_for(other)]
        return scene.can_start(job, horizon, rooms, beside, gone)

    def _check_head(self, job, wait):
        """Check the need that no other one may go before. This needs no reservation in the state."""
        scene, now = self._scene, self._world.now
        has_instances = any(replica.instances for replica in job.replicas)
        is_eligible = not has_instances and scene.can_start(job, Horizon.SURE) and self._may_stop_others(job)
        may_be_passed = kept_rooms(job) is None and not self._infers_reservations
        if not is_eligible or (may_be_passed and not self._is_head(job, wait)):
            wait.turn = None
        elif wait.turn is None and self._is_head(job, wait):
            batches = [(copy, scene.state.jobs[copy.replica.job].spec) for copy in scene.instances]
            batches = [(copy, spec) for copy, spec in batches if spec.kind == "batch"]
            limits = [copy.placed_at_utc + spec.timeout_seconds for copy, spec in batches if spec.timeout_seconds]
            wait.turn = Turn(now, {copy.id for copy, _ in batches}, max(limits, default=0.0) - EPOCH_UTC)
        turn = wait.turn
        is_entitled = turn is not None and (is_woken(job) or self._is_overdue(job, wait))
        is_placeless = is_entitled and kept_rooms(job) is None and not self._infers_reservations
        if self._has_lasted(wait, "head without a place", is_placeless, REACTION_SECONDS):
            self._breach("progress", "head without a place", job, turn.since, "it is first, but nothing is kept for it")
        if turn is not None:
            turn.earlier &= {copy.id for copy in scene.instances}
        is_due = turn is not None and not turn.earlier and self._release_bound(job, wait, None) < math.inf
        if self._has_lasted(wait, "head starves", is_due, 0):
            lent_until = max(turn.ends_by, wait.lasting["head starves"] + SHORT_JOB_SECONDS)
            if now > lent_until + self._release_bound(job, wait, None):
                text = "all batch work has ended that ran when it became first, and later work keeps it out"
                self._breach("progress", "head starves", job, turn.since, text)

    def _is_head(self, job, wait):
        scene = self._scene
        is_overdue = self._is_overdue(job, wait)
        for other in scene.needs:
            if other.id == job.id or (outranks(job, other) and not other.claims):
                continue
            if not scene.can_start(other, Horizon.ALLOWED):
                continue
            if outranks(other, job) or kept_rooms(other) is not None:
                return False
            other_since = max(other.submitted_at_utc - EPOCH_UTC, self._turn_at.get(other.id, 0.0))
            may_be_overdue = self._world.now - other_since >= OVERDUE_SECONDS - REACTION_SECONDS
            if is_overdue:
                goes_first = other_since <= self._waiting_since(job, wait)
            else:
                goes_first = not is_woken(job) or may_be_overdue or other.spec.kind == "service"
            if goes_first:
                return False
        return True

    def _is_overdue(self, job, wait):
        """Return whether a need has waited long, and its owner runs no batch work that started after its submission."""
        if self._world.now - self._waiting_since(job, wait) < OVERDUE_SECONDS:
            return False
        jobs = self._scene.state.jobs
        later = (jobs[copy.replica.job] for copy in self._scene.instances if copy.placed_at_utc >= job.submitted_at_utc)
        return not any(each.owner == job.owner and each.spec.kind == "batch" for each in later)

    # --- truth ---

    def _note_promise(self, job, wait, start_by):
        if self._may_stop_others(job) and (wait.promise is None or start_by < wait.promise[0]):
            wait.promise = max(start_by, self._world.now), self._world.now

    def _check_promise(self, job, wait):
        start_by, stated_at = wait.promise
        if self._world.now > start_by + PROMISE_MARGIN_SECONDS:
            text = f"at {stated_at:.0f} s it was expected to start by {start_by:.0f} s"
            self._breach("truth", "expected start missed", job, stated_at, text)
            wait.promise = None

    def _check_statements(self, job, wait):
        scene, now = self._scene, self._world.now
        if not self._may_stop_others(job):
            wait.promise = None
        if wait.promise is not None:
            self._check_promise(job, wait)
        is_due = now - wait.asked_at >= OUTLOOK_SECONDS and now >= self._excused_until
        if not is_due or (outlook := self._world.outlook(job)) is None:
            return
        wait.asked_at = now
        if outlook.start in ("now", "known"):
            self._note_promise(job, wait, now if outlook.start == "now" else outlook.start_by_utc - EPOCH_UTC)
            self._excuse_by_priority(job, wait, ())
        # A node that is lost or drained may return.
        is_whole = len(fit.open_nodes(scene.state)) == len(scene.state.nodes)
        if outlook.start == "never":
            self.exercised["truth: never was said"] += 1
            wait.never_at = now
            if scene.can_start(job, Horizon.SURE):
                self._breach("truth", "false never", job, now, "it was told never, but running work can make room")
        elif is_whole and not scene.can_start(job, Horizon.EVER):
            text = f"nothing that runs can make room for it, but its start is {outlook.start!r}"
            self._breach("truth", "never not said", job, now, text)


def _instance_count(job):
    return sum(replica.assignment is not None for replica in job.replicas)


def _stand_ins(job, count=0):
    """Return instances on no node, which hold the owner's limits for `count` ranks, or for the job's next start."""
    share = DeviceShare(uuid="", milli=job.spec.requirements.gpus_milli)
    return [job.assignment_on("", (share,))] * (count or job.at_once)
