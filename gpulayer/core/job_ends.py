"""Find the jobs that may have overwritten the results of a job in its working directory. Pure.

files/jobs/changed_results.py compares their times with those of the files. An unrelated job leads to a refusal, so it
counts only for the time in which it is known to have run. That time is a *visit*.

For example, train has written out/model.pt in ~/exp and has ended. Then eval has run there with `--after train`, and so
has tune, without it. eval is a *follower*, which is expected to use the directory. tune is *unrelated*, so a file that
has changed during its visit is not copied as a result of train.
"""

from collections.abc import Collection, Iterator
from typing import NamedTuple

from gpulayer.model.jobs.run.job_end import NOT_YET_UTC, JobEnd, Visit
from gpulayer.model.jobs.run.snapshot_paths import has_independent_tasks
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.replicas import Replica

# The latest ones are kept. A file from before them gets only a warning.
VISITS_MAX = 200


class _Neighbour(NamedTuple):
    """A job that can reach the files of the job whose results are wanted."""

    job: Job
    visit: Visit
    is_in_directory: bool
    shares_links: bool
    """It is of the same project, into which the links of the wanted job's snapshot lead."""
    is_later: bool
    """It has outlasted the wanted job."""


def end_of(state: ClusterState, job: Job, runs: Collection[str]) -> JobEnd:
    """Return a job's end, with the visits of others. `runs` are the jobs that provide its results, including itself."""
    at_utc = NOT_YET_UTC if job.ended_at_utc is None else job.ended_at_utc
    neighbours = list(_neighbours(state, job, at_utc))
    own_runs = [each for each in neighbours if each.job.id in runs and each.job is not job]
    writers = [each for each in neighbours if each.job.id not in runs and _may_have_written(each.job, job)]
    followers = _followers(state, runs)
    unrelated = [each for each in writers if each.job.id not in followers]

    snapshot = job.spec.snapshot
    return JobEnd(
        name=job.name,
        at_utc=at_utc,
        reruns=tuple(_later_in_directory(own_runs)[-VISITS_MAX:]),
        unrelated=_latest(_later_in_directory(unrelated)),
        beside=_latest([each.visit for each in writers if each.is_in_directory and each.visit.from_utc <= at_utc]),
        snapshot=None if snapshot is None else snapshot.directory,
        has_task_directories=snapshot is not None and snapshot.has_task_directories,
        in_project=_latest([each.visit for each in unrelated if each.shares_links]),
        has_one_task=job.spec.completions is None and job.spec.replicas == 1,
        has_independent_tasks=has_independent_tasks(job.spec),
    )


def _neighbours(state: ClusterState, job: Job, ended_at_utc: float) -> Iterator[_Neighbour]:
    """Yield the jobs that have run in the directory or the project of `job` since its submission, including itself."""
    for other in state.jobs.values():
        is_in_directory = other.spec.workdir == job.spec.workdir
        shares_links = job.spec.snapshot is not None and _project_of(other) == _project_of(job)
        is_earlier = other.ended_at_utc is not None and other.ended_at_utc <= job.submitted_at_utc
        if is_earlier or not (is_in_directory or shares_links):
            continue
        if (visit := _visit_of(other)) is not None:
            is_later = other.ended_at_utc is None or other.ended_at_utc > ended_at_utc
            yield _Neighbour(other, visit, is_in_directory, shares_links, is_later)


def _may_have_written(other: Job, job: Job) -> bool:
    # A notebook or a shell is open for days, and says nothing about who has written a file.
    is_work = other.spec.kind == "batch" and not other.spec.interactive and other.spec.image is None
    return is_work and _see_same_directory(job, other)


def _later_in_directory(neighbours: list[_Neighbour]) -> list[Visit]:
    return [each.visit for each in neighbours if each.is_in_directory and each.is_later]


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
