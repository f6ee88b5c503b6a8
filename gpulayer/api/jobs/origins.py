"""Serve `gpulayer run`: find the nodes that see a shell's directory, give them its variables, and submit its job.

These are three requests, so that the variables leave the client only if a node can use them, and reach only such nodes.

An *origin* is the shell that a job comes from. For example, alice runs `gpulayer run python train.py` in ~/project:

1. The *survey* reports what each node `lacks`, such as her account or that directory. To prove that another node sees
   the same directory, her client puts a *marker* file into it. Without a marker, only the receiving node is surveyed.
2. `store_origin` writes her variables to files on the suitable nodes, and returns the origin's id.
3. `submit_run` submits the job with that id. Nodes later ask `origin_uses` whether they must keep the variables.
"""

import os
from base64 import b64decode
from secrets import token_hex
from typing import Annotated, Any, Literal

import trio
from msgspec import Meta, Struct
from msgspec.structs import replace
from starlette.requests import Request
from starlette.responses import Response

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.caller import Caller
from gpulayer.api.http.operations import operation
from gpulayer.api.http.peer_calls import Done, peer_call
from gpulayer.api.http.request_context import caller_of_request, node_of
from gpulayer.api.jobs.submission import KEY_HEADER, SUBMIT_RESPONSES, SubmitQuery, submit_job
from gpulayer.core.cluster.jobs.origins import OriginUse, uses_of
from gpulayer.core.cluster.jobs.rerun_warnings import require_own_checkpoint
from gpulayer.core.views.snapshots import with_snapshot_of_rerun
from gpulayer.model.errors import Refused, StorageFailed, Unreachable
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.limits import PATH_BYTES_MAX
from gpulayer.model.jobs.run.origin import NEEDS_ORIGIN
from gpulayer.model.jobs.run.shell_variables import for_another_host
from gpulayer.model.nodes.node_view import NodeView
from gpulayer.runtime.process import origin_probe
from gpulayer.runtime.process.account_lookup import NoAccount
from gpulayer.runtime.storage.origin_store import ShellState
from gpulayer.wire.api.fields import invalid
from gpulayer.wire.api.job_spec import submit_from_json
from gpulayer.wire.api.origins import (
    OriginBody,
    StoredOriginJson,
    SurveyBody,
    SurveyedJson,
    SurveyedNode,
    VariablesBody,
)
from gpulayer.wire.api.responses.explain import DryRunJson
from gpulayer.wire.api.schema import doc

# A node that is slower than this is left out, so that it does not delay every job.
PEER_SECONDS_MAX = origin_probe.SECONDS_MAX + 2.0


class _PeerSurvey(Struct, frozen=True):
    user: str | None
    survey: SurveyBody


class _PeerStore(Struct, frozen=True):
    user: str | None
    id: str
    shell: VariablesBody


class RunBody(Struct, frozen=True):
    spec: Annotated[dict[str, Any], doc("A batch job with a `workdir`, as for POST /v1/jobs.")]
    origin: OriginBody
    checkpoint: Annotated[
        Annotated[str, Meta(max_length=PATH_BYTES_MAX, pattern="^[^\\x00]+$")] | None,
        doc("The directory in which the job saves, and from which it resumes. It is never copied."),
    ] = None
    saves: Annotated[
        Literal["none", "some"] | None,
        doc("What `checkpoint` has now. With it, the job is refused if it would resume from another experiment."),
    ] = None


@operation("POST", "/v1/origins/survey", role="submit", users="all", agents=True, served_by="any_node")
async def survey_origin(request: Request, body: SurveyBody) -> SurveyedJson:
    """Ask which nodes could run a job in the client's own directory, under the client's own account."""
    node = node_of(request)
    asked = _PeerSurvey(caller_of_request(request).user, body)
    members = _members(node)
    if body.marker is None:
        own = await _survey.on(node, node.node_id, asked)
        return {"nodes": [own], "is_complete": len(members) == 1 and own["lacks"] != "directory"}

    answers = await _survey.on_each(node, {member.id: asked for member in members})
    found = list(answers.found.values())
    for member in members:
        if (error := answers.errors.get(member.id)) is not None:
            why = f"could not be asked: {error.message}"
            found.append(
                {"node": member.name, "is_same_host": False, "has_gpus": False, "lacks": "response", "reason": why}
            )
    return {"nodes": sorted(found, key=lambda each: each["node"]), "is_complete": True}


@peer_call("origins/survey", seconds=PEER_SECONDS_MAX)
async def _survey(node: NodeFacade, asked: _PeerSurvey) -> SurveyedNode:
    try:
        account = await origin_probe.own_account(node.replicas.supervisor.accounts, asked.user, asked.survey.uid)
        lack = await origin_probe.find_lack(asked.survey, account)
    except NoAccount as error:
        lack = "account", str(error)
    facts = node.peers.table().nodes[node.node_id].facts
    devices = () if facts is None else facts.capabilities.accelerators
    return {
        "node": node.node_name,
        "is_same_host": origin_probe.is_same_host(asked.survey.boot_id),
        "has_gpus": any(device.kind != "cpu" for device in devices),
        "lacks": None if lack is None else lack[0],
        "reason": "" if lack is None else lack[1],
        "cluster": node.cluster.state.cluster_id,
        "holds_on_changes": True,
    }


@operation(
    "POST", "/v1/origins", role="submit", users="all", agents=True, served_by="any_node", status=201, errors=(409, 507)
)
async def store_origin(request: Request, body: VariablesBody) -> StoredOriginJson:
    """Store a shell's variables on some nodes, until the job that uses them has ended.

    No operation returns them, and they never enter the log or a backup. Without a job, they stay for five minutes.
    """
    node = node_of(request)
    asked = _PeerStore(caller_of_request(request).user, token_hex(16), body)
    names = {member.id: member.name for member in _members(node) if member.name in body.nodes}
    stored, errors = await _store.on_each(node, dict.fromkeys(names, asked))
    if stored:
        return {"id": asked.id, "nodes": sorted(names[id] for id in stored)}
    if not errors:
        raise Refused("none of these nodes is a member", hint="see gpulayer node list")
    id, error = next(iter(errors.items()))
    if isinstance(error, Unreachable):
        raise Unreachable(f"cannot reach {names[id]}: {error.message}", hint=error.hint)
    raise error


@peer_call("origins", seconds=PEER_SECONDS_MAX)
async def _store(node: NodeFacade, asked: _PeerStore) -> Done:
    shell = asked.shell
    variables = dict(_decode_entries("variables", shell.variables))
    fingerprints = {path: each for each, path in _decode_entries("fingerprints", shell.fingerprints)}
    if not origin_probe.is_same_host(shell.boot_id):
        variables = for_another_host(variables)
    state = ShellState(variables=variables, umask=shell.umask, open_files=shell.open_files, fingerprints=fingerprints)
    store = node.replicas.supervisor.origins
    try:
        await origin_probe.own_account(node.replicas.supervisor.accounts, asked.user, shell.uid)
        await trio.to_thread.run_sync(store.save, shell.uid, asked.id, state, abandon_on_cancel=True)
    except NoAccount as error:
        raise Refused(f"{node.node_name} {error}", hint="use gpulayer submit") from None
    except OSError as error:
        message = f"{node.node_name} cannot store the job's variables: {error.strerror}"
        raise StorageFailed(message, hint="check the disk of its data directory") from None
    return Done()


def _decode_entries(field: str, encoded: str) -> list[tuple[str, str]]:
    try:
        entries = os.fsdecode(b64decode(encoded, validate=True)).split("\0")
    except ValueError:
        raise invalid(field, "is not base64", "encode the NAME=VALUE entries") from None
    parts = (entry.partition("=") for entry in entries)
    return [(name, value) for name, _, value in parts if name]


@operation(
    "POST",
    "/v1/runs",
    role="submit",
    users="all",
    agents=True,
    headers=KEY_HEADER,
    responses=SUBMIT_RESPONSES,
    errors=(404, 409, 507),
)
async def submit_run(request: Request, query: SubmitQuery, body: RunBody) -> DryRunJson | Response:
    """Submit a batch job that gets the variables from POST /v1/origins, and runs only on the nodes that have them."""
    asked = submit_from_json(body.spec)
    spec = with_origin(asked.spec, body.origin, body.checkpoint)
    if body.saves is not None:
        owner = caller_of_request(request).name
        require_own_checkpoint(node_of(request).cluster.state, spec, owner, has_saves=body.saves == "some")
    return await submit_job(request, query, replace(asked, spec=spec))


def with_callers_origin(spec: JobSpec, given: OriginBody | None, caller: Caller, *, continues: bool) -> JobSpec:
    """Return the specification of a rerun. The variables of the earlier job were deleted at its end."""
    if spec.origin is None:
        return spec
    if spec.requirements.user != caller.user:
        message = f"job {spec.name} ran in the shell of another account, and a rerun takes its caller's variables"
        raise Refused(message, hint="ask its owner to rerun it")
    if given is None:
        message = f"job {spec.name} is from gpulayer run, so a rerun needs the variables of a shell"
        raise Refused(message, hint=f"run gpulayer job rerun {spec.name} on its host", code=NEEDS_ORIGIN)
    if continues and given.code is not None:
        # It completes the earlier sweep from any terminal. The client names the variables that differ.
        variables = None if spec.code is None else spec.code.variables
        given = replace(given, code=replace(given.code, variables=variables))
    return with_snapshot_of_rerun(spec, with_origin(spec, given, spec.origin.checkpoint), continues=continues)


def with_origin(spec: JobSpec, given: OriginBody, checkpoint: str | None) -> JobSpec:
    return replace(spec, origin=given.origin(checkpoint), requirements=replace(spec.requirements, is_from_shell=True))


@peer_call("origins/uses", is_for_leader=True)
async def origin_uses(node: NodeFacade, ids: list[str]) -> dict[str, OriginUse]:
    """For a list of origins, report whether a live job has each."""
    await node.cluster.read()
    return uses_of(node.cluster.state, ids)


def _members(node: NodeFacade) -> list[NodeView]:
    seen = node.peers.table().nodes.values()
    return [member for member in seen if member.is_self or (member.is_member and member.state != "left")]
