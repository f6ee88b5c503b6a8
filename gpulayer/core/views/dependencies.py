"""Resolve the jobs and paths in `after`, `after_any` and `after_each`. Pure."""

from __future__ import annotations

import posixpath

from msgspec.structs import replace

from gpulayer.core.views.resolve import check_is_no_guess, dependencies_of_rerun, resolve_job
from gpulayer.model.access.principal import submitter_of
from gpulayer.model.errors import InvalidRequest, NotFound, PermissionDenied
from gpulayer.model.ids import JobId
from gpulayer.model.jobs.inputs import Input
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.serving.plan_record import waiting_request
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.trees.job_paths import is_job_path, parse_job_path


def with_dependency_ids(state: ClusterState, spec: JobSpec, owner: str, agent: str | None = None) -> JobSpec:
    """Replace each JOB[:PATH] with the job's id, and add the paths to `inputs`."""
    asker = submitter_of(spec, owner, agent)
    inputs = set(spec.inputs)
    ids = {}
    for text in spec.dependencies:
        name, _, path = text.partition(":")
        ids[text] = (job := resolve_job(state, name, asker)).id
        if path:
            check_is_no_guess(state, name, job, asker)
            inputs.add(Input(name=job.name, path=posixpath.normpath(path), job=job.id))
    by_name: dict[str, JobId] = {}
    for each in sorted(inputs):
        if not asker.may_change(state.jobs[each.job].principal):
            who = "the role user" if agent is None else "an agent"
            message = f"after: {who} can read the files of its own jobs only, and {each.name} is not one"
            raise PermissionDenied(message, hint="omit the path to wait for the job", field="after")
        if by_name.setdefault(each.name, each.job) != each.job:
            raise InvalidRequest(f"two jobs with paths are named {each.name}", hint="take files from one of them")
    lists = spec.after, spec.after_any, spec.after_each
    if spec.completions is None:  # as in Slurm, a job without tasks waits for the whole array
        lists = spec.after + spec.after_each, spec.after_any, ()
    after, after_any, after_each = (tuple(sorted({ids[text] for text in texts})) for texts in lists)
    return replace(spec, after=after, after_any=after_any, after_each=after_each, inputs=tuple(sorted(inputs)))


def spec_of_rerun(state: ClusterState, job: Job, owner: str) -> JobSpec:
    """Return the job's specification with the latest run of each dependency. Raises NotFound."""
    lists = job.spec.after, job.spec.after_any, job.spec.after_each
    after, after_any, after_each = (dependencies_of_rerun(state, job, ids, owner) for ids in lists)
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
    return replace(spec, after=after, after_any=after_any, after_each=after_each, inputs=tuple(inputs))
