"""Drive rolling updates: choose the replicas to replace next, and detect failure. Pure; runs on the leader.

- At most `max_unavailable` replicas are replaced at a time. The next ones follow once these have been ready for
  `min_healthy_seconds`.
- A replica that is not serving is replaced immediately, regardless of that limit.
- Normally the new instance is ready before the old one stops (duplicate_replicas.py). If both do not fit, the old one
  stops first, provided that another replica is serving or that it is the only one. It does not while a
  replaced instance is still draining, because that one's room may be enough. A full quota counts as a lack of room.
- An instance that serves stops first only when its node has the new revision's image. If that node cannot pull it,
  the update is rolled back.

An instance of the new revision that exits, cannot be started or fails its health check causes a rollback. So does a
changed check that fails on an instance which was adopted without a restart.

A rollback cannot fail. If its revision keeps crashing, the rollback ends early and stops no instance that serves. Those
instances remain outdated, so each is replaced if a new instance gets ready beside it (cluster/eviction.py).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from types import MappingProxyType

from msgspec.structs import replace

from gpulayer.core.cluster.commands import EndRollout, ReplaceReplicas
from gpulayer.model.check import CheckStatus
from gpulayer.model.cluster import ClusterState, Job, Replica
from gpulayer.model.ids import AttemptId, JobId, NodeId
from gpulayer.model.quota import amount_of, limits_of
from gpulayer.model.replica import Assignment, Outcome, Reason
from gpulayer.model.units import NEVER, Duration, Instant

# Planning takes milliseconds. A replacement that is still unplaced after this needs the old instance's resources.
ROOM_SECONDS = Duration(3.0)
# A commit takes milliseconds, so a proposal that has had no effect after a second is repeated.
RETRY_SECONDS = Duration(1.0)
# How long to wait for capacity on an unavailable node. This covers a daemon restart; other causes may last days.
AWAY_SECONDS = Duration(60.0)
# A restarted daemon reports nothing as ready until it has probed it, which can be slow on a busy host.
UNREADY_SECONDS = Duration(30.0)
# A replica that fails again this long after its first failure in a rollback is in a crash loop.
CRASH_LOOP_SECONDS = Duration(60.0)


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
        self, *, fits_instead: Callable[[Job, Sequence[int]], bool], fits_beside: Callable[[Job, int], bool]
    ) -> None:
        """Both callbacks are the Planner's methods, applied to the latest state."""
        self._fits_instead, self._fits_beside = fits_instead, fits_beside
        self._updated: frozenset[JobId] = frozenset()
        self._ready: dict[NodeId, dict[AttemptId, Instant]] = {}
        """The ready attempts on live nodes, and when this leader learned of each."""
        self._busy: dict[NodeId, frozenset[AttemptId]] = {}
        self._idle: dict[NodeId, dict[AttemptId, Instant]] = {}
        """Attempts that are neither ready nor busy, and from when each counts as not serving."""
        self._failed: dict[NodeId, Mapping[AttemptId, Reason]] = {}
        """Attempts with a run that exited or failed to start."""
        self._checks: dict[NodeId, Mapping[AttemptId, CheckStatus]] = {}
        self._without_place: dict[tuple[JobId, int, int], Instant] = {}
        """Since when each (job, revision, replica) has been waiting for its replacement to be placed."""
        self._trials: dict[tuple[JobId, int, int], _Trial] = {}
        self._backing_off: dict[NodeId, frozenset[AttemptId]] = {}
        self._proposed: dict[JobId, tuple[object, Instant]] = {}
        self._due_at: Instant = NEVER

    @property
    def deadline(self) -> Instant:
        return self._due_at

    def follow(self, before: ClusterState, after: ClusterState) -> None:
        """Process a newer state."""
        if after.jobs is not before.jobs:
            self._updated = frozenset(id for id, job in after.job_table.active.items() if job.rollout is not None)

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
    ) -> None:
        """Record the attempt statuses of a live node."""
        was_ready, was_idle = self._ready.get(node, {}), self._idle.get(node, {})
        self._ready[node] = {attempt: was_ready.get(attempt, now) for attempt in ready}
        self._idle[node] = {
            attempt: now if attempt in backing_off else was_idle.get(attempt, Instant(now + UNREADY_SECONDS))
            for attempt in attempts - ready - busy
        }
        self._busy[node], self._failed[node], self._checks[node] = busy, failed, checks
        self._backing_off[node] = backing_off

    def forget(self, node: NodeId) -> None:
        """Discard the statuses of a node that is no longer alive."""
        for known in (self._ready, self._busy, self._idle, self._failed, self._checks, self._backing_off):
            known.pop(node, None)

    def due(self, state: ClusterState, now: Instant) -> list[ReplaceReplicas | EndRollout]:
        """Return the commands to propose now."""
        self._due_at = NEVER
        found: list[ReplaceReplicas | EndRollout] = []
        if not self._updated:
            self._without_place, self._trials, self._proposed = {}, {}, {}
            return found
        wanted = set[tuple[JobId, int, int]]()
        for id in sorted(self._updated):
            job = state.jobs[id]
            if job.stopping is not None:
                continue
            command = self._next(_within_quota(state, job), self._pulling(state, job, now), now, wanted)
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
        self._without_place = {key: since for key, since in self._without_place.items() if key in wanted}
        revisions = {(id, state.jobs[id].revision) for id in self._updated}
        self._trials = {key: trial for key, trial in self._trials.items() if key[:2] in revisions}
        return found

    def _next(
        self, job: Job, pulling: set[int], now: Instant, wanted: set[tuple[JobId, int, int]]
    ) -> ReplaceReplicas | EndRollout | None:
        rollout = job.rollout
        assert rollout is not None
        failed = self._failure(job) if rollout.back_to is not None else None
        if failed is not None:
            return EndRollout(job=job.id, revision=job.revision, failed=failed)
        if rollout.back_to is None and (command := self._against_crashes(job, now)):
            return command
        missed = {each.index for each in job.wanted if each.is_to_move and self._is_missed(job, each.index, now)}
        # The planner may give these replicas the room that another one frees. Accept that, or they would deadlock.
        as_planned = _with_staying(job, missed)
        under_way = held = 0
        turn: list[Replica] = []
        without_room: list[int] = []
        for replica in job.wanted:
            own = replica.assignment
            if replica.outcome is not None:
                continue
            if own is None:
                under_way += 1  # it will be placed with the new revision
            elif own.revision == job.revision:
                under_way += not self._is_settled(job, own, now)
            elif replica.index not in rollout.moving:
                turn.append(replica)
            else:
                under_way += 1
                held += replica.index in missed and self._is_ready(own)
                if replica.is_to_move and self._needs_its_place(as_planned, replica, own, now, wanted):
                    without_room.append(replica.index)
        if failure := _failed_pull(job, pulling, without_room):
            return failure
        if without_room := [index for index in without_room if index not in pulling]:
            return self._replaced(job, without_room, stops_first=True)
        if job.starts_together and turn:
            every = [replica.index for replica in job.wanted if replica.outcome is None]
            indexes = [replica.index for replica in turn]
            if pulling:
                return _failed_pull(job, pulling, indexes)
            return self._replaced(job, indexes, stops_first=True) if self._fits_instead(job, every) else None
        idle = [replica.index for replica in turn if not self._serves(replica.assignment, now)]
        if idle and self._fits_instead(job, idle):
            return self._replaced(job, idle, stops_first=True)
        turn.sort(key=lambda replica: not self._is_busy(replica.assignment))
        if turn and self._is_busy(turn[0].assignment):
            under_way -= held  # they wait for a ready peer, which this busy one may never become
        serving = [replica.index for replica in turn if replica.index not in idle]
        # An unplaceable replica may wait for days, so it does not count. `_needs_its_place` guards availability.
        waiting = [each.index for each in job.wanted if each.assignment is None and each.outcome is None]
        if serving and waiting and not self._fits_instead(job, waiting[:1]):
            under_way -= len(waiting)
        begin = idle + serving[: max(0, rollout.max_unavailable - under_way - len(idle))]
        specs = (job.spec, *(job.spec_of(replica.assignment.revision) for replica in turn if replica.assignment))
        if turn and any(spec.is_at_most_once for spec in specs):
            # Such an instance stops as soon as its turn comes.
            if failure := _failed_pull(job, pulling, begin):
                return failure
            begin = [index for index in begin if index not in pulling and not self._is_missed(job, index, now)]
            begin = begin if self._fits_instead(job, begin) else []
        if begin:
            return self._replaced(job, begin, stops_first=False)
        # Neither does it hold up the end, once the new revision has proved itself and unless the update stopped it.
        is_proven = not turn and under_way == len(waiting) < sum(each.outcome is None for each in job.wanted)
        is_stuck = is_proven and not job.claims and set(waiting).isdisjoint(rollout.moving)
        if not turn and (not under_way or (is_stuck and not self._fits_instead(job, waiting[:1]))):
            return EndRollout(job=job.id, revision=job.revision)
        return None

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
        copy = replacement or replica.assignment
        if copy is None or copy.revision != job.revision:
            return trial
        has_failed = copy.id in self._backing_off.get(copy.node, ())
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
            return self._is_ready(own)
        if replica.index in job.rollout.moving:
            return self._is_missed(job, replica.index, now)
        return any(_replacement(job, each) or each.is_to_move for each in job.wanted)  # its turn comes after theirs

    def _pulling(self, state: ClusterState, job: Job, now: Instant) -> set[int]:
        """Return the serving replicas whose node is yet to pull the new revision's image."""
        found = set()
        for replica in job.wanted if job.spec.image is not None else ():
            own = replica.assignment
            if own is not None and (image := job.next_image(own)) is not None and self._serves(own, now):
                has = state.nodes[own.node].capabilities.containers
                if has is not None and not has.error and (image.pin is None or image.key not in has.images):
                    found.add(replica.index)
        return found

    def _replaced(self, job: Job, replicas: list[int], *, stops_first: bool) -> ReplaceReplicas:
        return ReplaceReplicas(
            job=job.id, revision=job.revision, replicas=tuple(sorted(replicas)), stops_first=stops_first
        )

    def _failure(self, job: Job) -> Reason | None:
        for replica in job.wanted:
            for copy in replica.copies:
                if copy.withdrawn is not None:
                    continue
                why = self._check_failure(job, copy)
                if why is None and copy.revision == job.revision and not copy.was_adopted:
                    why = self._failed.get(copy.node, {}).get(copy.id)
                if why is not None:
                    return Reason(code=why.code, text=f"replica {replica.index}: {why.text or why.code}")
        return None

    def _check_of(self, copy: Assignment) -> CheckStatus | None:
        """Return the instance's check status, or None until its node has reported it for the instance's revision."""
        status = self._checks.get(copy.node, {}).get(copy.id)
        return status if status is not None and status.revision == copy.revision else None

    def _has_passed_anywhere(self, job: Job) -> bool:
        copies = (copy for replica in job.wanted for copy in replica.copies if copy.revision == job.revision)
        return any(status is not None and status.stage == "healthy" for status in map(self._check_of, copies))

    def _check_failure(self, job: Job, copy: Assignment) -> Reason | None:
        """Return a check failure. This includes instances of a superseded update, whose check may still be on trial."""
        check, status = job.spec_of(copy.revision).check, self._check_of(copy)
        if check is None or status is None:
            return None
        is_current = copy.revision == job.revision
        if status.last is not None and status.failures >= check.unready_after:
            if status.stage == "trial":
                return Reason(
                    code="check_rejected", text=f"the new health check fails: {check.label}: {status.last.summary}"
                )
            if is_current and not copy.was_adopted:
                return Reason(code="check_failed", text=f"{check.label} is failing: {status.last.summary}")
        is_new_check = is_current and copy.was_adopted and job.has_changed_check
        if is_new_check and status.start_timed_out and not self._has_passed_anywhere(job):
            return Reason(code="check_rejected", text=f"{check.label} did not pass within the start timeout")
        return None

    def _is_settled(self, job: Job, copy: Assignment, now: Instant) -> bool:
        """Return whether an instance has been ready for long enough. During a rollback, it always has."""
        assert job.rollout is not None
        if job.rollout.back_to is None:
            return True
        check = self._check_of(copy)
        if job.has_changed_check and (check is None or check.stage == "trial"):
            return False
        if copy.was_adopted:
            # An instance that was failing before the update must not hold it up, once the check is known to work.
            is_healthy = check is not None and check.stage == "healthy"
            return not job.has_changed_check or is_healthy or self._has_passed_anywhere(job)
        ready_at = self._ready.get(copy.node, {}).get(copy.id)
        if ready_at is None or (check is not None and check.failures):
            return False
        settled_at = Instant(ready_at + job.rollout.min_healthy_seconds)
        if settled_at > now:
            self._due_at = min(self._due_at, settled_at)
        return settled_at <= now

    def _needs_its_place(
        self, job: Job, replica: Replica, own: Assignment, now: Instant, wanted: set[tuple[JobId, int, int]]
    ) -> bool:
        """Return whether the old instance must stop first to make room, and the service stays up meanwhile."""
        if not self._serves(own, now):
            return self._fits_instead(job, [replica.index])
        key = job.id, job.revision, replica.index
        wanted.add(key)
        # New weights may reach a node with room a little later than this one.
        if _frees_room_soon(job) or (job.spec.requirements.weights and not self._fits_instead(job, [replica.index])):
            self._without_place.pop(key, None)
        since = self._without_place.setdefault(key, now)
        if now < since + ROOM_SECONDS:
            self._due_at = min(self._due_at, Instant(since + ROOM_SECONDS))
            return False
        if now < since + AWAY_SECONDS and (job.claims or self._fits_beside(job, replica.index)):
            return False
        return not self._is_missed(job, replica.index, now) and self._fits_instead(job, [replica.index])

    def _is_missed(self, job: Job, index: int, now: Instant) -> bool:
        """Return whether stopping this replica would leave none serving, or too many unavailable."""
        assert job.rollout is not None
        others = [each.assignment for each in job.wanted if each.index != index and each.outcome is None]
        if job.rollout.max_unavailable > len(others) or not self._serves(job.replicas[index].assignment, now):
            return False
        # A busy replica may be hung, so it can stand in for another busy one but not for a ready one.
        has_its_like = self._is_busy(job.replicas[index].assignment) and any(map(self._is_busy, others))
        has_stand_in = has_its_like or any(map(self._is_ready, others))
        return others.count(None) >= job.rollout.max_unavailable or not has_stand_in

    def _is_ready(self, copy: Assignment | None) -> bool:
        return copy is not None and copy.id in self._ready.get(copy.node, ())

    def _is_busy(self, copy: Assignment | None) -> bool:
        return copy is not None and copy.id in self._busy.get(copy.node, ())

    def _serves(self, copy: Assignment | None, now: Instant) -> bool:
        """Return whether an instance may be serving. Without a current report from its node, assume that it is."""
        return copy is not None and now < self._idle.get(copy.node, {}).get(copy.id, NEVER)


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
    return any(job.is_draining(copy) for replica in settled for copy in replica.others)


def _within_quota(state: ClusterState, job: Job) -> Job:
    """Return the job as if the unplaced replicas that exceed its owner's quota had ended. They delay no update."""
    live = [each for each in job.wanted if each.outcome is None]
    unplaced = [each.index for each in live if each.assignment is None]
    if not unplaced or job.starts_together or (allowed := min(_allowed(state, job), default=None)) is None:
        return job
    surplus = set(unplaced[max(0, max(1, allowed) - (len(live) - len(unplaced))) :])
    over = Outcome(result="cancelled", reason=Reason(code="quota"))
    return replace(
        job, replicas=tuple(replace(each, outcome=over) if each.index in surplus else each for each in job.replicas)
    )


def _allowed(state: ClusterState, job: Job) -> Iterator[int]:
    """Yield how many replicas fit beside the owner's other jobs, for each of the owner's limits."""
    for resource, most in limits_of(state, job.owner).items():
        if needed := getattr(job.spec.requirements, resource):
            others = (each for each in state.job_table.active.values() if each.owner == job.owner and each.id != job.id)
            used = sum(amount_of(copy, resource) for other in others for each in other.replicas for copy in each.copies)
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
