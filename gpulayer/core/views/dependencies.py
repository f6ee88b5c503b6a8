"""Resolve the jobs and paths in `after`, `after_any` and `after_each`. Pure."""

import posixpath

from msgspec.structs import replace

from gpulayer.core.results import plan_of
from gpulayer.core.root_jobs import check_not_root
from gpulayer.core.views.resolve import (
    check_is_newest,
    check_is_no_guess,
    check_replica,
    dependencies_of_rerun,
    resolve_job,
)
from gpulayer.model import ranges
from gpulayer.model.access.principal import submitter_of
from gpulayer.model.errors import InvalidRequest, NotFound, PermissionDenied
from gpulayer.model.ids import JobId
from gpulayer.model.jobs.files.inputs import Input, job_and_task
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.serving.plan_record import waiting_request
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.trees.job_paths import is_job_path, parse_job_path


def with_dependency_ids(state: ClusterState, spec: JobSpec, owner: str, agent: str | None = None) -> JobSpec:
    """Replace each JOB, JOB.N and JOB:PATH with the job's id. The rest goes to `after_tasks` and `inputs`."""
    asker = submitter_of(spec, owner, agent)
    inputs = set(spec.inputs)
    tasks = set()
    whole = set()
    ids = {}
    named = {job_and_task(text.partition(":")[0])[0] for text in spec.dependencies}
    for text in spec.dependencies:
        name, _, path = text.partition(":")
        name, task = job_and_task(name)
        job = resolve_job(state, name, asker)
        check_is_newest(state, name, job, named)
        if task is not None:
            job = _job_of_awaited_task(state, spec, job, task)
            tasks.add((job.id, task))
        else:
            whole.add(job.id)
        ids[text] = job.id
        if path:
            check_is_no_guess(state, name, job, asker)
            inputs.add(Input(name=job.name, path=posixpath.normpath(path), job=job.id))
    by_name: dict[str, JobId] = {}
    for each in sorted(inputs):
        if not asker.may_change(state.jobs[each.job].principal):
            who = "the role user" if agent is None else "an agent"
            message = f"after: {who} can read the files of its own jobs only, and {each.name} is not one"
            raise PermissionDenied(message, hint="omit the path to wait for the job", field="after")
        check_not_root(state, state.jobs[each.job].spec, avoids_root=spec.requirements.avoids_root)
        if by_name.setdefault(each.name, each.job) != each.job:
            raise InvalidRequest(f"two jobs with paths are named {each.name}", hint="take files from one of them")
    lists = spec.after, spec.after_any, spec.after_each
    if spec.completions is None:  # as in Slurm, a job without tasks waits for the whole array
        lists = spec.after + spec.after_each, spec.after_any, ()
    after, after_any, after_each = (tuple(sorted({ids[text] for text in texts})) for texts in lists)
    spec = replace(spec, after_tasks=tuple(sorted((id, task) for id, task in tasks if id not in whole)))
    return replace(spec, after=after, after_any=after_any, after_each=after_each, inputs=tuple(sorted(inputs)))


def _job_of_awaited_task(state: ClusterState, spec: JobSpec, job: Job, task: int) -> Job:
    if spec.kind != "batch":
        raise InvalidRequest("a service cannot wait for a single task", hint=f"use --weights {job.name}.{task}:PATH")
    if job.tasks is None:
        raise InvalidRequest(f"{job.name} is not an array, so it has no tasks", hint=f"name the whole job, {job.name}")
    job = state.jobs[run_with_task(state, job, task)]
    check_replica(job, task)
    return job


def run_with_task(state: ClusterState, job: Job, task: int | None) -> JobId:
    """After `job rerun --failed`, a task that had succeeded belongs to an earlier run of the sweep."""
    if task is None or job.find_replica(task) is not None:
        return job.id
    runs = plan_of(state, job).runs
    return next((run.job for run in runs if ranges.contains(run.succeeded, task)), job.id)


def spec_of_rerun(state: ClusterState, job: Job, owner: str) -> JobSpec:
    """Return the job's specification with the latest run of each dependency. Raises NotFound."""
    whole = tuple(id for id in job.spec.after if not job.spec.awaited_tasks_of(id))
    lists = whole, job.spec.after_any, job.spec.after_each
    after, after_any, after_each = (dependencies_of_rerun(state, job, ids, owner) for ids in lists)
    # `with_dependency_ids` finds the run that has each task.
    for id, task in job.spec.after_tasks:
        after += tuple(f"{latest}.{task}" for latest in dependencies_of_rerun(state, job, (id,), owner))
    inputs = []
    for each in job.spec.inputs:
        if not (latest := dependencies_of_rerun(state, job, (each.job,), owner)):
            message = f"after: job {each.name} has been removed, so {each.path!r} cannot be copied from it"
            raise NotFound(message, hint="submit both jobs again", field="after")
        inputs.append(replace(each, job=JobId(latest[0])))
    weights = list(job.spec.requirements.weights)
    for position, reference in enumerate(weights):
        if is_job_path(reference):
            path = parse_job_path(reference)
            latest = dependencies_of_rerun(state, job, (path.job,), owner) or (path.job,)
            weights[position] = path._replace(job=JobId(latest[0])).reference
    spec = replace(job.spec, requirements=replace(job.spec.requirements, weights=tuple(weights)))
    if spec.requirements.weights != job.spec.requirements.weights and waiting_request(spec) is not None:
        raise InvalidRequest(f"{job.name} has waited for an earlier run's files", hint="run gpulayer serve again")
    return replace(spec, after=after, after_tasks=(), after_any=after_any, after_each=after_each, inputs=tuple(inputs))
