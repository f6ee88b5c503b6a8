"""Announce the services that are crash-looping. Pure; runs on the leader.

Nodes restart replicas without the log, so only their records show this. A new leader announces a service again.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from gpulayer.core.cluster.commands import Announce
from gpulayer.model.cluster import ClusterState, Job
from gpulayer.model.ids import AttemptId, JobId
from gpulayer.model.replica import CRASH_LOOP_RUNS, ReplicaStatus
from gpulayer.model.units import Instant

# One revision of a service is announced at most this often.
REPEAT_SECONDS = 86400.0


class CrashLoops:
    def __init__(self) -> None:
        self._seen: dict[AttemptId, int] = {}
        """The attempts that were backing off since the last round, with their numbers of short runs."""
        self._announced_at: dict[tuple[JobId, int], Instant] = {}

    def observe(self, statuses: Mapping[AttemptId, ReplicaStatus]) -> None:
        for id, status in statuses.items():
            if status.state == "backing_off" and status.streaks.short_runs >= CRASH_LOOP_RUNS:
                self._seen[id] = status.streaks.short_runs

    def due(self, state: ClusterState, now: Instant) -> list[Announce]:
        seen, self._seen = self._seen, {}
        self._announced_at = {
            key: at for key, at in self._announced_at.items() if now - at < REPEAT_SECONDS and key[0] in state.jobs
        }
        found = []
        for job, index, runs in _looping(state, seen) if state.destinations else ():
            if job.stopping is None and (job.id, job.revision) not in self._announced_at:
                self._announced_at[job.id, job.revision] = now
                text = f"{job.name}.{index} is crash-looping: {runs} runs in a row ended early"
                found.append(Announce(kind="job.crash_looping", text=text, job=job.id))
        return found

    def retry(self, command: Announce) -> None:
        """Take note that an announcement was not committed."""
        self._announced_at = {key: at for key, at in self._announced_at.items() if key[0] != command.job}


def _looping(state: ClusterState, seen: Mapping[AttemptId, int]) -> Iterator[tuple[Job, int, int]]:
    for id, runs in seen.items():
        if (job := state.jobs.get(id.replica.job)) is not None:
            yield job, id.replica.index, runs
    for job in state.live_jobs():
        for head in job.wanted if job.spec.has_groups else ():
            if head.retry_at_utc and head.retries >= CRASH_LOOP_RUNS:
                yield job, head.index, head.retries
