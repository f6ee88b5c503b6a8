"""Run an ended job again, as a new job.

A *rerun* has the ended job's name and specification. A *variant* has another command or only one task, and gets a name
of its own. A rerun *continues* the ended job if it runs only what has failed, or resumes the checkpoints.

For example, tasks 3 and 7 of a sweep have failed. `gpulayer job rerun sweep --failed` submits a job that has only those
two. With `--resume`, the nodes are also asked to keep the two checkpoints until the new job has fetched them. A model
that waits for the sweep's files then waits for the rerun (core/cluster/weights/renewed_updates.py).

A *placeholder* is a model's job that has never started, because its weights are files that another job has yet to
write.
"""

from contextlib import suppress
from typing import Annotated, Any

from msgspec import Meta, Struct
from msgspec.structs import replace
from starlette.requests import Request

from gpulayer.api.access.user_jobs import check_bundle, for_user, with_model_rights
from gpulayer.api.checkpoints.resumption import retain_checkpoints
from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.operations import operation
from gpulayer.api.http.request_context import caller_of_request, node_of
from gpulayer.api.jobs.origins import with_callers_origin
from gpulayer.api.jobs.submission import GIT_HEADERS, commit_job, new_job_id, with_git
from gpulayer.api.scheduling.explain import resolved, with_checked_models
from gpulayer.core.cluster.access.agent_rights import as_rerun_by
from gpulayer.core.cluster.checkpoints import resumption
from gpulayer.core.cluster.commands import SubmitJob
from gpulayer.core.cluster.jobs.rerun_warnings import rerun_warnings
from gpulayer.core.cluster.services.resumed_services import obstacle_to_resuming, proven_revision
from gpulayer.core.cluster.services.rollbacks import restored_spec
from gpulayer.core.cluster.weights.renewed_updates import left_behind, placeholders_to_submit, waiting_for
from gpulayer.core.placement.cluster.gpu_models import with_gpu_models
from gpulayer.core.views.dependencies import run_with_task, spec_of_rerun
from gpulayer.core.views.resolve import dependencies_of_rerun, require_whole_spec, resolve_job
from gpulayer.core.views.snapshots import with_earlier_snapshots
from gpulayer.core.views.variants import (
    as_variant,
    check_variant,
    other_revision_notes,
    require_no_kept_results,
    shared_directory_notes,
)
from gpulayer.model import ranges
from gpulayer.model.errors import GpulayerError, InvalidRequest, Refused
from gpulayer.model.jobs.batch import COMPLETIONS_MAX
from gpulayer.model.jobs.declarations import RERUN_OPTIONS
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.limits import COMMAND_BYTES_MAX, PATH_BYTES_MAX
from gpulayer.model.serving.notebooks import copy_command, is_given_notebook
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.hosts import works_elsewhere
from gpulayer.model.trees.bundle import Digest
from gpulayer.wire.api.fields import Fields, merged
from gpulayer.wire.api.job_spec import spec_from_json, spec_to_json
from gpulayer.wire.api.origins import OriginBody
from gpulayer.wire.api.responses.job_actions import (
    RerunJobJson,
    SubmittedJson,
)
from gpulayer.wire.api.schema import doc

_RESOURCE_KEYS = tuple(each.json for each in RERUN_OPTIONS)


class RerunBody(Struct, frozen=True):
    failed: Annotated[bool, doc("For an array: run only the tasks that did not succeed.")] = False
    bundle: Annotated[Digest | None, doc("The digest of an uploaded bundle that replaces the job's.")] = None
    resume: Annotated[bool, doc("Start with its checkpoints, or a stateful service's files. Implies `failed`.")] = False
    resources: Annotated[dict[str, Any] | None, doc(f"New values for any of {', '.join(_RESOURCE_KEYS)}.")] = None
    origin: Annotated[OriginBody | None, doc("Required for a job from `gpulayer run`: see POST /v1/origins.")] = None
    command: Annotated[
        Annotated[tuple[str, ...], Meta(min_length=1, max_length=COMMAND_BYTES_MAX)] | None,
        doc("Replaces the command of a batch job. The new job gets another name."),
    ] = None
    task: Annotated[
        Annotated[int, Meta(ge=0, le=COMPLETIONS_MAX - 1)] | None,
        doc("For an array: run only this task, which must have ended. The new job gets another name."),
    ] = None
    workdir: Annotated[
        Annotated[str, Meta(max_length=PATH_BYTES_MAX, pattern="^/[^\\x00]*$")] | None,
        doc("With `command` and `origin`: the new job's directory, in its snapshot."),
    ] = None

    def is_variant_of(self, job: Job) -> bool:
        """A job that works in its project is continued there, whatever the command."""
        is_in_project = job.spec.origin is not None and job.spec.snapshot is None
        stays_in_project = self.origin is None or self.origin.code is None or self.origin.code.snapshot is None
        if self.task is None and self.is_only_for_failed and is_in_project and stays_in_project:
            return False
        return self.command is not None or self.task is not None

    @property
    def is_only_for_failed(self) -> bool:
        return self.failed or self.resume


@operation(
    "POST", "/v1/jobs/{job}/rerun", role="submit", users="own", headers=GIT_HEADERS, status=201, errors=(404, 409, 507)
)
async def rerun(request: Request, body: RerunBody) -> RerunJobJson:
    """Submit an ended job again, as a new job with the same name, owner and specification.

    With `command` or `task`, the new job has a name of its own, so that the earlier job keeps its name.
    """
    node = node_of(request)
    caller = caller_of_request(request)
    state = node.cluster.state
    job = resolve_job(state, request.path_params["job"])
    job = state.jobs[run_with_task(state, job, body.task)]
    # A job from `run` finds its saves in its own directory.
    copies_checkpoint = body.resume and job.spec.origin is None and not job.spec.stateful
    _check_rerun(job, body, copies_checkpoint=copies_checkpoint)
    indices = _unfinished_tasks(job) if body.is_only_for_failed else ()

    owner = job.owner or caller.name
    resumes_service = body.resume and job.spec.stateful
    revision = proven_revision(job) if resumes_service or job.revisions.canary else job.revision
    if revision != job.revision:
        proven = restored_spec(state, job, job.spec_of(revision))
        job = replace(job, spec=replace(proven, replicas=job.spec.replicas, stateful=job.spec.stateful))
    spec = await _new_spec(request, state, job, body, owner)
    command = SubmitJob(
        job=new_job_id(),
        spec=spec,
        # With `resume`, the name stays, so that one job at a time resumes a checkpoint, and finds it at the same path.
        name_is_derived=not body.resume,
        indices=indices,
        owner=owner,
        agent=caller.agent,
    )
    command = _linked_to(job, command, is_variant=body.is_variant_of(job))
    if resumes_service:
        command = _resuming_service(state, job, command)
    document = await (_commit_resumption(node, job, command) if copies_checkpoint else commit_job(node, command))
    if resumes_service and not works_elsewhere(spec):
        document["notes"].append(f"it takes over the directory of {job.id}, which keeps no copy of the files")
    if revision != job.revision:
        document["notes"].append(f"it has the options of revision {revision}, because its update had not succeeded")
    if body.is_variant_of(job):
        document["notes"] += shared_directory_notes(job, spec)
    document["notes"] += [each.text for each in rerun_warnings(state, job, spec)]

    # The new job may have been pruned already.
    again = node.cluster.state.jobs.get(command.job)
    if again is not None:
        document["notes"] += other_revision_notes(job.spec, again.spec)
    return {
        **document,
        "rerun_of": job.id,
        "tasks": ranges.count(indices or spec.task_indices) or None,
        "awaited_by": [] if again is None else await _resubmit_waiting_models(node, again),
        "not_updated": [] if again is None else [model.name for model in left_behind(node.cluster.state, again)],
    }


def _check_rerun(job: Job, body: RerunBody, *, copies_checkpoint: bool) -> None:
    require_whole_spec(job)
    if is_given_notebook(job):
        message = f"{job.name} was given to {job.owner}, and a rerun would take the name of its former owner's notebook"
        raise Refused(message, hint=f"copy its files: {copy_command(job.id, job.name, job.owner)}")
    if body.is_variant_of(job):
        check_variant(job, body.task, failed=body.failed, resume=body.resume)
    if body.workdir is not None and None in (body.command, body.origin, job.spec.origin):
        message = "workdir is only for a job from gpulayer run, together with command and origin"
        raise InvalidRequest(message, hint="omit it", field="workdir")
    if body.task is not None:
        return  # the other tasks may still be running
    if job.outcome is None:
        hint = f"wait for it with gpulayer job wait {job.name}, or cancel it first"
        raise Refused(f"job {job.name} has not ended", hint=hint)
    if copies_checkpoint and (obstacle := resumption.obstacle(job)) is not None:
        raise Refused(obstacle.message, hint=obstacle.hint)
    if body.failed and job.outcome.result == "succeeded":
        raise Refused(f"job {job.name} succeeded, so nothing is left to run", hint="omit --failed to run it all again")


def _unfinished_tasks(job: Job) -> ranges.Ranges:
    """Return the tasks that have not succeeded, or none if the job is no array. Raises Refused if all have."""
    tasks = job.tasks
    if tasks is None:
        return ()
    indices = ranges.joined((tasks.failed, tasks.cancelled, tasks.pending))
    if not indices:
        raise Refused(f"every task of {job.name} succeeded", hint="omit --failed to run them all again")
    return indices


async def _new_spec(request: Request, state: ClusterState, job: Job, body: RerunBody, owner: str) -> JobSpec:
    """Return the ended job's specification with the request's changes, checked like that of a new submission."""
    caller = caller_of_request(request)
    continues = body.is_only_for_failed and not body.is_variant_of(job)
    spec = as_rerun_by(state, caller.agent, job, spec_of_rerun(state, job, owner), continues=continues)
    if caller.avoids_root and spec.requirements.user is None:
        spec = for_user(spec, caller)
    spec = resolved(state, spec, owner, caller.agent)

    if body.resources:
        spec = with_gpu_models(state, _with_resources(spec, body.resources))
    if body.bundle is not None:
        if spec.workdir is not None:
            raise Refused(f"job {job.name} runs in a --workdir, so it cannot have a bundle", hint="omit --bundle")
        spec = with_git(request, replace(spec, bundle=body.bundle))
        await check_bundle(request, spec)
    if body.command is not None and not body.is_variant_of(job):
        spec = replace(spec, argv=body.command)
    spec = with_callers_origin(spec, body.origin, caller, continues=continues)
    if body.is_variant_of(job):
        spec = as_variant(state, replace(spec, workdir=body.workdir or spec.workdir), body.command, body.task)
    has_succeeded = job.outcome is not None and job.outcome.result == "succeeded"
    if has_succeeded or not continues:
        require_no_kept_results(job, spec)

    spec = with_earlier_snapshots(state, spec)
    spec = with_model_rights(spec, caller, owner, job.spec)
    return with_checked_models(state, spec, owner, caller.agent)


def _linked_to(job: Job, command: SubmitJob, *, is_variant: bool) -> SubmitJob:
    return replace(command, variant_of=job.id) if is_variant else replace(command, rerun_of=job.id)


def _resuming_service(state: ClusterState, job: Job, command: SubmitJob) -> SubmitJob:
    if (obstacle := obstacle_to_resuming(state, job)) is not None:
        raise Refused(obstacle.message, hint=obstacle.hint)
    return replace(command, resumes=job.id)


async def _commit_resumption(node: NodeFacade, job: Job, command: SubmitJob) -> SubmittedJson:
    """Commit a job that starts with the checkpoints of the ended `job`, and make the nodes keep those."""
    command = replace(command, resumes=job.id, without_copies=await retain_checkpoints(node, job))
    document = await commit_job(node, command)
    # A node that has asked the leader just before the commit has released its checkpoint again.
    with suppress(Refused):  # the new job reports that itself
        await retain_checkpoints(node, job)
    return document


async def _resubmit_waiting_models(node: NodeFacade, job: Job) -> list[str]:
    """Submit the models again that have never started for want of an earlier run's files. Return all that wait now."""
    if job.first_run is None or job.stopping is not None:
        return []
    for placeholder, spec in placeholders_to_submit(node.cluster.state, job):
        # The rerun stands in any case. Without its model, `--uses` is refused, so nobody gets a wrong result.
        with suppress(GpulayerError):
            following = _with_latest_dependencies(node, placeholder, spec)
            await commit_job(
                node,
                SubmitJob(job=new_job_id(), spec=following, owner=job.owner, agent=job.agent, rerun_of=placeholder.id),
            )
    return [model.name for model in waiting_for(node.cluster.state, job)]


def _with_latest_dependencies(node: NodeFacade, placeholder: Job, spec: JobSpec) -> JobSpec:
    """Return the specification with the latest run of each job in its `--after`."""
    state = node.cluster.state
    after = dependencies_of_rerun(state, placeholder, spec.after, placeholder.owner)
    after_any = dependencies_of_rerun(state, placeholder, spec.after_any, placeholder.owner)
    return replace(spec, after=after, after_any=after_any)


def _with_resources(spec: JobSpec, resources: dict[str, Any]) -> JobSpec:
    Fields(resources, _RESOURCE_KEYS, "resources")
    # The JSON lacks what is no option, such as the job's account, so only the changed values are taken from it.
    changed = spec_from_json(merged(spec_to_json(spec), resources))
    needs = {each.attribute: each.value_in(changed) for each in RERUN_OPTIONS if each.part}
    return replace(spec, requirements=replace(spec.requirements, **needs), timeout_seconds=changed.timeout_seconds)
