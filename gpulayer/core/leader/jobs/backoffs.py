"""End the backoffs of replicas that wait for a retry. Pure; runs on the leader.

Cluster time advances only with commits, so the remaining time is measured on the leader's own clock. A new leader may
therefore wait up to one backoff longer. core/cluster/jobs/retries.py applies the command.
"""

from gpulayer.core.cluster.checkpoints.checkpoints import is_stranded
from gpulayer.core.cluster.commands import EndBackoff
from gpulayer.model.ids import JobId
from gpulayer.model.shared_map import differences
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.units import NEVER, Duration, Instant

# A proposal that has had no effect after this long is repeated.
RETRY_SECONDS = Duration(1.0)


class Backoffs:
    def __init__(self) -> None:
        self._due: dict[JobId, dict[float, Instant]] = {}
        """For each job, when to propose the end of each of its backoffs."""
        self.deadline: Instant = NEVER
        self._state = ClusterState()

    def follow(self, before: ClusterState, after: ClusterState, now: Instant) -> None:
        """Process a newer state."""
        self._state = after
        for old, job in differences(before.jobs, after.jobs):
            known = self._due.pop(old.id, {}) if old is not None else {}
            if job is None or job.stopping is not None:
                continue
            ends = {each.retry_at_utc for each in job.replicas} - {0.0}
            if due := {end: known.get(end, Instant(now + end - after.time_utc)) for end in ends}:
                self._due[job.id] = due
                self.deadline = min(self.deadline, *due.values())

    def due(self, now: Instant) -> list[EndBackoff]:
        """Return the commands to propose now."""
        if now < self.deadline:
            return []
        found = []
        for job, due in sorted(self._due.items()):
            if ends := [end for end, at in due.items() if at <= now]:
                if not self._is_futile(job, max(ends)):
                    found.append(EndBackoff(job=job, until_utc=max(ends)))
                due |= dict.fromkeys(ends, Instant(now + RETRY_SECONDS))
        self.deadline = min((at for due in self._due.values() for at in due.values()), default=NEVER)
        return found

    def _is_futile(self, id: JobId, until_utc: float) -> bool:
        """Return whether the replicas would take GPUs, and perhaps preempt others, only to miss their checkpoints."""
        job = self._state.jobs[id]
        due = [each for each in job.replicas if 0 < each.retry_at_utc <= until_utc]
        if any(each.awaited_instance for each in due):
            return False  # that replica ends
        stranded = [is_stranded(self._state.nodes, each) for each in due]
        return bool(stranded) and (any(stranded) if job.starts_together else all(stranded))
