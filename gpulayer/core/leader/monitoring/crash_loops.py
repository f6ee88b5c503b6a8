"""Announce the services that are crash-looping or whose start is silent, and recoveries. Pure; runs on the leader.

Nodes restart replicas without the log, so only their records show this. A new leader announces a service again.
"""

from collections.abc import Iterator, Mapping

from gpulayer.core.cluster.commands import Announce
from gpulayer.core.cluster.monitoring.troubles import crash_loop_of
from gpulayer.core.views.hints import with_hint
from gpulayer.model.ids import AttemptId, JobId, NodeId
from gpulayer.model.jobs.replicas.replica import CRASH_LOOP_RUNS, STEADY_SECONDS, ReplicaStatus
from gpulayer.model.reasons.health import SILENT_START
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.units import Instant

# One revision of a service is announced at most this often, unless it has recovered in between.
REPEAT_SECONDS = 86400.0


class CrashLoops:
    def __init__(self) -> None:
        self._seen: dict[AttemptId, int] = {}
        """The attempts that were backing off since the last round, with their numbers of short runs."""
        self._announced_at: dict[tuple[JobId, int], Instant] = {}
        self._statuses: dict[NodeId, Mapping[AttemptId, ReplicaStatus]] = {}
        """The latest reports of the nodes that are alive."""
        self._silent: dict[JobId, Reason] = {}
        """The warnings of silent starts that are new since the last round."""

    def observe(self, node: NodeId, statuses: Mapping[AttemptId, ReplicaStatus], *, is_alive: bool) -> None:
        if is_alive:
            self._silent |= _newly_silent(self._statuses.get(node, {}), statuses)
            self._statuses[node] = statuses
        else:
            self._statuses.pop(node, None)
        for id, status in statuses.items():
            if status.state == "backing_off" and status.streaks.short_runs >= CRASH_LOOP_RUNS:
                self._seen[id] = status.streaks.short_runs

    def due(self, state: ClusterState, now: Instant, now_utc: float) -> list[Announce]:
        seen = self._seen
        self._seen = {}
        self._announced_at = {
            key: at for key, at in self._announced_at.items() if now - at < REPEAT_SECONDS and key[0] in state.jobs
        }
        found = self._silent_starts(state)
        for job, index, runs in _looping(state, seen) if state.destinations else ():
            if job.stopping is None and (job.id, job.revision) not in self._announced_at:
                self._announced_at[job.id, job.revision] = now
                text = f"{job.name}.{index} is crash-looping: {runs} runs in a row ended early"
                found.append(Announce(kind="job.crash_looping", text=text, job=job.id))
        for job in _awaiting_recovery(state):
            if self._is_steady(job, now_utc):
                self._forget(job.id)
                text = f"{job.name} has recovered: every replica has been ready for {STEADY_SECONDS:.0f}s"
                found.append(Announce(kind="job.recovered", text=text, job=job.id))
        return found

    def _silent_starts(self, state: ClusterState) -> list[Announce]:
        silent = [(state.jobs[id], warning) for id, warning in self._silent.items() if id in state.jobs]
        self._silent = {}
        if not state.destinations:
            return []
        return [
            Announce(kind="job.silent", text=f"{job.name}: {why.text}; {with_hint(why, job.name).hint}", job=job.id)
            for job, why in silent
        ]

    def retry(self, command: Announce) -> None:
        """Take note that an announcement was not committed."""
        self._forget(command.job)

    def _forget(self, job: str) -> None:
        self._announced_at = {key: at for key, at in self._announced_at.items() if key[0] != job}

    def _is_steady(self, job: Job, now_utc: float) -> bool:
        """A service at zero replicas has not shown that it works."""
        for replica in job.wanted:
            instance = replica.assignment
            status = None if instance is None else self._statuses.get(instance.node, {}).get(instance.id)
            if status is None or status.state != "ready" or status.ready_since_utc is None:
                return False
            if now_utc - status.ready_since_utc < STEADY_SECONDS:
                return False
        return bool(job.wanted)


def _newly_silent(
    before: Mapping[AttemptId, ReplicaStatus], after: Mapping[AttemptId, ReplicaStatus]
) -> Iterator[tuple[JobId, Reason]]:
    for id, status in after.items():
        is_new = id not in before or before[id].warning != status.warning
        # A start that is silent each time is announced for its first run only.
        if SILENT_START.matches(status.warning) and is_new and not status.restarts:
            yield id.replica.job, status.warning


def _awaiting_recovery(state: ClusterState) -> Iterator[Job]:
    """Yield the jobs whose crash loop a destination was told of, by this leader or an earlier one."""
    troubles = {trouble for outbox in state.outboxes.values() for trouble in outbox.troubles}
    for subject in sorted(each.subject for each in troubles if each == crash_loop_of(each.subject)):
        job = state.jobs.get(JobId(subject))
        if job is not None and job.is_live and job.stopping is None:
            yield job


def _looping(state: ClusterState, seen: Mapping[AttemptId, int]) -> Iterator[tuple[Job, int, int]]:
    for id, runs in seen.items():
        if (job := state.jobs.get(id.replica.job)) is not None:
            yield job, id.replica.index, runs
    for job in state.live_jobs():
        for head in job.wanted if job.spec.has_groups else ():
            if head.retry_at_utc and head.retries >= CRASH_LOOP_RUNS:
                yield job, head.index, head.retries
