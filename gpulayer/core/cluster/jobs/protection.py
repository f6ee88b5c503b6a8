"""Protect the files of a stateful service for 30 days after its end, however it has ended. Pure.

For example, alice cancels `db` on 1 March. Until 31 March, a retention period and `job prune --free` spare its
files, as if she had run `job keep`.
The protection is a record of its own, so it never counts against the jobs that she keeps.

It ends earlier only by an entry in the log:

- She releases the job, or deletes it by its id. After her removal, her name suffices (api/jobs/pruning.py).
- She has more than KEPT_JOBS_MAX such services, and it is the oldest.
"""

from collections import Counter
from collections.abc import Iterator

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Accepted, Applied, event_of, rejected
from gpulayer.core.cluster.commands import EndProtection
from gpulayer.core.cluster.instances import with_job
from gpulayer.model import history
from gpulayer.model.access.principal import Principal
from gpulayer.model.ids import JobId
from gpulayer.model.jobs.files.retention import KEPT_JOBS_MAX, PROTECTED_DAYS, REMOVALS_MAX
from gpulayer.model.state.cluster import ClusterState, Job


def is_protected_at_end(state: ClusterState, job: Job) -> bool:
    """A service that has never been placed has no files."""
    return job.spec.stateful and job.attempts > 0 and history.protects_files_of_ended_services(state)


def protected(state: ClusterState, job: Job) -> Job:
    """Begin the protection of a job that ends now."""
    until_utc = state.time_utc + PROTECTED_DAYS * 86400.0
    return replace(job, retention=replace(job.retention, protected_until_utc=until_utc))


def end_protection(state: ClusterState, command: EndProtection) -> Applied:
    """A `job keep` of the same job stays."""
    if len(command.jobs) > REMOVALS_MAX:
        return rejected(state, "invalid_request", f"an entry may release {REMOVALS_MAX} jobs")
    events = []
    for id in command.jobs:
        job = state.jobs.get(id)
        if job is None or not job.results.is_protected:
            continue
        retention = replace(job.retention, protected_until_utc=None, released_at_utc=state.time_utc)
        state = with_job(state, replace(job, retention=retention))
        if not job.results.is_kept:
            kind = "results.over_limit" if command.is_over_limit else "results.released"
            text = f"the files of {job.name} ({job.id}) are no longer kept: {command.why}"
            events.append(event_of(state, kind, text, job=job.id))
    return Applied(state=state, result=Accepted(), events=tuple(events))


def due_ends(state: ClusterState) -> Iterator[EndProtection]:
    """Yield what the leader is to propose. What does not fit into one entry waits for its next check."""
    expired = list[JobId]()
    surplus = list[JobId]()
    # A runaway agent counts by itself, and so cannot push its person's services out.
    counts = Counter[Principal]()
    jobs = (job for job in state.jobs.values() if job.results.is_protected)
    for job in sorted(jobs, key=lambda each: (each.ended_at_utc or 0.0, each.id), reverse=True):
        counts[job.principal] += 1
        if (job.retention.protected_until_utc or 0.0) <= state.certain_time_utc:
            expired.append(job.id)
        elif counts[job.principal] > KEPT_JOBS_MAX:
            surplus.append(job.id)
    if expired:
        yield EndProtection(jobs=tuple(expired[:REMOVALS_MAX]), why=f"it ended {PROTECTED_DAYS} days ago")
    if surplus:
        why = f"its owner has {KEPT_JOBS_MAX} stateful services that have ended later"
        yield EndProtection(jobs=tuple(surplus[:REMOVALS_MAX]), why=why, is_over_limit=True)
