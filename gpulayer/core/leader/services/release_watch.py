"""Watch a new revision of a service from its first start to the end of its probation. Pure; runs on the leader.

model/jobs/services/safeguards.py describes the stages. rollout.py replaces the replicas, and fails an update at its
first crash. This duty has the rules that need time: the first replica's wait, the default start timeout, and the
probation.

It also judges the crashes of a service with `--uses`. For example, Redis restarts while api is updated, and api exits
because it cannot connect. A crash counts only if every used service has been ready since that run began, and stays so
a little longer, since the news of a dead host arrives after the crash that it has caused.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from gpulayer.core.cluster.commands import CountCrash, EndRollout, PassStage
from gpulayer.core.cluster.services.used_services import means, service_for
from gpulayer.core.leader.services.readiness import Readiness
from gpulayer.core.leader.services.rollout import is_clean_exit
from gpulayer.core.views.replica_status import why_restarted
from gpulayer.model.ids import AttemptId, JobId, NodeId
from gpulayer.model.jobs.replicas.replica import Assignment, Exit, ReplicaStatus
from gpulayer.model.jobs.services.safeguards import PROBATION_CRASHES, PROBATION_SECONDS, Probation, Safeguards
from gpulayer.model.jobs.services.used_services import UsedService
from gpulayer.model.reasons.health import NEVER_READY, TOO_BUSY
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.starts import SETTING_UP
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.stored_job import Rollout
from gpulayer.model.units import NEVER, Duration, Instant, format_duration

POLL_SECONDS = Duration(1.0)
# Gossip suspects a dead host within this time.
DOUBT_SECONDS = Duration(10.0)
# After a used service has returned, a program may need this long to connect again and pass its check.
RECONNECT_SECONDS = Duration(60.0)

type _Command = PassStage | CountCrash | EndRollout
type _Observed = list[tuple[Assignment, ReplicaStatus]]


class _Crash(NamedTuple):
    run: str
    reason: Reason
    began_at: float
    seen_at: Instant


@dataclass(slots=True)
class _Release:
    unready_since: dict[AttemptId, Instant] = field(default_factory=dict)
    suspect: _Crash | None = None
    """The crash that is being judged. A later exit of the same instance would replace it in the node's report."""


class ReleaseWatch:
    def __init__(self, passing: Readiness) -> None:
        """`passing` has the ready instances whose last health check has not failed."""
        self._passing = passing
        self._statuses: dict[NodeId, Mapping[AttemptId, ReplicaStatus]] = {}
        self._releases: dict[tuple[JobId, int], _Release] = {}
        self._idle_since: dict[JobId, Instant] = {}
        self._state = ClusterState()
        self.deadline: Instant = NEVER

    def follow(self, before: ClusterState, after: ClusterState, now: Instant) -> None:
        """Process a newer state."""
        self._state = after
        if after.jobs is not before.jobs:
            watched = [(job.id, job.revision) for job in after.job_table.active.values() if _is_watched(job)]
            idle = (job.id for job in after.job_table.active.values() if job.is_idle)
            self._idle_since = {id: self._idle_since.get(id, now) for id in idle}
            self._releases = {key: self._releases.get(key) or _Release() for key in watched}
            self.deadline = min(self.deadline, Instant(now + POLL_SECONDS)) if watched else NEVER

    def observe(self, node: NodeId, statuses: Mapping[AttemptId, ReplicaStatus]) -> None:
        """Take a node's record; `statuses` is empty for a node that is not alive."""
        self._statuses[node] = statuses

    def due(self, now: Instant, now_utc: float) -> list[_Command]:
        """Return the commands to propose now: at most one for each service."""
        if now < self.deadline:
            return []
        self.deadline = Instant(now + POLL_SECONDS)
        commands = (self._next(self._state.jobs[id], each, now, now_utc) for (id, _), each in self._releases.items())
        return [command for command in commands if command is not None]

    def may_blame(self, job: Job, now: Instant) -> bool:
        """Return whether a failing check is the job's own fault, and not that of a service that it uses."""
        return self._used_ready_since(job) + RECONNECT_SECONDS <= now

    def _next(self, job: Job, release: _Release, now: Instant, now_utc: float) -> _Command | None:
        observed = list(self._observed(job))
        if (probation := job.revisions.probation) is not None:
            # The revision has worked in a directory that it gets back, so a failed start there is due to the files.
            observed = [(each, status) for each, status in observed if not (each.inherits and status.start_failed)]
            if crash := self._confirmed_crash(job, release, observed, now, now_utc):
                return CountCrash(job=job.id, revision=job.revision, run=crash.run, reason=crash.reason)
            if late := self._late_start(job, release, observed, now, probation.start_timeout_seconds, 0.0):
                is_new = late.run not in probation.crashes and len(probation.crashes) < PROBATION_CRASHES
                if is_new:
                    return CountCrash(job=job.id, revision=job.revision, run=late.run, reason=late.reason)
            has_passed = any(_ends_probation(probation, status, now_utc) for _, status in observed)
            return PassStage(job=job.id, revision=job.revision, stage="probation") if has_passed else None

        assert job.rollout is not None
        started = [(instance, status) for instance, status in observed if not instance.was_adopted]
        if crash := self._confirmed_crash(job, release, started, now, now_utc):
            return EndRollout(job=job.id, revision=job.revision, failed=crash.reason)
        limit = (job.rollout.safeguards or Safeguards()).start_timeout_seconds
        if late := self._late_start(job, release, started, now, limit, job.rollout.min_healthy_seconds):
            return EndRollout(job=job.id, revision=job.revision, failed=late.reason)
        awaits_first = job.rollout.healthy_seconds > job.rollout.min_healthy_seconds
        if awaits_first and any(self._has_lasted(job.rollout, instance, status, now) for instance, status in started):
            return PassStage(job=job.id, revision=job.revision, stage="first_replica")
        return None

    def _observed(self, job: Job) -> Iterator[tuple[Assignment, ReplicaStatus]]:
        """Yield the instances that show how the current revision behaves."""
        for instance in (each for replica in job.wanted_ranks for each in replica.instances):
            status = self._statuses.get(instance.node, {}).get(instance.id)
            is_disturbed = instance.withdrawn or instance.held or instance.device_fault
            if status is not None and instance.revision == job.revision and not is_disturbed:
                yield instance, status

    def _has_lasted(self, rollout: Rollout, instance: Assignment, status: ReplicaStatus, now: Instant) -> bool:
        return is_clean_exit(rollout, status) or self._ready_for(instance, now) >= rollout.healthy_seconds

    def _ready_for(self, instance: Assignment, now: Instant) -> float:
        """Return the seconds for which an instance has been ready, or -1."""
        since = self._passing.since(instance)
        return -1.0 if since is None else now - since

    def _late_start(
        self, job: Job, release: _Release, started: _Observed, now: Instant, limit: float, healthy_seconds: float
    ) -> _Crash | None:
        """Return the failure of an instance that is not ready within the update's default start timeout."""
        known = release.unready_since
        release.unready_since = {}
        for instance, status in started if job.spec.start_timeout_seconds is None else ():
            if self._ready_for(instance, now) >= healthy_seconds or TOO_BUSY.matches(status.reason):
                continue
            # Downloads and the setup command do not count.
            if instance.id not in known and (status.started_at_utc is None or SETTING_UP.matches(status.reason)):
                continue
            since = release.unready_since[instance.id] = known.get(instance.id, now)
            if status.state != "ready" and now >= max(since, self._used_ready_since(job)) + limit:
                cause = "" if status.reason is None else f": {status.reason.text}"
                text = f"not ready after {format_duration(round(limit))}, which --start-timeout can raise{cause}"
                reason = NEVER_READY.reason(f"replica {instance.replica.index}: {text}")
                return _Crash(f"{instance.replica.index}/{instance.attempt}/late", reason, since, now)
        return None

    def _confirmed_crash(
        self, job: Job, release: _Release, observed: _Observed, now: Instant, now_utc: float
    ) -> _Crash | None:
        """Return a crash that is not yet counted, once no used service can be its cause."""
        used_since = self._used_ready_since(job)
        crashes = (release.suspect, *_crashes(job, observed, now, now_utc))
        counted = () if job.revisions.probation is None else job.revisions.probation.crashes
        unexplained = (each for each in crashes if each and each.run not in counted and used_since <= each.began_at)
        crash = release.suspect = next(unexplained, None)
        if crash is None or len(counted) >= PROBATION_CRASHES:
            return None
        return None if job.spec.used_services and now < crash.seen_at + DOUBT_SECONDS else crash

    def _used_ready_since(self, job: Job) -> float:
        """Return since when every service that the job uses has been ready: NEVER while one is not."""
        # A route has fallbacks, so it counts as ready. So does the job itself.
        names = (each for each in job.spec.used_services if each.kind != "route" and not means(each, job))
        return max((self._ready_since(used, job) for used in names), default=-NEVER)

    def _ready_since(self, used: UsedService, user: Job) -> float:
        service = service_for(self._state, used)
        if service is None:
            return NEVER
        if _is_watched(service) and any(means(each, user) for each in service.spec.used_services):
            return -NEVER  # two bad releases that use each other would excuse each other for ever
        if service.is_idle:  # a request wakes it, and it is then not ready until it has started
            return self._idle_since.get(service.id, NEVER)
        instances = (each for replica in service.wanted for each in replica.instances)
        return min((since for each in instances if (since := self._passing.since(each)) is not None), default=NEVER)


def _is_watched(job: Job) -> bool:
    if job.stopping is not None:
        return False
    if job.rollout is None:
        return job.revisions.probation is not None
    return job.rollout.safeguards is not None and job.rollout.back_to is not None


def _crashes(job: Job, observed: _Observed, now: Instant, now_utc: float) -> Iterator[_Crash]:
    for instance, status in observed:
        last = status.last_exit
        # A group's ranks are not restarted, but placed again.
        why = status.reason if status.state == "ended" else why_restarted(status)
        if last is None or why is None or not _is_crash(job, status, last):
            continue
        index = job.head_of(instance.replica.index)
        yield _Crash(
            run=f"{index}/{instance.attempt}/{last.run}",
            reason=Reason(code=why.code, text=f"replica {index}: {why.text or why.code}"),
            began_at=now - (now_utc - last.ended_at_utc) - last.uptime_seconds,
            seen_at=now,
        )


def _is_crash(job: Job, status: ReplicaStatus, last: Exit) -> bool:
    if job.rollout is not None:
        return last.is_own_fault and not is_clean_exit(job.rollout, status)
    # An adopted instance still reports the exit of an earlier revision's run.
    is_recent = last.ended_at_utc >= (job.revised_at_utc or 0.0)
    return is_recent and last.is_own_fault and last.ended_by != "timeout" and not last.is_clean


def _ends_probation(probation: Probation, status: ReplicaStatus, now_utc: float) -> bool:
    if status.ready_since_utc is not None and now_utc >= status.ready_since_utc + PROBATION_SECONDS:
        return True
    # A worker that exits after each task is never ready for that long.
    last = status.last_exit
    return last is not None and last.is_clean and last.ended_at_utc >= probation.since_utc + PROBATION_SECONDS
