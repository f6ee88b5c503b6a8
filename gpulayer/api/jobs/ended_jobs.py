"""Run an ended job again, and remove ended jobs."""

from collections.abc import Container, Mapping, Sequence
from contextlib import suppress
from typing import Annotated, Any, Literal

from msgspec import Meta, Struct
from msgspec.structs import replace
from starlette.requests import Request

from gpulayer.api.access.user_jobs import check_bundle, with_model_rights
from gpulayer.api.checkpoints.resumption import retain_checkpoints
from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.access import not_own
from gpulayer.api.http.caller import Caller
from gpulayer.api.http.operations import operation
from gpulayer.api.http.request_context import caller_of_request, node_of
from gpulayer.api.jobs.jobs import GIT_HEADERS, commit_job, new_job_id, with_git
from gpulayer.api.jobs.origins import with_callers_origin
from gpulayer.api.scheduling.explain import resolved, with_checked_models
from gpulayer.api.transfers.pruned_files import prune_files, pruned_earlier
from gpulayer.core.cluster.access.agent_rights import as_rerun_by
from gpulayer.core.cluster.checkpoints import resumption
from gpulayer.core.cluster.commands import EndProtection, ForgetJobs, SubmitJob
from gpulayer.core.cluster.weights.renewed_updates import left_behind, placeholders_to_submit, waiting_for
from gpulayer.core.disk.pruning import EndedJob, FilesQuery, JobFiles, ended_job, may_have_run_on
from gpulayer.core.leader.jobs.forgetting import FORGET_BATCH
from gpulayer.core.placement.gpu_models import with_gpu_models
from gpulayer.core.views.dependencies import run_with_task, spec_of_rerun
from gpulayer.core.views.needed_files import needed_files
from gpulayer.core.views.resolve import dependencies_of_rerun, resolve_job
from gpulayer.core.views.shared_files import shared_files
from gpulayer.core.views.snapshots import snapshots_in_use, with_earlier_snapshots
from gpulayer.core.views.variants import as_variant, check_variant, shared_directory_notes
from gpulayer.model import ranges
from gpulayer.model.access.owners import OWNER_PATTERN
from gpulayer.model.access.principal import Precedence
from gpulayer.model.errors import GpulayerError, InvalidRequest, Refused
from gpulayer.model.ids import NAME_PATTERN, JobId, NodeId
from gpulayer.model.jobs.batch import COMPLETIONS_MAX
from gpulayer.model.jobs.declarations import RERUN_OPTIONS
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.limits import COMMAND_BYTES_MAX, PATH_BYTES_MAX
from gpulayer.model.jobs.snapshot_paths import run_directory
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.features import level_of
from gpulayer.model.trees.bundle import Digest
from gpulayer.model.units import DURATION_MAX
from gpulayer.wire.api.fields import Fields, merged
from gpulayer.wire.api.job_spec import spec_from_json, spec_to_json
from gpulayer.wire.api.origins import OriginBody
from gpulayer.wire.api.responses.job_actions import (
    PrunedFilesJson,
    PrunedJobJson,
    PrunedJson,
    RerunJobJson,
    StayingJobJson,
)
from gpulayer.wire.api.schema import doc

# A response may have 10,000 jobs, and each names these nodes.
UNANSWERED_MAX = 10
_RESOURCE_KEYS = tuple(each.json for each in RERUN_OPTIONS)


class RerunBody(Struct, frozen=True):
    failed: Annotated[bool, doc("For an array: run only the tasks that did not succeed.")] = False
    bundle: Annotated[Digest | None, doc("The digest of an uploaded bundle that replaces the job's.")] = None
    resume: Annotated[bool, doc("Start with the ended job's checkpoints. Implies `failed`.")] = False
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

    @property
    def is_variant(self) -> bool:
        return self.command is not None or self.task is not None


class PruneBody(Struct, frozen=True):
    jobs: Annotated[
        Annotated[
            tuple[Annotated[str, Meta(pattern=f"^{NAME_PATTERN.pattern}$")], ...],
            Meta(min_length=0, max_length=FORGET_BATCH),
        ]
        | None,
        doc(
            "Ids or names. A name stands for every ended job of that name: the caller's own, if it has a job of that "
            "name and `owner` is omitted. Default: all ended jobs."
        ),
    ] = None
    state: Annotated[
        Literal["succeeded", "failed", "cancelled", "lost"] | None, doc("Only the jobs that ended this way.")
    ] = None
    older_than_seconds: Annotated[
        float, Meta(ge=0, le=DURATION_MAX), doc("Only the jobs that ended at least this long ago.")
    ] = 0.0
    owner: Annotated[
        Annotated[str, Meta(pattern=f"^{OWNER_PATTERN.pattern}$")] | None, doc("Only the jobs of this owner.")
    ] = None
    dry_run: Annotated[bool, doc("List the jobs without removing them.")] = False
    free: Annotated[
        bool,
        doc(
            "Also delete their files, and those of jobs that were pruned earlier. This takes only the caller's jobs, "
            "unless `owner` or an id names others, and none whose files another job needs."
        ),
    ] = False


@operation(
    "POST", "/v1/jobs/{job}/rerun", role="submit", users="own", headers=GIT_HEADERS, status=201, errors=(404, 409, 507)
)
async def rerun(request: Request, body: RerunBody) -> RerunJobJson:
    """Submit an ended job again, as a new job with the same name, owner and specification.

    With `command` or `task`, the new job has a name of its own, so that the earlier job keeps its name.
    """
    node = node_of(request)
    state = node.cluster.state
    job = resolve_job(state, request.path_params["job"])
    job = state.jobs[run_with_task(state, job, body.task)]
    # A job from `run` finds its saves in its own directory.
    copies_checkpoint = body.resume and job.spec.origin is None
    _check_rerun(job, body, copies_checkpoint=copies_checkpoint)
    only_failed = body.failed or body.resume
    tasks = job.tasks
    indices = ranges.joined((tasks.failed, tasks.cancelled, tasks.pending)) if tasks and only_failed else ()
    if tasks and only_failed and not indices:
        raise Refused(f"every task of {job.name} succeeded", hint="omit --failed to run them all again")
    continues = only_failed and not body.is_variant
    owner = job.owner or caller_of_request(request).name
    agent = caller_of_request(request).agent
    spec = as_rerun_by(state, agent, job, spec_of_rerun(state, job, owner), continues=continues)
    spec = resolved(state, spec, owner, agent)
    if body.resources:
        spec = with_gpu_models(state, _with_resources(spec, body.resources))
    if body.bundle is not None:
        if spec.workdir is not None:
            raise Refused(f"job {job.name} runs in a --workdir, so it cannot have a bundle", hint="omit --bundle")
        spec = with_git(request, replace(spec, bundle=body.bundle))
        await check_bundle(request, spec)
    spec = with_callers_origin(spec, body.origin, caller_of_request(request), continues=continues)
    if body.is_variant:
        spec = as_variant(state, replace(spec, workdir=body.workdir or spec.workdir), body.command, body.task)
    spec = with_earlier_snapshots(state, spec)
    spec = with_model_rights(spec, caller_of_request(request), owner, job.spec)
    spec = with_checked_models(state, spec, owner, agent)
    command = SubmitJob(job=new_job_id(), spec=spec, name_is_derived=True, indices=indices, owner=owner, agent=agent)
    if body.is_variant and state.feature_level >= level_of("SubmitJob.variant_of"):
        command = replace(command, variant_of=job.id)
    elif not body.is_variant and state.feature_level >= level_of("SubmitJob.rerun_of"):
        command = replace(command, rerun_of=job.id)
    if body.resume:
        # The name stays, so that one job at a time resumes a checkpoint, and finds it at the same path.
        command = replace(command, name_is_derived=False)
    if copies_checkpoint:
        command = replace(command, resumes=job.id)
        # Below that level, nodes may not know the request, and the proposal fails with the cause.
        if state.feature_level >= level_of("SubmitJob.resumes"):
            command = replace(command, without_copies=await retain_checkpoints(node, job))
    document = await commit_job(node, command)
    if body.is_variant:
        document["notes"] += shared_directory_notes(job, spec)
    if copies_checkpoint:
        # A node that has asked the leader just before the commit has released its checkpoint again.
        with suppress(Refused):  # the new job reports that itself
            await retain_checkpoints(node, job)
    task_count = ranges.count(indices or spec.task_indices) or None
    # It may have been pruned already.
    again = node.cluster.state.jobs.get(command.job)
    return {
        **document,
        "rerun_of": job.id,
        "tasks": task_count,
        "awaited_by": [] if again is None else await _renewed(node, again),
        "not_updated": [] if again is None else [model.name for model in left_behind(node.cluster.state, again)],
    }


def _check_rerun(job: Job, body: RerunBody, *, copies_checkpoint: bool) -> None:
    if body.is_variant:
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


async def _renewed(node: NodeFacade, job: Job) -> list[str]:
    """Submit the models again that have never started for want of an earlier run's files. Return all that wait now."""
    if job.first_run is None or job.stopping is not None:
        return []
    for placeholder, spec in placeholders_to_submit(node.cluster.state, job):
        # The rerun stands in any case. Without its model, `--uses` is refused, so nobody gets a wrong result.
        with suppress(GpulayerError):
            following = _following(node, placeholder, spec)
            await commit_job(
                node,
                SubmitJob(job=new_job_id(), spec=following, owner=job.owner, agent=job.agent, rerun_of=placeholder.id),
            )
    return [model.name for model in waiting_for(node.cluster.state, job)]


def _following(node: NodeFacade, placeholder: Job, spec: JobSpec) -> JobSpec:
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


@operation("POST", "/v1/prune", role="submit", users="all", agents=True, errors=(404, 409, 507))
async def prune(request: Request, body: PruneBody) -> PrunedJson:
    """Remove ended jobs from the cluster's state. Their logs and files can no longer be requested.

    A user removes only their own. Kept jobs stay, and so do those whose files a live job needs. A stateful service
    stays for 30 days after its end, unless `jobs` has its id and `free` is set.
    """
    node = node_of(request)
    earlier = await pruned_earlier(node) if body.free else []
    state = node.cluster.state
    until_utc = node.cluster.time_utc() - body.older_than_seconds
    candidates = _candidates(state, caller_of_request(request), body, earlier)
    chosen, staying = _removable(state, body, [job for job in candidates if _passes_filters(job, body, until_utc)])

    if body.dry_run:
        query = FilesQuery(tuple(chosen), "measure")
    else:
        await _end_protections(node, chosen)
        await _forget(node, [job for job in chosen if job.id in state.jobs])
        # A job may have been kept, or become needed, during the commit.
        committed = node.cluster.state
        needed = {*needed_files(committed), *shared_files(committed, chosen)} if body.free else set()
        chosen = [job for job in chosen if job.id not in committed.jobs and job.id not in needed]
        query = FilesQuery(tuple(chosen), "delete" if body.free else "remember")
    details = _details(state, chosen, await prune_files(node, query))
    return {"jobs": [{"id": job.id, "name": job.name} for job in chosen], "details": details, "staying": staying}


def _candidates(state: ClusterState, caller: Caller, body: PruneBody, earlier: Sequence[EndedJob]) -> list[EndedJob]:
    """Return the jobs that the caller means and may remove, before the filters."""
    listed = [job for job in state.jobs.values() if not job.is_live and caller.may_enter(job)]
    listed.sort(key=lambda job: job.submitted_at_index)
    ended = [job for job in earlier if caller.may_enter_jobs_of(job.principal)]
    ended += map(ended_job, listed)
    wanted = set[str]()
    if body.jobs is not None:
        wanted = _ids_and_names(state, caller, body.jobs, ended)
        ended = _named_jobs(state, wanted, ended, owner=body.owner or caller.name)
        ended = _without_agents_namesakes(state, caller, wanted, ended)
    if not body.free or body.owner is not None:
        return ended

    # A deletion cannot be undone, so a name or a number that happens to be a colleague's is not enough.
    given = set(body.jobs or ())
    meant = [job for job in ended if job.id in given or (caller.name and caller.principal.owns(job.principal))]
    unmatched = wanted - {key for job in meant for key in (job.id, job.name)}
    for job in ended:
        if job.id in unmatched or job.name in unmatched:
            hint = f"to delete its files, add --owner {job.owner}" if job.owner else f"name it by its id, {job.id}"
            raise Refused(f"job {job.name} belongs to {job.owner or 'nobody'}", hint=hint)
    return meant


def _removable(
    state: ClusterState, body: PruneBody, jobs: Sequence[EndedJob]
) -> tuple[list[EndedJob], list[StayingJobJson]]:
    """Return the jobs that may go, and those that stay for another job. Raises Refused for some that are named."""
    needed = needed_files(state)
    shared = shared_files(state, jobs) if body.free else {}
    removable = []
    staying: list[StayingJobJson] = []
    for job in jobs:
        by_cause = {need.cause: need.by for need in needed.get(job.id, ())}
        # A name stands for every ended job of that name, so only an id shows that these very files are meant.
        is_meant = body.free and job.id in (body.jobs or ())
        stays_protected = by_cause.pop("protected", None) is not None and not is_meant
        other = by_cause.get("weights") or next(iter(by_cause.values()), None) or shared.get(job.id)
        if other is None and not stays_protected:
            removable.append(job)
            continue
        if other is not None and body.jobs is not None:
            _refuse_named(job, by_cause, other, frees=body.free)
        if "kept" in by_cause:
            continue
        staying.append({"id": job.id, "name": job.name, "needed_by": other or job.name})
        if stays_protected:
            staying[-1]["kept_until_utc"] = state.jobs[job.id].retention.protected_until_utc or 0.0
    return removable, staying


async def _end_protections(node: NodeFacade, chosen: Sequence[EndedJob]) -> None:
    for each in chosen:
        if (job := node.cluster.state.jobs.get(each.id)) is not None and job.results.is_protected:
            await node.cluster.propose(EndProtection(jobs=(job.id,), why="they are being deleted"))


def _refuse_named(job: EndedJob, causes: Container[str], other: str, *, frees: bool) -> None:
    """Raise Refused wherever release 0.6.0 did. Scripts rely on the success of any other request."""
    if "kept" in causes:
        hint = f"release it first: gpulayer job keep {job.id} --release"
        raise Refused(f"the results of {job.name} are kept", hint=hint)
    message = f"job {other} needs the files of {job.name}"
    if "weights" in causes:
        raise Refused(message, hint=f"try again once {other} has its weights")
    if frees:
        raise Refused(message, hint=f"once {other} has ended, prune it first, without --free")


def _details(
    state: ClusterState, jobs: Sequence[EndedJob], answers: Mapping[NodeId, list[JobFiles]]
) -> list[PrunedJobJson]:
    """Describe where the jobs' files are. `state` is from before their removal."""
    files: dict[JobId, list[PrunedFilesJson]] = {job.id: [] for job in jobs}
    nodes = sorted(state.nodes.values(), key=lambda node: node.name)
    for node in nodes:
        for found in answers.get(node.id, ()):
            files[found.job].append(
                {
                    "node": node.name,
                    "directory": found.directory,
                    "bytes": found.left_bytes,
                    "freed_bytes": found.freed_bytes,
                }
            )
    silent = [node for node in nodes if node.id not in answers]
    in_use = snapshots_in_use(state, without={job.id for job in jobs})
    details: list[PrunedJobJson] = []
    for job in jobs:
        listed = state.jobs.get(job.id)
        unanswered = [node.name for node in silent if listed is None or may_have_run_on(listed, node.id)]
        details.append(
            {
                "id": job.id,
                "name": job.name,
                "owner": job.owner or None,
                "files": files[job.id],
                "unanswered": unanswered[:UNANSWERED_MAX],
                "snapshot": None if run_directory(job.snapshot or "") in in_use else job.snapshot,
            }
        )
    return details


def _ids_and_names(state: ClusterState, caller: Caller, given: Sequence[str], ended: Sequence[EndedJob]) -> set[str]:
    """Return `given`, plus the id for each text that is no id or name in `ended`.

    Raises an error if such a text means no job, a live one, or one that the caller may not remove.
    """
    wanted = set(given)
    known = {key for job in ended for key in (job.id, job.name)}
    for text in wanted - known:
        job = resolve_job(state, text, caller.principal)
        if not caller.may_enter(job):
            raise not_own(caller, job.name, job.owner)
        if job.is_live:
            raise Refused(f"job {job.name} has not ended", hint=f"cancel it first: gpulayer job cancel {job.name}")
        wanted.add(job.id)
    return wanted


def _named_jobs(state: ClusterState, wanted: set[str], ended: Sequence[EndedJob], *, owner: str) -> list[EndedJob]:
    """Select jobs by id or name. A name that `owner` uses, even for a live job, selects only that owner's jobs."""
    own_names = {job.name for job in state.jobs.values() if owner and job.owner == owner}
    named = []
    for job in ended:
        is_shadowed = job.owner != owner and job.name in own_names
        if job.id in wanted or (job.name in wanted and not is_shadowed):
            named.append(job)
    return named


def _without_agents_namesakes(
    state: ClusterState, caller: Caller, wanted: set[str], named: Sequence[EndedJob]
) -> list[EndedJob]:
    """A name that a person has used themselves does not stand for their agent's jobs too."""
    jobs: list[Job | EndedJob] = [*state.jobs.values(), *named]
    asker = caller.principal
    own_names = {job.name for job in jobs if asker.is_same(job.principal)}
    of_agents = (job for job in named if asker.precedence_of(job.principal) is Precedence.OWN_AGENT)
    shadowed = {job.id for job in of_agents if job.name in own_names}
    return [job for job in named if job.id in wanted or job.id not in shadowed]


def _passes_filters(job: EndedJob, body: PruneBody, until_utc: float) -> bool:
    if body.state not in (None, job.result):
        return False
    if body.owner not in (None, job.owner):
        return False
    if not body.older_than_seconds:
        return True
    return job.ended_at_utc <= until_utc


async def _forget(node: NodeFacade, jobs: Sequence[EndedJob]) -> None:
    for start in range(0, len(jobs), FORGET_BATCH):
        ids = tuple(job.id for job in jobs[start : start + FORGET_BATCH])
        try:
            await node.cluster.propose(ForgetJobs(jobs=ids))
        except Refused:
            if any(id in node.cluster.state.jobs for id in ids):  # otherwise, another request has removed them
                raise
