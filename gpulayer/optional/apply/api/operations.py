"""Make the cluster match a *description*: the services, schedules, routes and settings that `gpulayer apply` sends.

A *set* is the cluster's record of the objects that one directory of files has created, its *members*. A *leftover* is a
member that the files no longer describe, and `prune` removes it. In a *handover*, a pruned service stays until the one
that takes over its model's name is ready, which may take several requests (handover_steps.py).

For example, the files of the set lab had the services web and old, and now have web with two replicas:

1. The description becomes a list of *wanted* objects. With `prune`, that includes the removal of old.
2. Every *change* is tried on a copy of the state. If one is refused, nothing is committed. A dry run ends here.
3. The changes are committed one by one. If time runs out, the response says how many remain, and the client repeats.
"""

from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import Annotated, Any, Literal

import trio
from msgspec import Meta, Struct
from msgspec.structs import replace
from starlette.requests import Request

from gpulayer.api.access.user_jobs import check_bundle
from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.gateway.gateway_sync import wait_for_gateways
from gpulayer.api.http.caller import Caller
from gpulayer.api.http.operations import operation
from gpulayer.api.http.request_context import caller_of_request, node_of
from gpulayer.api.jobs.submission import warning_of
from gpulayer.api.scheduling.policy import require_nothing_expiring
from gpulayer.api.scheduling.queue_limit import after_next_plan, propose_submit
from gpulayer.api.services.own_files import check_leaves_no_files
from gpulayer.api.services.update_plans import outage_notes
from gpulayer.api.transfers.bundle_copies import require_stored
from gpulayer.core.cluster.applied import error_of
from gpulayer.core.cluster.applied_sets import obstacle_to_record
from gpulayer.core.cluster.commands import RecordSet, SubmitJob
from gpulayer.core.gateway.held_names import check_names_are_free
from gpulayer.core.root_jobs import check_not_root
from gpulayer.core.views.earlier_services import notes_on_earlier_files, notes_on_removal
from gpulayer.core.views.team_changes import notes_on_team, notes_on_work, staying_work, stranded_work
from gpulayer.model.errors import GpulayerError, NotFound, PermissionDenied, Refused
from gpulayer.model.ids import JobId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.schedule import Schedule
from gpulayer.model.jobs.secret import name_of
from gpulayer.model.scheduling.memory_policy import unenforcing_nodes
from gpulayer.model.state.applied_set import MEMBERS_MAX, PlannedModel, SetMember
from gpulayer.model.state.cluster import ClusterState
from gpulayer.optional.apply.api.export import differences_of
from gpulayer.optional.apply.api.handover_steps import (
    ChangeGroup,
    Step,
    entries_of,
    prepare,
    step_to_json,
    steps_of,
    wanted_now,
)
from gpulayer.optional.apply.api.reader import DescriptionReader, at_path, object_count, whose_in
from gpulayer.optional.apply.core.description import (
    Change,
    Wanted,
    changes,
    is_paused,
    value_of,
    with_inner_routes_first,
)
from gpulayer.optional.apply.core.set_members import (
    KINDS_OF_JOBS,
    AppliedFiles,
    Membership,
    membership,
    stored,
    without_removed,
)
from gpulayer.optional.apply.core.uses import with_used_services
from gpulayer.wire.api.description import SetName
from gpulayer.wire.api.model_updates import processes_digest
from gpulayer.wire.api.request_structs import hint
from gpulayer.wire.api.responses.administration import AppliedJson, AwaitedJson, ChangeJson
from gpulayer.wire.api.schema import doc

# Well within the time that clients wait for a response.
COMMIT_SECONDS_MAX = 10.0
_FileName = Annotated[str, Meta(max_length=255), hint("use the file's name without its directory")]
_Path = Annotated[str, Meta(max_length=300)]


class FileBody(Struct, frozen=True):
    name: _FileName
    paths: Annotated[tuple[_Path, ...], Meta(min_length=0, max_length=MEMBERS_MAX + 1), doc("Its objects.")]


class SourceBody(Struct, frozen=True):
    files: Annotated[tuple[FileBody, ...], Meta(min_length=0, max_length=MEMBERS_MAX)] = ()
    only_file: Annotated[_FileName, doc("Set if one file is applied. It then prunes only what it has described.")] = ""
    other_files: Annotated[
        tuple[_FileName, ...], Meta(min_length=0, max_length=MEMBERS_MAX), doc("Those beside `only_file`.")
    ] = ()
    is_named: Annotated[bool, doc("False if `set` is only the name of the directory or the file.")] = True


class ApplyBody(Struct, frozen=True):
    set: SetName
    description: Annotated[
        dict[str, Any],
        doc(
            "As GET /v1/export returns it. Every section is optional. The key `owner` or `user` names the set's owner."
        ),
    ]
    dry_run: bool = False
    prune: Annotated[bool, doc("Remove what this set has created, and no longer describes.")] = False
    adopt: Annotated[bool, doc("Treat every object that it describes as one that it has created.")] = False
    hand_over: Annotated[
        bool, doc("Keep a pruned service until the one that takes over its model name or route is ready.")
    ] = False
    source: Annotated[SourceBody | None, doc("The files from which the description was read.")] = None


@operation("POST", "/v1/apply", role="submit", users="all", errors=(404, 409, 507))
async def apply(request: Request, body: ApplyBody) -> AppliedJson:
    """Check a whole description, and then make its changes. Only services and schedules need no admin.

    The `field` of an error begins with the object's path, such as `services.web`.
    """
    node = node_of(request)
    caller = caller_of_request(request)
    reader = DescriptionReader(request, body.set, whose_in(body.description), is_dry_run=body.dry_run)
    state = reader.state
    set_name = reader.set_name
    _check_size(state, set_name, object_count(body.description))  # before the work that grows with it
    described = await reader.read(body.description)
    members = membership(state, _files_of(body, reader, caller), described)
    _check_size(state, set_name, len(members.members))

    may_hand_over = body.hand_over
    leftovers = _as_removals(state, members.leftovers, may_hand_over=may_hand_over)
    removals = leftovers if body.prune else []
    wanted = with_inner_routes_first(with_used_services(state, [*described, *removals]))

    # Try all changes, also those that have to wait for a handover.
    try:
        found = await _checked_changes(request, state, wanted, is_dry_run=body.dry_run)
    except (NotFound, Refused) as error:
        error.hint = _hint_from_set(state, error, described, members) or error.hint
        raise
    for change in found:
        if holder := members.holders.get(change.wanted.path):
            hint = "give this set's object another name, or take this one over with --adopt"
            raise Refused(f"{change.wanted.path} belongs to the set {holder}", hint=hint, field=change.wanted.path)
    after = found[-1].state if found else state
    removed_services = [JobId(each.id) for each in removals if each.kind == "services"]
    steps = steps_of(request, state, after, removed_services if may_hand_over else [])

    restarted = (JobId(each.wanted.id) for each in found if each.restarts and each.after is not None)
    outages = outage_notes(node, after, restarted)

    # Of the changes that were `found`, some are `due` now, and as many of those are `done` as time allows.
    due = found
    done = found
    if not body.dry_run:
        if steps:
            due = await _checked_changes(request, state, wanted_now(state, wanted, steps), is_dry_run=False)
        record = stored(members.members, _plans_in(after, described))
        done = await _commit_changes(node, set_name, record, list(entries_of(due, steps)))
        if len(done) == len(due):
            await _finish(node, set_name, without_removed(node.cluster.state, record, described), steps)
        await _wait_for_routes(request, done)
    return {
        "set": body.set,
        "changes": _changes_json(node, state, done, members, steps, outages, is_done=not body.dry_run),
        "unchanged": len(wanted) - len({each.wanted.path for each in found}),
        "leftovers": [] if body.prune else [each.path for each in leftovers],
        "remaining": len(due) - len(done),
        "spared": [{"path": each.path, "reason": each.reason} for each in members.spared],
        "adoptable": members.adoptable,
        "adopted": [each.path for each in members.adopted],
        "paused": _paused_by_hand(state, described),
        "handovers": [step_to_json(node.cluster.state, each, wanted) for each in steps],
        "awaited": [] if body.dry_run else _awaited(node, state, described, done),
    }


def _as_removals(state: ClusterState, leftovers: Iterable[Wanted], *, may_hand_over: bool) -> list[Wanted]:
    """Mark the exposed services among the leftovers as replaced, so that others may take their names."""
    return [each._replace(is_replaced=may_hand_over and _is_exposed(state, each)) for each in leftovers]


async def _wait_for_routes(request: Request, done: Iterable[Change]) -> None:
    """Wait until the gateways have the changed routes, so that the caller can use them at once."""
    if any(each.wanted.kind == "routes" for each in done):
        await wait_for_gateways(request)


async def _finish(node: NodeFacade, set_name: str, members: Mapping[str, SetMember], steps: Sequence[Step]) -> None:
    """Record the set as it now is, and prepare the handovers that have to wait."""
    await _record(node, set_name, members)
    for step in steps:
        if not step.is_due:
            await prepare(node, step)


def _paused_by_hand(state: ClusterState, described: Iterable[Wanted]) -> list[str]:
    """Return the objects that are paused although their tables do not say so."""
    return [each.path for each in described if each.is_paused is None and is_paused(state, each.kind, each.id)]


def _changes_json(
    node: NodeFacade,
    before: ClusterState,
    done: Sequence[Change],
    members: Membership,
    steps: Sequence[Step],
    outages: Mapping[JobId, str],
    *,
    is_done: bool,
) -> list[ChangeJson]:
    given_room = {id for each in steps for id in each.room.takers}
    of_teams = _notes_on_teams(before, done)
    documents = []
    for change in done:
        document = _change_json(node, change, members.strangers, is_done=is_done)
        if change.wanted.id in given_room:
            document["warning"] = None  # it was computed with the pruned services in the way
        document["notes"] += of_teams.get(change.wanted.path, ())
        if outage := outages.get(JobId(change.wanted.id)):
            document["notes"].append(outage)
        documents.append(document)
    return documents


def _notes_on_teams(before: ClusterState, done: Sequence[Change]) -> dict[str, list[str]]:
    """Return the notes by path. They judge all changes together, since a later one may give a job a host again."""
    teams = [each.wanted for each in done if each.wanted.kind == "teams"]
    if not teams:
        return {}
    after = done[-1].state
    notes = {each.path: list(notes_on_team(before, after, each.id)) for each in teams}
    notes[teams[-1].path] += notes_on_work(after, staying_work(before, after), stranded_work(before, after))
    return notes


def _check_size(state: ClusterState, set_name: str, count: int) -> None:
    if (obstacle := obstacle_to_record(state, set_name, count)) is not None:
        raise error_of(obstacle)


def _is_exposed(state: ClusterState, wanted: Wanted) -> bool:
    return wanted.kind == "services" and state.jobs[JobId(wanted.id)].spec.is_exposed


def _files_of(body: ApplyBody, reader: DescriptionReader, caller: Caller) -> AppliedFiles:
    source = body.source or SourceBody()
    return AppliedFiles(
        set_name=reader.set_name,
        owner=reader.set_owner,
        is_admin=caller.role == "admin",
        is_named=source.is_named,
        adopts=body.adopt,
        file_of={path: file.name for file in source.files for path in file.paths},
        only_file=source.only_file,
        other_files=frozenset(source.other_files),
    )


async def _checked_changes(
    request: Request, state: ClusterState, wanted: Sequence[Wanted], *, is_dry_run: bool
) -> list[Change]:
    """Return the changes, if the caller may make all of them."""
    caller = caller_of_request(request)
    found = list[Change]()
    bundles = set[str]()
    for change in changes(state, wanted, partial(after_next_plan, node_of(request))):
        await trio.lowlevel.checkpoint()
        if change is not None:
            with at_path(change.wanted.path):
                _check_role(state, caller, change)
                if change.state.policy.retention_seconds and change.wanted.kind == "policy":
                    await require_nothing_expiring(node_of(request), change.state.policy.retention_seconds)
                if isinstance(change.after, JobSpec) and caller.role != "admin":
                    now_utc = node_of(request).cluster.time_utc()
                    check_names_are_free(state, JobId(change.wanted.id), change.wanted.owner, change.after, now_utc)
                if isinstance(change.after, JobSpec) and change.restarts:
                    await check_leaves_no_files(request, state.jobs[JobId(change.wanted.id)], change.after)
                if not is_dry_run:
                    await _check_bundle(request, change, bundles)
            found.append(change)
    return found


def _hint_from_set(state: ClusterState, error: GpulayerError, described: Sequence[Wanted], members: Membership) -> str:
    """Return the remedy for a refused service if the set's own history suggests one."""
    wanted = next((each for each in described if f"{error.field}.".startswith(f"{each.path}.")), None)
    if wanted is None or not isinstance(spec := wanted.value, JobSpec):
        return ""
    if isinstance(error, Refused):
        for old in members.leftovers:
            held = value_of(state, old.kind, old.id)
            if isinstance(held, JobSpec) and set(held.models) & set(spec.models):
                return f"with --prune, {wanted.path} takes over from {old.path}"
        return ""
    secrets = set(map(name_of, spec.secrets))
    if secrets <= state.secrets.get(wanted.owner, {}).keys() or wanted.id in state.jobs:
        return ""
    for colleague in sorted(set(members.strangers.values())):
        if secrets <= state.secrets.get(colleague, {}).keys():
            return f'{colleague} has applied this set and has the secret; begin a file with owner = "{colleague}"'
    return ""


def _check_role(state: ClusterState, caller: Caller, change: Change) -> None:
    old = change.before.spec if isinstance(change.before, Schedule) else change.before
    if isinstance(old, JobSpec):
        check_not_root(state, old, avoids_root=caller.avoids_root)
    if change.wanted.kind not in KINDS_OF_JOBS and caller.role != "admin":
        raise PermissionDenied(
            f"a change of {change.wanted.kind} needs the role admin, but {caller.name} has {caller.role}",
            hint="ask an admin to apply these files",
            parameters={"role": caller.role, "needed": "admin"},
        )


async def _check_bundle(request: Request, change: Change, checked: set[str]) -> None:
    old, new = (each.spec if isinstance(each, Schedule) else each for each in (change.before, change.after))
    if (
        isinstance(new, JobSpec)
        and new.bundle is not None
        and new.bundle not in (*checked, getattr(old, "bundle", None))
    ):
        await check_bundle(request, new)
        await require_stored(node_of(request), new.bundle)
        checked.add(new.bundle)


def _plans_in(after: ClusterState, described: Iterable[Wanted]) -> dict[str, PlannedModel]:
    """Return what the set remembers of its models, by their paths."""
    specs = ((each, after.jobs[JobId(each.id)].spec) for each in described if each.plan_request)
    return {
        each.path: PlannedModel(request=each.plan_request, processes=processes_digest(spec), names=spec.models)
        for each, spec in specs
    }


async def _commit_changes(
    node: NodeFacade, set_name: str, record: Mapping[str, SetMember], entries: Sequence[ChangeGroup]
) -> list[Change]:
    """Commit as many changes as time allows. The record comes first, so that an interruption loses no member."""
    ends_at = trio.current_time() + COMMIT_SECONDS_MAX
    done = list[Change]()
    due = [change for entry in entries for change in entry.changes]
    # A model's new declaration counts only once its job has been updated.
    pending = {each.wanted.path for each in due if each.before is not None and each.wanted.declaration}
    if due:
        first = {path: replace(each, declaration="") if path in pending else each for path, each in record.items()}
        await _record(node, set_name, first)
    for entry in entries:
        if done and trio.current_time() > ends_at:
            break
        try:
            with at_path(entry.changes[-1].wanted.path):
                for command in entry.commands:
                    if isinstance(command, SubmitJob):
                        await propose_submit(node, command)
                    else:
                        await node.cluster.propose(command)
        except GpulayerError as error:
            error.hint = f"at least {len(done)} of {len(due)} changes were made; apply again to make the rest"
            raise
        done += entry.changes
    return done


async def _record(node: NodeFacade, set_name: str, members: Mapping[str, SetMember]) -> None:
    if node.cluster.state.sets.get(set_name, {}) != members:
        await node.cluster.propose(RecordSet(name=set_name, members=members))


def _awaited(
    node: NodeFacade, before: ClusterState, described: Iterable[Wanted], done: Iterable[Change]
) -> list[AwaitedJson]:
    """Return the services that the client should wait for, each with the revision that it must reach.

    What an earlier apply has left unfinished is included, so that a repeated wait does not succeed too early.
    """
    serving = {id.replica.job for id, status in node.peers.statuses().items() if status.state == "ready"}
    revisions = {}
    for job in filter(None, (before.jobs.get(JobId(each.id)) for each in described if each.kind == "services")):
        is_down = job.id not in serving and not job.is_parked and (job.size > 0 or job.scaling.failed_start is not None)
        if is_down or job.rollout is not None:
            revisions[job.id] = job.revision
    for change in (each for each in done if each.wanted.kind == "services"):
        job = change.state.jobs[JobId(change.wanted.id)]
        old = before.jobs.get(job.id)
        # Any other change is made in place, and has taken effect with its commit.
        if old is None or job.stopping is not None or job.rollout is not None or job.size != old.size:
            revisions[job.id] = job.revision
    return [{"job_id": id, "revision": revision} for id, revision in revisions.items()]


def _change_json(node: NodeFacade, change: Change, strangers: Mapping[str, str], *, is_done: bool) -> ChangeJson:
    wanted = change.wanted
    before = change.before
    after = change.after
    warning = warning_of(node, after, after.name, wanted.owner) if isinstance(after, JobSpec) else None
    text = None if warning is None else warning["text"]
    if change.redirected:
        text = f"the target {wanted.id} of {', '.join(change.redirected)} will mean this route"
    notes = unenforcing_nodes(change.state) if wanted.kind == "policy" else _notes_on_files(change)
    if isinstance(after, JobSpec):
        notes += node.planner.notes_on_spread(node.cluster.observed_state, after, wanted.owner)
    return {
        "path": wanted.path,
        "action": _action(change),
        "job_id": wanted.id if wanted.kind == "services" and (is_done or before is not None) else None,
        "differences": differences_of(change),
        "restarts": change.restarts,
        "warning": text,
        "notes": notes,
        "set_owner": strangers.get(wanted.path),
    }


def _notes_on_files(change: Change) -> list[str]:
    job = change.state.jobs.get(JobId(change.wanted.id)) if change.wanted.kind == "services" else None
    if job is None or _action(change) == "update":
        return []
    return list(notes_on_earlier_files(change.state, job) if _action(change) == "create" else notes_on_removal(job))


def _action(change: Change) -> Literal["create", "update", "remove"]:
    if change.before is None:
        return "create"
    if change.after is None:
        return "remove"
    return "update"
