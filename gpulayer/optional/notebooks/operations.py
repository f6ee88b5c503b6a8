"""Show, start and open the caller's notebook. The rules are in optional/notebooks/rules.py.

A *notebook* is a person's private JupyterLab, which runs as an ordinary service. For example, alice's first request
stores a random *seed* as one of her secrets, and submits the service. A later request with other GPUs updates it. Her
*link* has a new key for the gateway, and Jupyter's own token, which is derived from the seed.

A *parked* notebook is scaled to zero and keeps its files. In a response, `earlier` names an ended notebook whose files
can be loaded into this one.
"""

import json
from contextlib import suppress
from secrets import token_hex
from typing import Annotated

from msgspec import Meta, Struct
from msgspec.structs import replace
from starlette.requests import Request
from starlette.responses import Response

from gpulayer.api.access import new_tokens
from gpulayer.api.access.account_survey import notes_on_sharing
from gpulayer.api.access.token_requests import TokenRequestBody
from gpulayer.api.access.user_jobs import for_user
from gpulayer.api.gateway.urls import GATEWAY_START_SECONDS, listening_gateways
from gpulayer.api.http.operations import Content, operation
from gpulayer.api.http.request_context import caller_of_request, json_response, node_of
from gpulayer.api.jobs.submission import SubmitQuery, submit_job, warning_of
from gpulayer.api.scheduling.quotas import Gpus
from gpulayer.core.cluster.commands import ChangeServices, RevokeToken, ScaleJob, SetSecret, UpdateJob
from gpulayer.core.placement.cluster.gpu_models import with_gpu_models
from gpulayer.core.root_jobs import check_not_root
from gpulayer.core.views.addresses import gateway_of
from gpulayer.core.views.earlier_services import offered_files
from gpulayer.core.views.notebook_ends import notes_on_end_date
from gpulayer.model.errors import NotFound, Refused
from gpulayer.model.scheduling.guests import kept_hosts_for, other_teams_hosts
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.units import MILLI
from gpulayer.optional.notebooks import rules as notebooks
from gpulayer.optional.notebooks.move_offer import notes_on_packages
from gpulayer.optional.notebooks.moves import offered_move
from gpulayer.wire.api.fields import Json
from gpulayer.wire.api.job_spec import spec_from_json, spec_to_json, submit_from_json
from gpulayer.wire.api.responses.notebooks import EarlierNotebookJson, NotebookJson, NotebookLinkJson
from gpulayer.wire.api.schema import doc


class NotebookRequestBody(Struct, frozen=True):
    """What is omitted stays as it is. A new notebook has no GPU by default."""

    gpus: Annotated[Gpus | None, doc("Such as 2, or 0.5 for a share of one.")] = None
    gpu_model: Annotated[
        Annotated[tuple[str, ...], Meta(min_length=0, max_length=16)] | None, doc("As for a job. Empty: any model.")
    ] = None

    def changes(self) -> Json:
        changes: Json = {}
        if self.gpus is not None:
            changes["gpus"] = self.gpus
        if self.gpu_model is not None or self.gpus == 0:
            changes["gpu_model"] = list(self.gpu_model or ())
        return changes


@operation("GET", "/v1/notebook", role="submit", users="all", errors=(409,))
async def notebook(request: Request) -> NotebookJson:
    """Show the caller's notebook."""
    job = _own_notebook(request)
    notes = _notes_on_change(request, job) + notes_on_packages(job) if job else []
    notes += _notes_on_end_date(request)
    return _described(request, job, notes + await _notes_on_account(request, job))


@operation("POST", "/v1/notebook", role="submit", users="all", status=202, errors=(404, 409, 507))
async def start_notebook(request: Request, body: NotebookRequestBody) -> NotebookJson:
    """Create the caller's private JupyterLab, or resume it if it is parked. Other GPUs restart it with its files."""
    job = _own_notebook(request)
    if job is None:
        await _create(request, body.changes())
        return _described(request, _required_notebook(request), _notes_on_ended(request))
    await _change(request, job, body.changes())
    job = _required_notebook(request)
    return _described(request, job, _notes_on_change(request, job))


@operation(
    "POST",
    "/v1/notebook/link",
    role="submit",
    users="all",
    responses={201: Content(json=NotebookLinkJson)},
    errors=(404, 409, 507),
)
async def notebook_link(request: Request) -> Response:
    """Create a link that signs a browser in to the caller's notebook. It has a new key, for that service only."""
    node = node_of(request)
    job = _required_notebook(request)
    seed = node.cluster.secret(job.owner, notebooks.SECRET, dict(job.spec.secret_pins)[notebooks.SECRET])
    assert seed is not None  # a live job's version is retained
    gateways = [gateway_of(each) for each in await listening_gateways(request, GATEWAY_START_SECONDS)]
    # The domain may be set only on the host to which its DNS record points.
    gateway = next((each for each in gateways if each.domain), gateways[0])

    wanted = TokenRequestBody(
        role="invoke", label=notebooks.KEY_LABEL, job=job.name, lasts_seconds=notebooks.LINK_SECONDS
    )
    key = json.loads((await new_tokens.create_token.handler(request, wanted)).body)
    for surplus in notebooks.surplus_keys(node.cluster.state, job):
        with suppress(NotFound):  # a concurrent request has revoked it
            await node.cluster.propose(RevokeToken(token=surplus))

    notes = notes_on_packages(job) + _notes_on_end_date(request) + await _notes_on_account(request, job)
    if gateway.public_url and not gateway.domain:
        notes.append(f"this link goes to a node, because web apps at {gateway.public_url} need gateway.domain")
    document: NotebookLinkJson = {
        **_described(request, job, notes),
        "link": notebooks.link_to(gateway, job.name, key["token"], notebooks.jupyter_token(seed, job.id)),
        "key_id": key["id"],
        "expires_at_utc": key["expires_at_utc"],
    }
    return json_response(document, 201, {"Cache-Control": "no-store"})


async def _create(request: Request, changes: Json) -> None:
    node = node_of(request)
    owner = caller_of_request(request).name
    asked = submit_from_json(notebooks.new_notebook(owner) | changes)
    await node.cluster.propose(SetSecret(owner=owner, name=notebooks.SECRET, value=node.cluster.seal(token_hex(32))))
    try:
        await submit_job(request, SubmitQuery(), asked)
    except Refused:
        # A second tab may have created it in the meantime.
        if (job := _own_notebook(request)) is None:
            raise
        await _change(request, job, changes)


async def _change(request: Request, job: Job, changes: Json) -> None:
    """Update the notebook if its GPUs differ, and resume it if it is parked. A refusal of either changes nothing."""
    cluster = node_of(request).cluster
    update = _update_for(cluster.state, job, changes)
    resume = ScaleJob(job=job.id, replicas=1) if job.is_parked else None
    if update is not None and resume is not None:
        await cluster.propose(ChangeServices(commands=(update, resume)))
    elif (command := update or resume) is not None:
        await cluster.propose(command)


def _update_for(state: ClusterState, job: Job, changes: Json) -> UpdateJob | None:
    base = job.spec
    if changes.get("gpus") == 0:  # `job update` may have added an option that needs a GPU, such as --gpu-memory
        base = replace(base, requirements=base.requirements.without_gpus())
    spec = for_user(spec_from_json(spec_to_json(base) | changes), job.spec.requirements)
    requirements = with_gpu_models(state, spec, job.spec).requirements
    if requirements == job.spec.requirements:
        return None
    spec = replace(job.spec, requirements=requirements)
    return UpdateJob(
        job=job.id, spec=spec, revision=job.revision, max_unavailable=1, min_healthy_seconds=0, is_patch=True
    )


def _notes_on_change(request: Request, job: Job) -> list[str]:
    """Explain a wish for other GPUs while the notebook still runs. Its status does not say that it can never fit."""
    running = job.replicas[0].assignment
    if running is None or job.spec_of(running.revision).requirements == job.spec.requirements:
        return []
    if (obstacle := warning_of(node_of(request), job.spec, job.name, job.owner)) is not None:
        return [f"{job.name} cannot get these GPUs: {obstacle['text']}; {obstacle['hint']}"]
    return [f"{job.name} restarts once the new GPUs are free; its files stay, and its kernels end"]


def _notes_on_end_date(request: Request) -> list[str]:
    cluster = node_of(request).cluster
    return notes_on_end_date(cluster.state, caller_of_request(request).name, cluster.time_utc())


async def _notes_on_account(request: Request, job: Job | None) -> list[str]:
    caller = caller_of_request(request)
    return await notes_on_sharing(request, notebooks.notebook_name(caller.name), caller.user, job)


def _own_notebook(request: Request) -> Job | None:
    caller = caller_of_request(request)
    state = node_of(request).cluster.state
    if (job := notebooks.notebook_of(state, caller.name, caller.user)) is not None:
        check_not_root(state, job.spec, avoids_root=caller.avoids_root)
    return job


def _required_notebook(request: Request) -> Job:
    if (job := _own_notebook(request)) is None:
        raise NotFound(f"{caller_of_request(request).name} has no notebook", hint="start one with gpulayer notebook")
    return job


def _notes_on_ended(request: Request) -> list[str]:
    return notebooks.notes_on_ended(node_of(request).cluster.state, caller_of_request(request).name)


def _described(request: Request, job: Job | None, notes: list[str]) -> NotebookJson:
    document = _document(request, job, notes)
    state = node_of(request).cluster.state
    kept = () if job is None else kept_hosts_for(state, job, job.spec)
    if barred := other_teams_hosts(state, caller_of_request(request).name, kept):
        document["barred_nodes"] = barred
    return document


def _document(request: Request, job: Job | None, notes: list[str]) -> NotebookJson:
    caller = caller_of_request(request)
    name = notebooks.notebook_name(caller.name)
    ended = offered_files(node_of(request).cluster.state, name, caller.principal, job)
    earlier: EarlierNotebookJson | None = None
    if ended is not None:
        earlier = {"id": ended.id, "ended_at_utc": ended.ended_at_utc or 0.0}
    if job is None:
        return {
            "name": name,
            "id": None,
            "revision": None,
            "gpus": 0,
            "gpu_model": [],
            "earlier": earlier,
            "notes": notes,
        }
    return {
        "name": job.name,
        "id": job.id,
        "revision": job.revision,
        "gpus": job.spec.requirements.gpus_milli / MILLI,
        "gpu_model": list(job.spec.requirements.gpu_models),
        "earlier": earlier,
        "notes": notes,
        "move": offered_move(request, job),
    }
