"""Remove ended jobs from the cluster's state, and with `free` also delete their files.

*Pruning* makes the cluster forget a job. The nodes remember where its files are, so a later `free` can delete them. A
job *stays* if it is kept or protected, or if a live job *needs* its files (core/views/needed_files.py). With `free`,
it also stays if another job *shares* them, as with the same `--reuse` key (shared_files.py).

For example, `gpulayer job prune train --free` takes these steps:

1. `_candidates` finds the caller's ended jobs named train, including those that are no longer listed.
2. `_removable` leaves out those that must stay.
3. The leader commits that the others are forgotten. Only then are the nodes asked to delete the files.

With `node`, nothing is forgotten, because a job may have other files elsewhere. Only that node deletes its sandboxes.
The id of a live service then stands for those of its earlier directories that nothing needs.

A job is *kept* after `gpulayer job keep`. A stateful service is *protected* for 30 days after its end, unless a request
with `free` gives its id, or gives as `owner` a person who was removed.
"""

from collections.abc import Container, Mapping, Sequence
from typing import Annotated, Literal

from msgspec import Meta, Struct
from msgspec.structs import replace
from starlette.requests import Request

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.access import not_own
from gpulayer.api.http.caller import Caller
from gpulayer.api.http.operations import operation
from gpulayer.api.http.request_context import caller_of_request, node_of
from gpulayer.api.transfers.pruned_files import prune_files, pruned_earlier
from gpulayer.core.cluster.commands import EndProtection, ForgetJobs
from gpulayer.core.disk.pruning import EndedJob, FilesQuery, JobFiles, ended_job, may_have_run_on
from gpulayer.core.leader.jobs.forgetting import FORGET_BATCH
from gpulayer.core.root_jobs import check_not_root, may_run_as_root
from gpulayer.core.views.needed_files import needed_files
from gpulayer.core.views.resolve import resolve_job, resolve_node
from gpulayer.core.views.shared_files import shared_files, tasks_to_leave
from gpulayer.core.views.snapshots import live_models_by_trainer, snapshots_in_use
from gpulayer.model.access.owners import OWNER_PATTERN
from gpulayer.model.access.principal import Precedence
from gpulayer.model.access.standing import standing_of
from gpulayer.model.errors import InvalidRequest, Refused, Unreachable
from gpulayer.model.ids import NAME_PATTERN, JobId, NodeId
from gpulayer.model.jobs.run.snapshot_paths import divided_snapshot, run_directory
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.units import DURATION_MAX
from gpulayer.wire.api.responses.job_actions import (
    PrunedFilesJson,
    PrunedJobJson,
    PrunedJson,
    StayingJobJson,
)
from gpulayer.wire.api.schema import doc

# A response may have 10,000 jobs, and each names these nodes.
UNANSWERED_MAX = 10
SPARED_MAX = 10_000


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
            "Also delete their files, and those of jobs that are no longer listed. This takes only the caller's jobs, "
            "unless `owner` or an id names others, and none whose files another job needs."
        ),
    ] = False
    spared: Annotated[
        Annotated[
            tuple[Annotated[str, Meta(pattern=f"^{NAME_PATTERN.pattern}$")], ...],
            Meta(min_length=0, max_length=SPARED_MAX),
        ],
        doc("The ids of selected jobs that stay listed, because the client spares files in their snapshots."),
    ] = ()
    node: Annotated[
        Annotated[str, Meta(min_length=1, max_length=255)] | None,
        doc("Only the jobs' sandboxes on this node. The jobs stay listed. Needs `free` or `dry_run`."),
    ] = None


@operation("POST", "/v1/prune", role="submit", users="all", agents=True, errors=(404, 409, 507))
async def prune(request: Request, body: PruneBody) -> PrunedJson:
    """Remove ended jobs from the cluster's state. Their logs can no longer be requested.

    A user removes only their own. Kept jobs stay, and so do those whose files a live job needs. A stateful service
    stays for 30 days after its end, unless `free` is set, and `jobs` has its id or `owner` was removed.
    """
    node = node_of(request)
    earlier = await pruned_earlier(node) if body.free or body.node else []
    state = node.cluster.state
    until_utc = node.cluster.time_utc() - body.older_than_seconds
    caller = caller_of_request(request)
    services = [] if body.node is None else _live_services(state, caller, body.jobs or ())
    if services and body.jobs is not None:
        body = replace(body, jobs=tuple(set(body.jobs) - {each.id for each in services}))
    candidates = _candidates(state, caller, body, earlier)
    selected = [job for job in candidates if _passes_filters(job, body, until_utc)]
    if body.node is not None:
        return await _free_on_node(node, body, body.node, selected, services)
    thinned = _with_kept_tasks(state, selected) if body.free else {}
    chosen, staying = _removable(state, body, [job for job in selected if job.id not in thinned])
    if thinned:
        await prune_files(node, FilesQuery(tuple(thinned.values()), "measure" if body.dry_run else "delete"))
        staying += (_thinned_to_json(state, job) for job in thinned.values())
    spared = {job.id for job in chosen}.intersection(body.spared)
    chosen = [job for job in chosen if job.id not in spared]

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
    details = _details(state, chosen, await prune_files(node, query), spared)
    return {"jobs": [{"id": job.id, "name": job.name} for job in chosen], "details": details, "staying": staying}


def _live_services(state: ClusterState, caller: Caller, given: Sequence[str]) -> list[EndedJob]:
    named = (state.jobs[JobId(id)] for id in given if id in state.jobs)
    services = (job for job in named if job.is_live and job.spec.kind == "service" and caller.may_enter(job))
    # With --reuse, a directory may be meant for another job.
    services = (job for job in services if job.spec.reuse is None)
    return [ended_job(job) for job in services if not (caller.avoids_root and may_run_as_root(state, job.spec))]


async def _free_on_node(
    node: NodeFacade, body: PruneBody, name: str, selected: Sequence[EndedJob], services: Sequence[EndedJob]
) -> PrunedJson:
    if not (body.free or body.dry_run):
        raise InvalidRequest("--node selects files, and removes no job from the list", hint="add --free or --dry-run")
    state = node.cluster.state
    holder = resolve_node({id: each.name for id, each in state.nodes.items()}, name)
    # The sandbox of a job with a snapshot has only its log.
    chosen, staying = _removable(state, body, [job for job in selected if job.snapshot is None])
    chosen += services
    answers = await prune_files(node, FilesQuery(tuple(chosen), "measure"), holder)
    if chosen and holder not in answers:
        raise Unreachable(f"{name} has not answered", hint=f"see gpulayer node status {name}")
    present = {each.job for each in answers.get(holder, ())}
    chosen = [job for job in chosen if job.id in present]
    if not body.dry_run:
        await _end_protections(node, chosen)
        # A job may have been kept, or become needed, during the measuring.
        needed = {*needed_files(node.cluster.state), *shared_files(node.cluster.state, chosen)}
        chosen = [job for job in chosen if job.is_live or job.id not in needed]
        answers = await prune_files(node, FilesQuery(tuple(chosen), "delete"), holder)
    others: dict[NodeId, list[JobFiles]] = {id: [] for id in state.nodes if id != holder}
    details = _details(state, chosen, {**answers, **others}, spared=set())
    return {"jobs": [{"id": job.id, "name": job.name} for job in chosen], "details": details, "staying": staying}


def _candidates(state: ClusterState, caller: Caller, body: PruneBody, earlier: Sequence[EndedJob]) -> list[EndedJob]:
    """Return the jobs that the caller means and may remove, before the filters."""
    listed = [job for job in state.jobs.values() if not job.is_live and caller.may_enter(job)]
    if caller.avoids_root:
        listed = [job for job in listed if not may_run_as_root(state, job.spec)]
    listed.sort(key=lambda job: job.submitted_at_index)
    ended = [job for job in earlier if caller.may_enter_jobs_of(job.principal)]
    ended += map(ended_job, listed)
    wanted = set[str]()
    if body.jobs is not None:
        wanted = _ids_and_names(state, caller, body.jobs, ended)
        ended = _named_jobs(state, wanted, ended, owner=body.owner or caller.name)
        ended = _without_agents_namesakes(state, caller, wanted, ended)
    if body.free and body.owner is None:
        return _meant_for_deletion(caller, ended, given=set(body.jobs or ()), wanted=wanted)
    return ended


def _meant_for_deletion(
    caller: Caller, ended: Sequence[EndedJob], *, given: set[str], wanted: set[str]
) -> list[EndedJob]:
    """Return the caller's own jobs, and those given by id. Raises Refused if a wanted name matches only other jobs.

    A deletion cannot be undone, so a name or a number that happens to be a colleague's is not enough. `given` has the
    request's own texts, and `wanted` also has the ids to which they were resolved.
    """
    meant = [job for job in ended if job.id in given or (caller.name and caller.principal.owns(job.principal))]
    unmatched = wanted - {key for job in meant for key in (job.id, job.name)}
    for job in ended:
        if job.id in unmatched or job.name in unmatched:
            hint = f"to delete its files, add --owner {job.owner}" if job.owner else f"name it by its id, {job.id}"
            raise Refused(f"job {job.name} belongs to {job.owner or 'nobody'}", hint=hint)
    return meant


def _with_kept_tasks(state: ClusterState, jobs: Sequence[EndedJob]) -> dict[JobId, EndedJob]:
    """Return the sweeps that stay listed for some kept tasks, while nothing needs the files of their other tasks."""
    sweeps = [job for job in jobs if job.id in state.jobs and state.jobs[job.id].retention.kept_tasks]
    if not sweeps:
        return {}
    needed = {id for id, needs in needed_files(state).items() if any(each.cause != "kept" for each in needs)}
    needed.update(shared_files(state, sweeps))
    found = (replace(job, kept_tasks=tasks_to_leave(state, state.jobs[job.id])) for job in sweeps)
    return {job.id: job for job in found if job.kept_tasks and job.id not in needed}


def _thinned_to_json(state: ClusterState, job: EndedJob) -> StayingJobJson:
    found: StayingJobJson = {"id": job.id, "name": job.name, "needed_by": job.name, "kept_tasks": list(job.kept_tasks)}
    if (snapshot := divided_snapshot(state.jobs[job.id].spec)) is not None:
        found["snapshot"] = snapshot
        found["ended_at_utc"] = job.ended_at_utc
    return found


def _removable(
    state: ClusterState, body: PruneBody, jobs: Sequence[EndedJob]
) -> tuple[list[EndedJob], list[StayingJobJson]]:
    """Return the jobs that may go, and those that stay for another job. Raises Refused for some that are named."""
    needed = needed_files(state)
    shared = shared_files(state, jobs) if body.free else {}
    # A removed person cannot undo a cancel, which is what the protection is for.
    is_for_removed = body.owner is not None and standing_of(state, body.owner).is_removed
    removable = []
    staying: list[StayingJobJson] = []
    for job in jobs:
        by_cause = {need.cause: need.by for need in needed.get(job.id, ())}
        # A name stands for every ended job of that name, so only an id shows that these very files are meant.
        is_meant = body.free and (is_for_removed or job.id in (body.jobs or ()))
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
    """Raise Refused for only these causes, because scripts rely on the success of any other request."""
    if "kept" in causes:
        hint = f"release it first: gpulayer job keep {job.id} --release"
        raise Refused(f"the results of {job.name} are kept", hint=hint)
    message = f"job {other} needs the files of {job.name}"
    if "weights" in causes:
        raise Refused(message, hint=f"try again once {other} has its weights")
    if frees:
        raise Refused(message, hint=f"once {other} has ended, prune it first, without --free")


def _details(
    state: ClusterState, jobs: Sequence[EndedJob], answers: Mapping[NodeId, list[JobFiles]], spared: set[JobId]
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
    # A spared job loses its outputs, so it needs those of no other job.
    in_use = snapshots_in_use(state, without={job.id for job in jobs} | spared)
    models = live_models_by_trainer(state)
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
        if details[-1]["snapshot"] is not None:
            details[-1]["ended_at_utc"] = job.ended_at_utc
            if listed is not None and listed.spec.interactive:
                details[-1]["interactive"] = True
            if job.id in models:
                details[-1]["model"] = models[job.id]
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
        check_not_root(state, job.spec, avoids_root=caller.avoids_root)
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
