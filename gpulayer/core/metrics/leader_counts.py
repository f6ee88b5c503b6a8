"""Count what a node commits while it is the leader, and time the jobs in its queue. Pure.

Only the leader counts, so the sum over all nodes has each event once. Entries of an earlier term are not counted.
"""

from collections import Counter
from collections.abc import Iterable

from gpulayer.core.metrics.service_counts import OTHER
from gpulayer.core.views.job_status import is_waiting
from gpulayer.model.ids import JobId
from gpulayer.model.serving.histogram import Recorder
from gpulayer.model.shared_map import differences
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.event import Event

COMMIT_BOUNDS_SECONDS = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0)
QUEUE_BOUNDS_SECONDS = (0.1, 1.0, 5.0, 15.0, 60.0, 300.0, 900.0, 1800.0, 3600.0, 3 * 3600.0, 8 * 3600.0, 86400.0)
YIELD_SERIES_MAX = 2000
_CAUSE_OF_EVENT = {
    "replica.lost": "lost",
    "replica.preempted": "preempted",
    "replica.relocated": "relocated",
    "replica.retrying": "retried",
    "replica.yielded": "yielded",
    "replica.moving": "moved",
}


class LeaderCounts:
    def __init__(self) -> None:
        self.jobs_ended = Counter(dict.fromkeys(("succeeded", "failed", "cancelled", "lost"), 0))
        self.disruptions = Counter(dict.fromkeys(_CAUSE_OF_EVENT.values(), 0))
        self.yields = Counter[tuple[str, ...]]()
        """By the names of the two jobs, and the cause."""
        self.commit_duration = Recorder(COMMIT_BOUNDS_SECONDS)
        self.queue_wait = Recorder(QUEUE_BOUNDS_SECONDS)
        self.queued_since_utc: dict[JobId, float] = {}
        self._state: ClusterState | None = None
        """The latest state of this node's term as the leader."""

    def advanced(self, state: ClusterState, events: Iterable[Event], *, leads: bool) -> None:
        """Take every committed state, with the events since the previous one."""
        before = self._state
        self._state = state if leads else None
        if not leads:
            self.queued_since_utc = {}
        elif before is None or before.term != state.term:
            self.queued_since_utc = {
                job.id: _inherited_since_utc(job, state) for job in state.jobs.values() if _is_queued(job)
            }
        else:
            for old, new in differences(before.jobs, state.jobs):
                self._job_changed(old, new, state.time_utc)
            for event in (each for each in events if each.kind in _CAUSE_OF_EVENT):
                self.disruptions[_CAUSE_OF_EVENT[event.kind]] += 1
                if event.kind == "replica.yielded":
                    self._count_yield(state, event)

    def _count_yield(self, state: ClusterState, event: Event) -> None:
        data = dict(event.data)
        jobs = (state.jobs.get(JobId(id)) for id in (event.job, data["to"]))
        key = (*(OTHER if job is None else job.name for job in jobs), data["cause"])
        self.yields[key if key in self.yields or len(self.yields) < YIELD_SERIES_MAX else (OTHER, OTHER, key[2])] += 1

    def _job_changed(self, old: Job | None, new: Job | None, time_utc: float) -> None:
        if new is None:
            assert old is not None
            self.queued_since_utc.pop(old.id, None)
            return
        if new.outcome is not None and (old is None or old.outcome is None):
            self.jobs_ended[new.outcome.result] += 1
        if _is_queued(new):
            self.queued_since_utc.setdefault(new.id, time_utc)
            return
        since_utc = self.queued_since_utc.pop(new.id, None)
        if since_utc is not None and old is not None and new.attempts > old.attempts:
            self.queue_wait.observe(max(0.0, time_utc - since_utc))


def _is_queued(job: Job) -> bool:
    """Return whether a job has nothing placed and waits for resources, and not for a dependency or a backoff."""
    if job.outcome is not None or job.queueing.is_kept_out or not is_waiting(job):
        return False
    if not job.replicas:
        return bool(job.queueing.startable_tasks)
    return not all(replica.retry_at_utc for replica in job.replicas)


def _inherited_since_utc(job: Job, state: ClusterState) -> float:
    """The state does not record when a job returned to the queue or its last dependency ended, so use the election."""
    return state.time_utc if job.attempts or job.spec.dependencies or job.spec.singleton else job.submitted_at_utc
