"""Drive rolling updates: choose the replicas to replace next, and detect failure. Pure; runs on the leader.

- At most `max_unavailable` replicas are replaced at a time. The next ones follow once these have been ready for
  `Rollout.healthy_seconds`. With a canary, the update pauses after that many replicas.
- A replica that is not serving is replaced immediately, regardless of that limit.
- Normally the new instance is ready before the old one stops (duplicate_replicas.py). If both do not fit, the old one
  stops first, provided that another replica is serving or that it is the only one. It does not while a
  replaced instance is still draining, because that one's room may be enough. A full quota counts as a lack of room.
- An instance that serves stops first only when its node has the new revision's image. If that node cannot pull it,
  the update is rolled back.

An instance of the new revision that exits, cannot be started or fails its health check causes a rollback. So does a
changed check that fails on an instance which was adopted without a restart. release_watch.py has the start timeout,
and judges the crashes of a service that uses others.

If a service has no instance and its new revision finds no room, the update is postponed until the old one is placed.

A rollback cannot fail. If its revision keeps crashing, the rollback ends early and stops no instance that serves. Those
instances remain outdated, so each is replaced if a new instance gets ready beside it (cluster/eviction.py).

duties.py passes in the state and the nodes' reports, and proposes what `due` returns. cluster/services/updates.py
applies those commands. A rollout whose `back_to` is None is a rollback, unless it is postponed. An instance is *busy*
if it listens but is too loaded to answer a probe. It counts as *serving* until it backs off, or has been neither ready
nor busy for UNREADY_SECONDS. For example, web has three replicas at revision 1. With the defaults, web.0 gets a new
instance, and web.1 follows when that has been ready for 10 seconds.
"""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from types import MappingProxyType

from msgspec.structs import replace

from gpulayer.core.cluster.commands import EndRollout, PassStage, PostponeRollout, ReplaceReplicas
from gpulayer.core.cluster.services.updates import interim_spec
from gpulayer.core.leader.services.readiness import Readiness
from gpulayer.model.ids import AttemptId, JobId, NodeId
from gpulayer.model.jobs.replicas.replica import CRASH_LOOP_RUNS, Assignment, Outcome, ReplicaStatus
from gpulayer.model.jobs.services.check import CheckStatus
from gpulayer.model.reasons.health import CHECK_FAILED, CHECK_REJECTED
from gpulayer.model.reasons.queue import QUOTA
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.starts import HOST_FAULT_REASONS
from gpulayer.model.scheduling.pool import may_postpone, measured_start
from gpulayer.model.scheduling.quota import amount_of, limits_of
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.replicas import Replica
from gpulayer.model.state.stored_job import Rollout
from gpulayer.model.units import NEVER, Duration, Instant

# Planning takes milliseconds. A replacement that is still unplaced after this needs the old instance's resources.
ROOM_SECONDS = Duration(3.0)
# A commit takes milliseconds, so a proposal that has had no effect after a second is repeated.
RETRY_SECONDS = Duration(1.0)
# How long to wait for capacity on an unavailable node. This covers a daemon restart; other causes may last days.
AWAY_SECONDS = Duration(60.0)
# A restarted daemon reports nothing as ready until it has probed it, which can be slow on a busy host.
UNREADY_SECONDS = Duration(30.0)
# A node reports within milliseconds that an instance stops. One that gets no orders must not hold an update up.
UNLISTING_SECONDS = Duration(3.0)
# A replica that fails again this long after its first failure in a rollback is in a crash loop.
CRASH_LOOP_SECONDS = Duration(60.0)
# A run without a port is ready only after this long.
READYING_SECONDS = Duration(1.0)


type _Command = ReplaceReplicas | EndRollout | PassStage | PostponeRollout
type _Key = tuple[JobId, int, int]
"""A job, its revision and a replica's index."""


@dataclass(slots=True)
class _Survey:
    """How far an update has come. Replicas that have ended, are settled, or await a promotion are in no list."""

    unplaced: list[int] = field(default_factory=list)
    """They have no instance, and will be placed with the new revision."""
    unsettled: list[int] = field(default_factory=list)
    """They run the new revision, but have not been ready for long enough."""
    replacing: list[Replica] = field(default_factory=list)
    """They run an old revision, and their replacement has begun."""
    outdated: list[Replica] = field(default_factory=list)
    """They run an old revision, and wait for their turn."""
    indispensable: set[int] = field(default_factory=set)
    """They await a replacement, and the service cannot do without them until then."""

    @property
    def under_way(self) -> int:
        """How many replicas count against `max_unavailable`."""
        return len(self.unplaced) + len(self.unsettled) + len(self.replacing)


@dataclass(slots=True)
class _Trial:
    """One replica's failures at the revision of a rollback."""

    replacement: int | None = None
    """The attempt of the replacement that was seen last."""
    first_failed_at: Instant = NEVER
    is_crash_loop: bool = False


class Rollouts:
    """Tracks the services that are being updated, and the status of their instances."""

    def __init__(
        self,
        readiness: Readiness,
        *,
        fits_instead: Callable[[Job, Sequence[int]], bool],
        fits_beside: Callable[[Job, int], bool],
        may_ever_fit: Callable[[Job], bool] = lambda job: True,
        may_blame: Callable[[Job, Instant], bool] = lambda job, now: True,
    ) -> None:
        """The callbacks are the methods of placement/what_if.py and release_watch.py, applied to the latest state."""
        self._may_blame = may_blame
        self._statuses: dict[NodeId, Mapping[AttemptId, ReplicaStatus]] = {}
        self._readiness = readiness
        self._fits_instead = fits_instead
        self._fits_beside = fits_beside
        self._may_ever_fit = may_ever_fit
        self._updating: frozenset[JobId] = frozenset()
        self._busy: dict[NodeId, frozenset[AttemptId]] = {}
        self._not_serving_from: dict[NodeId, dict[AttemptId, Instant]] = {}
        """Attempts that are neither ready nor busy, and from when each counts as not serving."""
        self._failed: dict[NodeId, Mapping[AttemptId, Reason]] = {}
        """Attempts with a run that exited or failed to start."""
        self._checks: dict[NodeId, Mapping[AttemptId, CheckStatus]] = {}
        self._without_place: dict[_Key, Instant] = {}
        """Since when each (job, revision, replica) has been waiting for its replacement to be placed."""
        self._still_without_place: set[_Key] = set()
        """Those that the current call of `due` has found waiting. It forgets the others."""
        self._trials: dict[_Key, _Trial] = {}
        self._backing_off: dict[NodeId, frozenset[AttemptId]] = {}
        self._proposed: dict[JobId, tuple[object, Instant]] = {}
        self._finished: dict[tuple[JobId, int], Instant] = {}
        """Since when the rollout of each (job, revision) has only been waiting for old instances to be unlisted."""
        self._due_at: Instant = NEVER

    @property
    def deadline(self) -> Instant:
        return self._due_at

    def follow(self, before: ClusterState, after: ClusterState) -> None:
        """Process a newer state."""
        if after.jobs is not before.jobs:
            self._updating = frozenset(id for id, job in after.job_table.active.items() if job.rollout is not None)

    def observe(
        self,
        node: NodeId,
        now: Instant,
        *,
        attempts: frozenset[AttemptId],
        ready: frozenset[AttemptId],
        busy: frozenset[AttemptId],
        backing_off: frozenset[AttemptId],
        failed: Mapping[AttemptId, Reason],
        checks: Mapping[AttemptId, CheckStatus] = MappingProxyType({}),
        statuses: Mapping[AttemptId, ReplicaStatus] = MappingProxyType({}),
    ) -> None:
        """Record the attempt statuses of a live node."""
        was_idle = self._not_serving_from.get(node, {})
        self._not_serving_from[node] = {
            attempt: now if attempt in backing_off else was_idle.get(attempt, Instant(now + UNREADY_SECONDS))
            for attempt in attempts - ready - busy
        }
        self._busy[node] = busy
        self._failed[node] = failed
        self._checks[node] = checks
        self._statuses[node] = statuses
        self._backing_off[node] = backing_off

    def forget(self, node: NodeId) -> None:
        """Discard the statuses of a node that is no longer alive."""
        for known in (
            self._busy,
            self._not_serving_from,
            self._failed,
            self._checks,
            self._backing_off,
            self._statuses,
        ):
            known.pop(node, None)

    def due(self, state: ClusterState, now: Instant) -> list[_Command]:
        """Return the commands to propose now."""
        self._due_at = NEVER
        found: list[_Command] = []
        if not self._updating:
            self._without_place = {}
            self._trials = {}
            self._proposed = {}
            self._finished = {}
            return found
        self._still_without_place = set()
        for id in sorted(self._updating):
            job = state.jobs[id]
            if job.stopping is not None:
                continue
            command: _Command | None
            if job.revisions.postponed_revision is not None:
                command = self._resumption(job)
            elif self._must_postpone(state, job, now):
                command = PostponeRollout(job=job.id, revision=job.revision)
            else:
                command = self._next_step(_within_quota(state, job), self._pulling(state, job, now), now)
            if command is None:
                # Capacity can change without an event here, so poll.
                self._due_at = min(self._due_at, Instant(now + RETRY_SECONDS))
                continue
            last, at = self._proposed.get(id, (None, now))
            if last == command and now < at + RETRY_SECONDS:
                self._due_at = min(self._due_at, Instant(at + RETRY_SECONDS))
                continue
            self._proposed[id] = command, now
            self._due_at = min(self._due_at, Instant(now + RETRY_SECONDS))
            found.append(command)
        self._without_place = {
            key: since for key, since in self._without_place.items() if key in self._still_without_place
        }
        revisions = {(id, state.jobs[id].revision) for id in self._updating}
        self._trials = {key: trial for key, trial in self._trials.items() if key[:2] in revisions}
        self._finished = {key: since for key, since in self._finished.items() if key in revisions}
        return found

    def _must_postpone(self, state: ClusterState, job: Job, now: Instant) -> bool:
        if not may_postpone(state, job):
            return False
        index = job.wanted[0].index
        key = job.id, job.revision, index
        self._still_without_place.add(key)
        if now < self._without_place.setdefault(key, now) + ROOM_SECONDS:
            return False
        return not self._fits_instead(job, [index]) and self._may_ever_fit(replace(job, spec=interim_spec(job)))

    def _resumption(self, job: Job) -> EndRollout | None:
        """End a postponement once the old revision is placed or never will be, or once only the new one has room."""
        command = EndRollout(job=job.id, revision=job.revision)
        if any(replica.assignment is not None for replica in job.wanted) or not self._may_ever_fit(job):
            return command
        first = [job.wanted[0].index]
        if self._fits_instead(job, first):
            return None  # another revision would void the plan that places it, and a queued job would take the room
        return command if self._fits_instead(replace(job, spec=job.revisions.intended_spec), first) else None

    def _next_step(self, job: Job, pulling: set[int], now: Instant) -> _Command | None:
        """Return the next step of an update or a rollback, or None if it has to wait. The first rule that applies wins.

        `pulling` are the serving replicas whose node does not have the new image yet.
        """
        assert job.rollout is not None
        # 1. An update fails, and a rollback gives up on a revision that crashes.
        if job.rollout.back_to is not None:
            if (failed := self._failure(job, now)) is not None:
                return EndRollout(job=job.id, revision=job.revision, failed=failed)
        elif command := self._against_crashes(job, now):
            return command
        if unapproved := _unapproved(job, job.rollout):
            return self._replaced(job, unapproved, stops_first=True)
        survey = self._survey(job, now)

        # 2. An old instance stops first if its replacement has no other room.
        in_the_way = self._in_the_way(job, survey, now)
        if failure := _failed_pull(job, pulling, in_the_way):
            return failure
        if stoppable := [index for index in in_the_way if index not in pulling]:
            return self._replaced(job, stoppable, stops_first=True)

        # 3. Further replicas get their turn.
        if job.rollout.canary and not job.rollout.canary_replicas:
            survey.outdated = _next_canaries(job, job.rollout, survey)
        if survey.outdated and job.starts_together:
            return self._replace_together(job, survey, pulling)
        if survey.outdated:
            return self._begin_turns(job, survey, pulling, now)

        # 4. The rollout ends, or pauses.
        if job.rollout.is_paused or not self._is_finished(job, survey) or self._awaits_unlisting(job, now):
            return None
        if job.rollout.canary:
            return PassStage(job=job.id, revision=job.revision, stage="canary")
        return EndRollout(job=job.id, revision=job.revision)

    def _survey(self, job: Job, now: Instant) -> _Survey:
        assert job.rollout is not None
        survey = _Survey()
        for replica in job.wanted:
            if replica.is_to_move and self._is_indispensable(job, replica.index, now):
                survey.indispensable.add(replica.index)
            if replica.outcome is not None or job.revisions.is_held_back(replica.index):
                continue
            if replica.assignment is None:
                survey.unplaced.append(replica.index)
            elif replica.assignment.revision == job.revision:
                if not self._is_settled(job, replica.assignment, now):
                    survey.unsettled.append(replica.index)
            elif replica.index in job.rollout.moving:
                survey.replacing.append(replica)
            else:
                survey.outdated.append(replica)
        return survey

    def _in_the_way(self, job: Job, survey: _Survey, now: Instant) -> list[int]:
        """Return the replicas whose old instance must stop before the new one can be placed."""
        # The planner may give an indispensable replica the room that another frees. Accept that, or they deadlock.
        as_planned = _with_staying(job, survey.indispensable)
        awaiting = (replica for replica in survey.replacing if replica.is_to_move)
        return [replica.index for replica in awaiting if self._needs_its_place(as_planned, replica, now)]

    def _replace_together(self, job: Job, survey: _Survey, pulling: set[int]) -> ReplaceReplicas | EndRollout | None:
        """Stop all outdated replicas of a job whose replicas start together, once the new ones can all start."""
        outdated = [replica.index for replica in survey.outdated]
        if pulling:
            return _failed_pull(job, pulling, outdated)
        live = [replica.index for replica in job.wanted if replica.outcome is None]
        return self._replaced(job, outdated, stops_first=True) if self._fits_instead(job, live) else None

    def _begin_turns(
        self, job: Job, survey: _Survey, pulling: set[int], now: Instant
    ) -> ReplaceReplicas | EndRollout | None:
        """Replace every outdated replica that does not serve, and as many others as `max_unavailable` allows."""
        assert job.rollout is not None
        idle = [replica.index for replica in survey.outdated if not self._serves(replica.assignment, now)]
        if idle and self._fits_instead(job, idle):
            return self._replaced(job, idle, stops_first=True)
        beginning = idle + self._serving_in_turn(job, survey, idle)

        old_specs = (job.spec_of(each.assignment.revision) for each in survey.outdated if each.assignment is not None)
        if any(spec.is_at_most_once for spec in (job.spec, *old_specs)):
            # Such an instance stops as soon as its turn comes, so its turn waits until it could be replaced at once.
            if failure := _failed_pull(job, pulling, beginning):
                return failure
            beginning = [
                index for index in beginning if index not in pulling and not self._is_indispensable(job, index, now)
            ]
            if not self._fits_instead(job, beginning):
                return None
        return self._replaced(job, beginning, stops_first=False) if beginning else None

    def _serving_in_turn(self, job: Job, survey: _Survey, idle: list[int]) -> list[int]:
        """Return the outdated replicas that serve, and for which `max_unavailable` leaves room beside the idle ones."""
        assert job.rollout is not None
        busy_first = sorted(survey.outdated, key=lambda replica: not self._is_busy(replica.assignment))
        serving = [replica.index for replica in busy_first if replica.index not in idle]

        under_way = survey.under_way
        if self._is_busy(busy_first[0].assignment):
            # These wait for a ready peer, which the busy replica may become only by being replaced.
            held = (each for each in survey.replacing if each.index in survey.indispensable)
            under_way -= sum(self._readiness.is_ready(each.assignment) for each in held)
        if serving and self._is_unplaceable(job, survey):
            # Such a replica may wait for days. `_needs_its_place` still guards the availability.
            under_way -= len(survey.unplaced)
        return serving[: max(0, job.rollout.max_unavailable - under_way - len(idle))]

    def _is_finished(self, job: Job, survey: _Survey) -> bool:
        """Return whether a rollout without outdated replicas is over. A replica that fits nowhere does not delay it."""
        assert job.rollout is not None
        if survey.unsettled or survey.replacing:
            return False
        if not survey.unplaced:
            return True
        if job.rollout.canary_replicas:  # a pause would invite the promotion of a revision that has never run
            return False
        is_proven = len(survey.unplaced) < sum(each.outcome is None for each in job.wanted)
        has_stopped_them = not set(survey.unplaced).isdisjoint(job.rollout.moving)
        return is_proven and not has_stopped_them and not job.claims and self._is_unplaceable(job, survey)

    def _awaits_unlisting(self, job: Job, now: Instant) -> bool:
        """Return whether a replaced instance still gets requests, because its node has yet to report that it stops."""
        others = (instance for replica in job.replicas for instance in replica.others)
        if not any(each.revision != job.revision and self._readiness.is_ready(each) for each in others):
            return False
        return now < self._finished.setdefault((job.id, job.revision), now) + UNLISTING_SECONDS

    def _is_unplaceable(self, job: Job, survey: _Survey) -> bool:
        """Return whether replicas are unplaced, and the first of them fits nowhere."""
        return bool(survey.unplaced) and not self._fits_instead(job, survey.unplaced[:1])

    def _against_crashes(self, job: Job, now: Instant) -> ReplaceReplicas | EndRollout | None:
        """Return the command that keeps a rollback from waiting for a revision that crashes."""
        live = [replica for replica in job.wanted if replica.outcome is None]
        trials = [self._trial(job, replica, now) for replica in live]
        old = [own for each in live if (own := each.assignment) is not None and own.revision != job.revision]
        idle = [own.replica.index for own in old if not self._serves(own, now)]
        if replaced := [index for index in idle if _replacement(job, job.replicas[index]) is not None]:
            return self._replaced(job, replaced, stops_first=True)
        # Without a rollout, an outdated instance that must not run twice would stop at once.
        if idle or not old or any(job.spec.is_at_most_once or job.spec_of(own.revision).is_at_most_once for own in old):
            return None
        others = (each for each, trial in zip(live, trials, strict=True) if not trial.is_crash_loop)
        if any(trial.is_crash_loop for trial in trials) and all(self._is_at_rest(job, each, now) for each in others):
            return EndRollout(job=job.id, revision=job.revision)
        return None

    def _trial(self, job: Job, replica: Replica, now: Instant) -> _Trial:
        """Update and return a replica's failures. A replacement that ends permanently is followed by another one."""
        trial = self._trials.setdefault((job.id, job.revision, replica.index), _Trial())
        replacement = _replacement(job, replica)
        instance = replacement or replica.assignment
        if instance is None or instance.revision != job.revision:
            return trial
        has_failed = instance.id in self._backing_off.get(instance.node, ())
        if replacement is not None:
            has_failed |= trial.replacement not in (None, replacement.attempt)
            trial.replacement = replacement.attempt
        if has_failed:
            trial.first_failed_at = min(trial.first_failed_at, now)
        trial.is_crash_loop = has_failed and now >= trial.first_failed_at + CRASH_LOOP_SECONDS
        return trial

    def _is_at_rest(self, job: Job, replica: Replica, now: Instant) -> bool:
        """Return whether a replica can make no progress while the others crash."""
        assert job.rollout is not None
        own = replica.assignment
        if self._trials[job.id, job.revision, replica.index].first_failed_at != NEVER:
            return True
        if own is None or _replacement(job, replica) is not None:
            return False
        if own.revision == job.revision:
            return self._readiness.is_ready(own)
        if replica.index in job.rollout.moving:
            return self._is_indispensable(job, replica.index, now)
        return any(_replacement(job, each) or each.is_to_move for each in job.wanted)  # its turn comes after theirs

    def _pulling(self, state: ClusterState, job: Job, now: Instant) -> set[int]:
        """Return the serving replicas whose node is yet to pull the new revision's image."""
        found = set()
        for replica in job.wanted if job.spec.image is not None else ():
            own = replica.assignment
            if own is not None and (image := job.revisions.next_image(own)) is not None and self._serves(own, now):
                has = state.nodes[own.node].capabilities.containers
                if has is not None and not has.error and (image.pin is None or image.key not in has.images):
                    found.add(replica.index)
        return found

    def _replaced(self, job: Job, replicas: list[int], *, stops_first: bool) -> ReplaceReplicas:
        return ReplaceReplicas(
            job=job.id, revision=job.revision, replicas=tuple(sorted(replicas)), stops_first=stops_first
        )

    def _failure(self, job: Job, now: Instant) -> Reason | None:
        for replica in job.wanted:
            for instance in replica.instances:
                if instance.withdrawn is not None:
                    continue
                why = self._check_failure(job, instance)
                if why is not None and not self._may_blame(job, now):
                    why = None
                if why is None and instance.revision == job.revision and not instance.was_adopted:
                    why = self._run_failure(job, instance)
                if why is not None:
                    return Reason(code=why.code, text=f"replica {replica.index}: {why.text or why.code}")
        return None

    def _run_failure(self, job: Job, instance: Assignment) -> Reason | None:
        """Return why a run has ended or failed to start, unless that is no crash or release_watch.py judges it."""
        assert job.rollout is not None
        status = self._statuses.get(instance.node, {}).get(instance.id)
        if job.rollout.safeguards is not None and status is not None and status.last_exit is not None:
            may_be_excused = bool(job.spec.used_services) and status.last_exit.is_own_fault
            if may_be_excused or is_clean_exit(job.rollout, status):
                return None
        # A fault of the host may pass, or may move the replica to another host, so it gets a few tries.
        is_last_try = instance.attempt == job.replicas[instance.replica.index].attempts
        if status is not None and is_last_try and _host_keeps_failing(status):
            return status.reason
        return self._failed.get(instance.node, {}).get(instance.id)

    def _check_of(self, instance: Assignment) -> CheckStatus | None:
        """Return the instance's check status, or None until its node has reported it for the instance's revision."""
        status = self._checks.get(instance.node, {}).get(instance.id)
        return status if status is not None and status.revision == instance.revision else None

    def _has_passed_anywhere(self, job: Job) -> bool:
        instances = (
            instance for replica in job.wanted for instance in replica.instances if instance.revision == job.revision
        )
        return any(status is not None and status.stage == "healthy" for status in map(self._check_of, instances))

    def _check_failure(self, job: Job, instance: Assignment) -> Reason | None:
        """Return a check failure. This includes instances of a superseded update, whose check may still be on trial."""
        check = job.spec_of(instance.revision).check
        status = self._check_of(instance)
        if check is None or status is None:
            return None
        is_current = instance.revision == job.revision
        if status.last is not None and status.failures >= check.unready_after:
            if status.stage == "trial":
                return CHECK_REJECTED.reason(f"the new health check fails: {check.label}: {status.last.summary}")
            if is_current and not instance.was_adopted:
                return CHECK_FAILED.reason(f"{check.label} is failing: {status.last.summary}")
        is_new_check = is_current and instance.was_adopted and job.revisions.has_changed_check
        if is_new_check and status.start_timed_out and not self._has_passed_anywhere(job):
            return CHECK_REJECTED.reason(f"{check.label} did not pass within the start timeout")
        return None

    def _is_settled(self, job: Job, instance: Assignment, now: Instant) -> bool:
        """Return whether an instance has been ready for long enough. During a rollback, it always has."""
        assert job.rollout is not None
        if job.rollout.back_to is None:
            return True
        check = self._check_of(instance)
        if job.revisions.has_changed_check and (check is None or check.stage == "trial"):
            return False
        if instance.was_adopted:
            # An instance that was failing before the update must not hold it up, once the check is known to work.
            is_healthy = check is not None and check.stage == "healthy"
            return not job.revisions.has_changed_check or is_healthy or self._has_passed_anywhere(job)
        ready_at = self._readiness.since(instance)
        if ready_at is None or (check is not None and check.failures):
            return False
        settled_at = Instant(ready_at + job.rollout.healthy_seconds)
        if settled_at > now:
            self._due_at = min(self._due_at, settled_at)
        return settled_at <= now

    def _needs_its_place(self, job: Job, replica: Replica, now: Instant) -> bool:
        """Return whether the old instance must stop first to make room, and the service stays up meanwhile."""
        if not self._serves(replica.assignment, now):
            return self._fits_instead(job, [replica.index])
        key = job.id, job.revision, replica.index
        self._still_without_place.add(key)
        # New weights may reach a node with room a little later than this one.
        # Room that has just become free may go to a queued job, and the stopped revision would only be started again.
        needs_lasting_room = bool(job.spec.requirements.weights) or measured_start(job) is not None
        if _frees_room_soon(job) or (needs_lasting_room and not self._fits_instead(job, [replica.index])):
            self._without_place.pop(key, None)
        since = self._without_place.setdefault(key, now)
        if now < since + ROOM_SECONDS:
            self._due_at = min(self._due_at, Instant(since + ROOM_SECONDS))
            return False
        if now < since + AWAY_SECONDS and (job.claims or self._fits_beside(job, replica.index)):
            return False
        return not self._is_indispensable(job, replica.index, now) and self._fits_instead(job, [replica.index])

    def _is_indispensable(self, job: Job, index: int, now: Instant) -> bool:
        """Return whether stopping this replica would leave none serving, or too many unavailable."""
        assert job.rollout is not None
        others = [each.assignment for each in job.wanted if each.index != index and each.outcome is None]
        if job.rollout.max_unavailable > len(others) or not self._serves(job.replicas[index].assignment, now):
            return False
        # A busy replica may be hung, so it can stand in for another busy one but not for a ready one.
        has_its_like = self._is_busy(job.replicas[index].assignment) and any(map(self._is_busy, others))
        has_stand_in = has_its_like or any(map(self._readiness.is_ready, others))
        return others.count(None) >= job.rollout.max_unavailable or not has_stand_in

    def _is_busy(self, instance: Assignment | None) -> bool:
        return instance is not None and instance.id in self._busy.get(instance.node, ())

    def _serves(self, instance: Assignment | None, now: Instant) -> bool:
        """Return whether an instance may be serving. Without a current report from its node, assume that it is."""
        return instance is not None and now < self._not_serving_from.get(instance.node, {}).get(instance.id, NEVER)


def is_clean_exit(rollout: Rollout, status: ReplicaStatus) -> bool:
    """Return whether the last run has done its work and ended. One that only prints its help has not."""
    last = status.last_exit
    if last is None or not last.is_clean or status.start_failed:
        return False
    return last.uptime_seconds > READYING_SECONDS + rollout.min_healthy_seconds


def _host_keeps_failing(status: ReplicaStatus) -> bool:
    is_host_fault = status.reason is not None and status.reason.code in HOST_FAULT_REASONS
    return is_host_fault and status.streaks.failed_starts >= CRASH_LOOP_RUNS


def _unapproved(job: Job, rollout: Rollout) -> list[int]:
    """Return the canary that must return to the proven revision, because all other replicas have yielded."""
    held_back = (job.replicas[index] for index in rollout.canary_replicas if job.revisions.is_held_back(index))
    running = (own for each in held_back if (own := each.assignment) and each.outcome is None)
    return [own.replica.index for own in running if own.revision > (rollout.back_to or 0) and not own.was_adopted]


def _next_canaries(job: Job, rollout: Rollout, survey: _Survey) -> list[Replica]:
    """Return the outdated replicas of a canary that names none: those of an earlier one, and as many as it lacks."""
    if rollout.is_paused:
        return []
    proven = [
        each for each in survey.outdated if each.assignment and each.assignment.revision <= (rollout.back_to or 0)
    ]
    taken = sum(each.outcome is None for each in job.wanted) - len(proven)
    staying = proven[max(0, rollout.canary - taken) :] or proven[-1:]
    return [each for each in survey.outdated if each not in staying]


def _replacement(job: Job, replica: Replica) -> Assignment | None:
    """Return the instance of the current revision that is to take over from an outdated one."""
    if replica.assignment is None or replica.assignment.revision == job.revision:
        return None
    return next((other for other in replica.others if other.withdrawn is None and other.revision == job.revision), None)


def _failed_pull(job: Job, pulling: set[int], stopping: list[int]) -> EndRollout | None:
    """Return a rollback if one of the replicas that must stop first is on a node that cannot pull the image."""
    assert job.rollout is not None
    instances = (job.replicas[index].assignment for index in stopping if index in pulling)
    nodes = {own.node for own in instances if own is not None}
    failure = next((reason for node, reason in job.rollout.failed_pulls if node in nodes), None)
    return None if failure is None else EndRollout(job=job.id, revision=job.revision, failed=failure)


def _frees_room_soon(job: Job) -> bool:
    """Return whether an instance is draining whose own replica does not need the room that it will free."""
    settled = (
        replica for replica in job.replicas[:: job.spec.ranks] if replica.assignment is not None or replica.retired
    )
    return any(job.revisions.is_draining(instance) for replica in settled for instance in replica.others)


def _within_quota(state: ClusterState, job: Job) -> Job:
    """Return the job as if the unplaced replicas that exceed its owner's quota had ended. They delay no update."""
    live = [each for each in job.wanted if each.outcome is None]
    unplaced = [each.index for each in live if each.assignment is None]
    if not unplaced or job.starts_together or (allowed := min(_allowed(state, job), default=None)) is None:
        return job
    surplus = set(unplaced[max(0, max(1, allowed) - (len(live) - len(unplaced))) :])
    over = Outcome(result="cancelled", reason=QUOTA.reason())
    return replace(
        job, replicas=tuple(replace(each, outcome=over) if each.index in surplus else each for each in job.replicas)
    )


def _allowed(state: ClusterState, job: Job) -> Iterator[int]:
    """Yield how many replicas fit beside the owner's other jobs, for each of the owner's limits."""
    for resource, most in limits_of(state, job.owner).items():
        if needed := getattr(job.spec.requirements, resource):
            others = (each for each in state.job_table.active.values() if each.owner == job.owner and each.id != job.id)
            used = sum(
                amount_of(instance, resource)
                for other in others
                for each in other.replicas
                for instance in each.instances
            )
            yield (most - used) // (needed * job.spec.ranks)


def _with_staying(job: Job, indexes: Collection[int]) -> Job:
    """Return the job as if these replicas did not need replacements."""
    replicas = tuple(
        replace(each, assignment=replace(each.assignment, leaving=False))
        if each.assignment is not None and each.index in indexes
        else each
        for each in job.replicas
    )
    return replace(job, replicas=replicas)
