"""Connect the snapshots of jobs: whose outputs a job gets, and which directories are still in use. Pure."""

import re
from collections.abc import Container

from msgspec.structs import replace

from gpulayer.model.errors import Refused
from gpulayer.model.ids import JobId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.run.code import RUNS_DIRECTORY, Snapshot
from gpulayer.model.jobs.run.snapshot_paths import (
    divided_snapshot,
    is_same_project,
    moved,
    run_directory,
    task_directory,
)
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.job_views.revisions import Revisions


def with_earlier_snapshots(state: ClusterState, spec: JobSpec) -> JobSpec:
    """Name the snapshots of the same project and account that a new job runs after, in the order of their submits."""
    if spec.code is None or spec.snapshot is None:
        return spec
    awaited = [state.jobs[JobId(id)] for id in spec.dependencies if id in state.jobs]
    alike = [job for job in sorted(awaited, key=lambda job: job.submitted_at_index) if is_same_project(job.spec, spec)]
    directories = [directory for job in alike for directory in _directories_of(job, spec)]
    # A snapshot that is not private may write to the project too, through the links that were guessed.
    in_project = (job for job in alike if job.spec.snapshot is None or not job.spec.snapshot.is_private)
    since_utc = min((job.submitted_at_utc for job in in_project), default=None)
    after = tuple(dict.fromkeys((*directories, *spec.snapshot.after)))
    followed = [divided_snapshot(job.spec) for job in alike if job.id in spec.after_each]
    after_each = tuple(filter(None, followed)) if spec.snapshot.has_task_directories else ()
    snapshot = replace(spec.snapshot, after=after, after_each=after_each, project_outputs_since_utc=since_utc)
    return _with_snapshot(spec, snapshot)


def _directories_of(earlier: Job, spec: JobSpec) -> list[str]:
    """Return where the job, or those of its tasks that `spec` runs after, have written their outputs."""
    snapshot = earlier.spec.snapshot
    if snapshot is None:
        return []
    tasks = spec.awaited_tasks_of(earlier.id) if snapshot.has_task_directories else []
    return [task_directory(snapshot.directory, task) for task in tasks] or [snapshot.directory]


def with_snapshot_of_rerun(earlier: JobSpec, spec: JobSpec, *, continues: bool) -> JobSpec:
    """Move a rerun to the snapshot that its client has made. If it `continues`, it gets the earlier outputs."""
    if earlier.snapshot is None:
        return spec
    if spec.snapshot is None:
        message = f"job {spec.name} ran in a snapshot, and this rerun would overwrite its outputs"
        raise Refused(message, hint="use gpulayer job rerun")
    old = earlier.snapshot.directory
    new = spec.snapshot.directory
    if continues and new != old:
        spec = _with_snapshot(spec, replace(spec.snapshot, after=(old,)))
    return moved(spec, old, new)


def snapshots_in_use(state: ClusterState, without: Container[JobId]) -> set[str]:
    """Return the run directories in which listed jobs work, and those whose outputs they may have links to.

    A script in a snapshot may have started further jobs, whose directories then lie within it.
    """
    found: set[str] = set()
    for job in state.jobs.values():
        if job.id in without or (workdir := job.spec.workdir) is None:
            continue
        found.update(workdir[: each.end()] for each in re.finditer(f"/{re.escape(RUNS_DIRECTORY)}/[^/]+", workdir))
        if job.spec.snapshot is not None:
            found.update(map(run_directory, job.spec.snapshot.after))
    return found


def live_models_by_trainer(state: ClusterState) -> dict[JobId, str]:
    """During an update, the revision to which a failure would return is live too."""
    found: dict[JobId, str] = {}
    for job in state.live_jobs():
        back_to = job.rollout.back_to if job.rollout else None
        for revision in {job.revision, back_to or job.revision}:
            found |= {source.job: job.name for source in Revisions(job).sources_of(revision)}
    return found


def _with_snapshot(spec: JobSpec, snapshot: Snapshot) -> JobSpec:
    assert spec.origin is not None
    assert spec.code is not None
    return replace(spec, origin=replace(spec.origin, code=replace(spec.code, snapshot=snapshot)))
