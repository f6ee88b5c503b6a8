"""Find the jobs that may have overwritten the results of an ended job in its working directory. Pure.

files/jobs/changed_results.py compares their times with those of the files. An unrelated job leads to a refusal, so it
counts only for the time in which it is known to have run.
"""

from __future__ import annotations

from collections.abc import Collection

from gpulayer.model.jobs.job_end import JobEnd, Visit
from gpulayer.model.state.cluster import ClusterState, Job, Replica

# The latest ones are kept. A file from before them gets only a warning.
VISITS_MAX = 200


def end_of(state: ClusterState, job: Job, runs: Collection[str]) -> JobEnd | None:
    """Return None for a live job. `runs` are the ids of the jobs that provide its results, including its own."""
    if job.ended_at_utc is None:
        return None
    followers = _followers(state, runs)
    reruns = []
    unrelated = []
    for other in state.jobs.values():
        has_ended_before = other.ended_at_utc is not None and other.ended_at_utc <= job.ended_at_utc
        if has_ended_before or other.spec.workdir != job.spec.workdir or (visit := _visit_of(other)) is None:
            continue
        # A notebook or a shell is open for days, and says nothing about who has written a file.
        is_work = other.spec.kind == "batch" and not other.spec.interactive and other.spec.image is None
        if other.id in runs:
            reruns.append(visit)
        elif is_work and other.id not in followers and _see_same_directory(job, other):
            unrelated.append(visit)
    unrelated.sort(key=lambda visit: -visit.from_utc)
    return JobEnd(
        name=job.name,
        at_utc=job.ended_at_utc,
        reruns=tuple(reruns[-VISITS_MAX:]),
        unrelated=tuple(unrelated[:VISITS_MAX]),
    )


def _followers(state: ClusterState, runs: Collection[str]) -> set[str]:
    """Return these jobs, and all that run after or resume one of them, also indirectly."""
    found = set(runs)
    for job in sorted(state.jobs.values(), key=lambda each: each.submitted_at_index):
        if job.resumes in found or not found.isdisjoint(job.spec.dependencies):
            found.add(job.id)
    return found


def _recorded(job: Job) -> tuple[Replica, ...]:
    return (*job.replicas, *(job.tasks.records if job.tasks else ()))


def _visit_of(job: Job) -> Visit | None:
    """The state has only the latest placement, and the exits of some replicas."""
    exits = [each.outcome.exit for each in _recorded(job) if each.outcome and each.outcome.exit]
    starts = [each.ended_at_utc - each.uptime_seconds for each in exits if each.ended_at_utc]
    if job.turn_at_utc:
        starts.append(job.turn_at_utc)
    return Visit(job.name, min(starts), job.ended_at_utc) if starts else None


def _see_same_directory(job: Job, other: Job) -> bool:
    """Two hosts may have different directories at one path."""
    if job.spec.origin and other.spec.origin and set(job.spec.origin.nodes) & set(other.spec.origin.nodes):
        return True
    nodes = {each.last_node for each in _recorded(job) if each.last_node}
    return any(each.last_node in nodes for each in _recorded(other))
