"""Count jobs and replicas in one pass. Thousands of jobs may be queued or have ended, so those get no view."""

from collections import Counter

from gpulayer.api.http.request_context import ClusterView
from gpulayer.core.views.job_status import is_waiting
from gpulayer.core.views.status_types import JobView
from gpulayer.model import ranges
from gpulayer.model.ids import JobId
from gpulayer.model.state.cluster import Job


class JobCensus:
    def __init__(self, current: ClusterView) -> None:
        self.jobs: Counter[str] = Counter()
        self.replicas: Counter[str] = Counter()
        self.restarts: dict[JobId, int] = {}
        """Only the jobs that have any."""
        self.services: list[tuple[Job, JobView | None]] = []
        """The live services that are not stopping, each with its view unless all its replicas are waiting."""
        jobs = self.jobs
        replicas = self.replicas
        table = current.state.job_table
        for job in table.values():
            if job.outcome is not None:
                jobs[job.outcome.result] += 1
                replicas["ended"] += job.size
                if job.outcome.restarts:
                    self.restarts[job.id] = job.outcome.restarts
                continue
            view = None
            if job.id not in table.active and is_waiting(job):
                jobs["waiting"] += 1
                replicas["waiting"] += len(job.wanted)
            else:
                view = current.view(job)
                jobs[view.state] += 1
                stored = {replica.index for replica in job.replicas}
                replicas.update(replica.state for replica in view.replicas if replica.index in stored)
                if view.restarts:
                    self.restarts[job.id] = view.restarts
            if job.tasks is not None:
                pending = ranges.count(job.tasks.pending) if job.stopping is None else 0
                replicas["waiting"] += pending
                replicas["ended"] += job.size - len(job.replicas) - pending
            elif job.spec.kind == "service" and job.stopping is None:
                self.services.append((job, view))
