"""Find the jobs that may have overwritten the results of a job in its working directory. Pure.

files/jobs/changed_results.py compares their times with those of the files. An unrelated job leads to a refusal, so it
counts only for the time in which it is known to have run.
"""

from __future__ import annotations

from collections.abc import Collection

from gpulayer.model.jobs.job_end import NOT_YET_UTC, JobEnd, Visit
from gpulayer.model.jobs.snapshot_paths import has_independent_tasks
from gpulayer.model.state.cluster import ClusterState, Job, Replica

# The latest ones are kept. A file from before them gets only a warning.
VISITS_MAX = 200


def end_of(state: ClusterState, job: Job, runs: Collection[str]) -> JobEnd:
    """`runs` are the ids of the jobs that provide its results, including its own."""
    at_utc = NOT_YET_UTC if job.ended_at_utc is None else job.ended_at_utc
    snapshot = job.spec.snapshot
    followers = _followers(state, runs)
    reruns = []
    unrelated = []
    beside = []
    in_project = []
    for other in state.jobs.values():
        is_in_directory = other.spec.workdir == job.spec.workdir
        shares_links = snapshot is not None and _project_of(other) == _project_of(job)
        is_earlier = other.ended_at_utc is not None and other.ended_at_utc <= job.submitted_at_utc
        if is_earlier or not (is_in_directory or shares_links) or (visit := _visit_of(other)) is None:
            continue
        is_later = other.ended_at_utc is None or other.ended_at_utc > at_utc
        if other.id in runs:
            if is_in_directory and is_later and other is not job:
                reruns.append(visit)
            continue
        # A notebook or a shell is open for days, and says nothing about who has written a file.
        is_work = other.spec.kind == "batch" and not other.spec.interactive and other.spec.image is None
        if not is_work or not _see_same_directory(job, other):
            continue
        if is_in_directory and visit.from_utc <= at_utc:
            beside.append(visit)
        if other.id not in followers and is_in_directory and is_later:
            unrelated.append(visit)
        if other.id not in followers and shares_links:
            in_project.append(visit)
    return JobEnd(
        name=job.name,
        at_utc=at_utc,
        reruns=tuple(reruns[-VISITS_MAX:]),
        unrelated=_latest(unrelated),
        beside=_latest(beside),
        snapshot=None if snapshot is None else snapshot.directory,
        has_task_directories=snapshot is not None and snapshot.has_task_directories,
        in_project=_latest(in_project),
        has_one_task=job.spec.completions is None and job.spec.replicas == 1,
        has_independent_tasks=has_independent_tasks(job.spec),
    )


def _latest(visits: list[Visit]) -> tuple[Visit, ...]:
    return tuple(sorted(visits, key=lambda visit: -visit.from_utc)[:VISITS_MAX])


def _project_of(job: Job) -> str | None:
    return None if job.spec.code is None else job.spec.code.project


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
