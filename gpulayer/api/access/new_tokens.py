"""Create a token or a key. Its secret is returned once, and the log stores only the digest.

    kind                role              opens                              created by
    an API token        admin, user, ...  the API, for its *holder*          an admin
    a key               invoke            services, within its *rules*       its holder, their agent, or an admin
    an agent's token    agent             the API, for its creator's jobs    that person

For example, alice has the role user, and her token expires on Friday. She asks for a key that lasts a month. Its rules
name her as the owner, and open only her own services and shared ones. It expires on Friday too, because otherwise she
could outlast her access by creating keys. The response lists the models that the key opens.

That limit does not apply to an admin. If alice uses single sign-on, her key keeps its own expiry too, and is instead
refused once she has not signed in for too long.
"""

import math
import os
import time
from hashlib import sha256
from secrets import token_hex, token_urlsafe

from starlette.requests import Request
from starlette.responses import Response

from gpulayer.api.access.account_survey import notes_on_new_user, survey
from gpulayer.api.access.agent_tokens import access_ends_utc, key_of_agent, new_agent
from gpulayer.api.access.token_requests import TokenRequestBody
from gpulayer.api.access.token_rights import check_may_hold_keys, needs_admin
from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.gateway.gateway_sync import wait_for_gateways
from gpulayer.api.http.access import not_for_agents
from gpulayer.api.http.caller import Caller
from gpulayer.api.http.local_callers import admin_name
from gpulayer.api.http.operations import Content, operation
from gpulayer.api.http.request_context import caller_of_request, json_response, node_of
from gpulayer.api.scheduling.quotas import quota_of
from gpulayer.core.cluster.commands import CreateAgent, CreateToken
from gpulayer.core.cluster.scheduling import gpu_budgets
from gpulayer.core.gateway.key_reach import reach_of
from gpulayer.core.views.inheritance import inheritance_of
from gpulayer.core.views.people import person_of
from gpulayer.model.access.headers import AGENT_PREFIX
from gpulayer.model.access.keys import FIRST_OWNER, KeyRules, Limits
from gpulayer.model.access.owners import token_owner
from gpulayer.model.access.people import is_derived_name
from gpulayer.model.access.standing import signed_in_person, standing_of
from gpulayer.model.errors import Refused
from gpulayer.model.ids import JobId, TokenId
from gpulayer.model.nodes.accounts import ROOT_HINT
from gpulayer.model.state.cluster import ClusterState, Job, Role
from gpulayer.model.units import MILLI, format_time
from gpulayer.wire.api.fields import invalid
from gpulayer.wire.api.responses.access import NewTokenJson


@operation(
    "POST",
    "/v1/tokens",
    role="submit",
    users="all",
    agents=True,
    consumers=True,
    responses={201: Content(json=NewTokenJson)},
    errors=(404, 409, 507),
)
async def create_token(request: Request, body: TokenRequestBody) -> Response:
    """Create an API token or, with the role invoke, a gateway key.

    Only an admin can create more than a token for their agent, or a key for their own services and shared ones.
    """
    if caller_of_request(request).agent is not None and body.role != "invoke":
        raise not_for_agents("create an API token")
    create = _new_agent_token if body.role == "agent" else _new_token
    return json_response(await create(request, body), 201, {"Cache-Control": "no-store"})


async def _new_agent_token(request: Request, body: TokenRequestBody) -> NewTokenJson:
    node = node_of(request)
    caller = caller_of_request(request)
    state = node.cluster.state
    assert body.lasts_seconds is not None
    asked_utc = time.time() + body.lasts_seconds
    secret = AGENT_PREFIX + token_urlsafe(32)
    command = CreateAgent(
        token=new_token_id(),
        digest=sha256(secret.encode()).hexdigest(),
        owner=caller.name,
        label=body.label,
        expires_at_utc=min(asked_utc, access_ends_utc(state, caller)),
        agent=new_agent(state, caller, body.gpu_hours, body.secrets or ()),
    )
    await node.cluster.propose(command)
    notes = ["it ends early, together with your own access"] if command.expires_at_utc < asked_utc else []
    if (budget := gpu_budgets.low_budget(state, caller.name, node.cluster.time_utc())) is not None:
        notes.append(gpu_budgets.describe(caller.name, budget))
    return {
        "id": command.token,
        "role": "agent",
        "label": body.label,
        "job": None,
        "user": caller.name,
        "max_gpus": quota_of(state, caller.name),
        "expires_at_utc": command.expires_at_utc,
        "manages": None,
        "opens": None,
        "notes": notes,
        "login_url": node.proxy_url or None,
        "token": secret,
    }


async def _new_token(request: Request, body: TokenRequestBody) -> NewTokenJson:
    """Create an API token or a key."""
    node = node_of(request)
    caller = caller_of_request(request)
    before = node.cluster.state
    is_key = body.role == "invoke"
    _check_may_create(node, caller, body)
    holder = _holder(before, caller, body.user)
    secret = "gpl_" + token_urlsafe(32)
    command = _command_for(before, caller, body, holder, secret)
    await node.cluster.propose(command)

    rules = command.rules
    opens = None
    if is_key:
        gateway_notes = await wait_for_gateways(request)  # so that the key works when its holder gets it
        reach = reach_of(node.cluster.state, command.job, rules or KeyRules())
        opens = list(reach.models)
        notes = [*reach.notes, *gateway_notes]
    else:
        notes = _role_notes(node, body.role)
    notes += await _notes_on_holder(request, before, command)
    notes += _access_notes(node.cluster.state, rules.owner if rules else command.user, command.expires_at_utc)
    return {
        "id": command.token,
        "role": body.role,
        "label": body.label,
        "job": body.job,
        "user": rules.owner if rules else holder,
        "max_gpus": quota_of(node.cluster.state, command.user or token_owner(command.token)),
        "expires_at_utc": command.expires_at_utc,
        "manages": bool(body.manages) if is_key else None,
        "opens": opens,
        "notes": notes,
        "login_url": None if is_key else node.proxy_url or None,
        "token": secret,
    }


def _check_may_create(node: NodeFacade, caller: Caller, body: TokenRequestBody) -> None:
    check_may_hold_keys(node, caller)
    is_for_caller = bool(caller.name) and body.user in (None, caller.name)
    if caller.role != "admin" and not (body.role == "invoke" and is_for_caller):
        raise needs_admin(caller, "create a token for the API, or a key for somebody else")
    if body.job:
        _check_is_no_job_id(node.cluster.state, body.job)
    check_user_name(node.cluster.state, body.role, body.user)


def _check_is_no_job_id(state: ClusterState, text: str) -> None:
    job = state.jobs.get(JobId(text))
    if job is not None and job.name != text:
        raise invalid("job", f"{text} is a job id, but a key is bound to a name", f"use {job.name}")


def check_user_name(state: ClusterState, role: Role, user: str | None) -> None:
    if role in ("user", "consumer") and user in ("root", admin_name(os.geteuid())):
        problem = f"{user} is the name of the unix socket's admin, whose secrets the token could use"
        raise Refused(f"user: {problem}", hint="choose another name", field="user")
    if user and is_derived_name(user) and signed_in_person(state, user) is None:
        problem = f"nobody has signed in as {user}, and only single sign-on gives out such names"
        raise Refused(f"user: {problem}", hint="see gpulayer cluster people, or choose another name", field="user")


def _holder(state: ClusterState, caller: Caller, user: str | None) -> str | None:
    """Return the given user, or else the caller if that is a person who signs in."""
    if user:
        return user
    # Otherwise the token would outlive that person's removal, and nothing would show whose it is.
    if signed_in_person(state, caller.name) is not None:
        return caller.name
    return None


def _command_for(
    state: ClusterState, caller: Caller, body: TokenRequestBody, holder: str | None, secret: str
) -> CreateToken:
    rules = _rules(state, caller, body) if body.role == "invoke" else None
    asked_utc = None if body.lasts_seconds is None else time.time() + body.lasts_seconds
    expires_at_utc = _expiry_utc(state, caller, asked_utc)
    # A token that was cut short gets the rest of its time if its holder's access is extended.
    may_be_extended = expires_at_utc != asked_utc
    return CreateToken(
        token=new_token_id(),
        role=body.role,
        digest=sha256(secret.encode()).hexdigest(),
        label=body.label,
        job=body.job or "",
        user="" if rules else holder or "",  # the rules name the holder of a key
        rules=rules,
        agent=caller.agent,
        expires_at_utc=expires_at_utc,
        asked_until_utc=asked_utc if may_be_extended else None,
        max_gpus_milli=None if body.max_gpus is None else round(body.max_gpus * MILLI),
    )


def new_token_id() -> TokenId:
    return TokenId("t-" + token_hex(4))


def _expiry_utc(state: ClusterState, caller: Caller, asked: float | None) -> float | None:
    """Return when a new token expires. Unless the caller is an admin, it does not outlast the caller's own."""
    if caller.role == "admin" or caller.expires_at_utc is None:
        return asked
    # The key of a person who signs in lapses instead (core/gateway/catalog.py).
    if signed_in_person(state, caller.name) is not None and caller.agent is None:
        return asked
    return min(caller.expires_at_utc, asked or math.inf)


def _rules(state: ClusterState, caller: Caller, body: TokenRequestBody) -> KeyRules:
    owner = body.user or caller.name
    is_admin = caller.role == "admin"
    limits = body.applied_to(Limits())
    if body.scope and body.job:
        raise Refused("scope: a key for one service cannot have a scope", hint="omit job or scope", field="scope")
    job = state.live_job_named(body.job or "")
    if job is not None and job.owner != owner:
        _check_key_for_other_owner(caller, job, manages=bool(body.manages))
    rules = KeyRules(
        owner=owner,
        is_own_only=not is_admin,
        limits=limits,
        manages=bool(body.manages),
        scope=body.scope,
        job_owner=_job_owner(state, body.job, owner),
    )
    return rules if caller.agent is None else key_of_agent(state, caller, rules, body.job)


def _check_key_for_other_owner(caller: Caller, job: Job, *, manages: bool) -> None:
    """Refuse a key for a service that its holder does not own. Anybody may call a shared one, but not manage it."""
    if caller.role != "admin" and (manages or not job.spec.shared):
        what = "a management key" if job.spec.shared else "a key"
        error = needs_admin(caller, f"create {what} for {job.name}, which belongs to {job.owner or 'nobody'}")
        if not manages:
            error.hint = f"ask its owner or an admin to share it: gpulayer job update {job.name} --shared"
        raise error
    if job.spec.private:
        problem = f"{job.name} is private, so only a key of its owner opens it"
        raise Refused(problem, hint=f"add --user {job.owner}", field="job")


def _job_owner(state: ClusterState, name: str | None, key_owner: str) -> str | None:
    """Return whose service a new key names. Several owners may have a job of that name, but only one can expose it."""
    if not name:
        return None
    named = [job for job in state.job_table.active.values() if job.name == name and job.spec.kind == "service"]
    meant = max(named, key=lambda job: (job.spec.is_exposed, job.owner == key_owner), default=None)
    return FIRST_OWNER if meant is None else meant.owner


def _role_notes(node: NodeFacade, role: str) -> list[str]:
    accounts = node.replicas.supervisor.accounts
    if role == "submit" and accounts.runs_jobs_as_root:
        return [f"this token cannot run jobs on {node.node_name}, where they would be root; {ROOT_HINT}"]
    if role != "submit" or accounts.has_run_as:
        return []
    return [
        f"{node.node_name} has no --run-as, so this token's jobs run as the daemon and can do all that an admin can; "
        "give a colleague the role user instead"
    ]


async def _notes_on_holder(request: Request, before: ClusterState, command: CreateToken) -> list[str]:
    """Warn the admin if the holder's name has a past. `before` is the state without the new token."""
    notes = []
    if command.user and standing_of(before, command.user).is_removed:
        notes.append(
            f"{command.user} had been removed, and this token has the jobs, files and secrets of that name; "
            "give a different person another name"
        )
    if command.role in ("user", "consumer"):
        notes += await _notes_on_person(request, before, command)
    return notes


async def _notes_on_person(request: Request, before: ClusterState, command: CreateToken) -> list[str]:
    """List what the holder of a new login inherits, and warn if no node would run their jobs."""
    name = command.user
    # A consumer runs no job, so no Unix account matters.
    found = await survey(request, [name], nodes=None if command.role == "user" else ())
    inherited = inheritance_of(before, name, person_of(before, name), found.of(name))
    notes = [f"the name {name} already has {', '.join(inherited)}"] if inherited else []
    return notes + notes_on_new_user(request, name, found)


def _access_notes(state: ClusterState, holder: str, expires_at_utc: float | None) -> list[str]:
    """Say so if the holder's record gives a new token less than its own expiry promises."""
    standing = standing_of(state, holder)
    if (refusal := standing.refusal(holder, time.time())) is not None:
        return [f"it does not work yet, because {refusal.message}; {refusal.hint}"]
    if standing.end_date_utc is not None and standing.end_date_utc < (expires_at_utc or math.inf):
        return [f"it works until the access of {holder} ends, at {format_time(standing.end_date_utc, seen_from_utc=0)}"]
    return []
