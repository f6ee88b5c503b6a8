"""Extend, suspend, restore, remove and link a person, and set their end date.

Access can end in two ways. Each *login* (an API token) has its own expiry. A person's *end date* covers all their
credentials, and acts as a suspension from then on. An extension postpones both, whereas setting an end date changes no
token. A suspension deletes nothing, but a removal permanently ends the tokens, keys and schedules. A *link* renames a
person from single sign-on, such as alice-2, to an existing owner, such as alice.

Each operation needs the role admin, and checks its request before it proposes a command. The rules are in
core/cluster/access/person_access.py, and the states in model/access/standing.py.
"""

import math
import os
import time
from typing import Annotated

from msgspec import Meta, Struct
from starlette.requests import Request
from starlette.responses import Response

from gpulayer.api.access.local_accounts import accounts_by_node
from gpulayer.api.access.people import NAMES_MAX, name_in, no_such_person, sign_in_json, status_json
from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.gateway.gateway_sync import wait_for_gateways
from gpulayer.api.http.local_callers import is_local_admin
from gpulayer.api.http.operations import Content, operation
from gpulayer.api.http.request_context import caller_of_request, node_of
from gpulayer.api.jobs.owner_jobs import JOBS_PER_ENTRY
from gpulayer.api.scheduling.usage import Time
from gpulayer.core.cluster import commands as cmd
from gpulayer.core.cluster.access.person_access import serves_others
from gpulayer.core.views.departures import departure_of
from gpulayer.core.views.notebook_ends import notes_on_new_end_date
from gpulayer.core.views.people import people_of
from gpulayer.model.access.logins import expiry_of, logins_by_name, usual_login
from gpulayer.model.access.people import is_derived_name
from gpulayer.model.access.standing import record_of, signed_in_person, standing_of
from gpulayer.model.errors import Refused
from gpulayer.model.ids import NAME_PATTERN, TokenId
from gpulayer.model.reasons.commands import CANCELLED
from gpulayer.model.scheduling.guests import hosts_of, teams_of
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.units import counted, format_time
from gpulayer.runtime.host.logind import LINGER_DIRECTORY
from gpulayer.wire.api.responses.people import ExtendedPersonJson, PersonJson, PersonStatusJson, RemovedPersonJson
from gpulayer.wire.api.schema import doc
from gpulayer.wire.api.sign_in import LinkPersonBody

_ERRORS = (404, 409, 507)
_LoginId = Annotated[str, Meta(pattern=f"^{NAME_PATTERN.pattern}$")]


class ExtendPersonBody(Struct, frozen=True):
    until_utc: Time
    logins: Annotated[
        Annotated[tuple[_LoginId, ...], Meta(min_length=0, max_length=NAMES_MAX)] | None,
        doc("The ids of the tokens to extend. Default: their last one with the role user or consumer."),
    ] = None


class EndDateBody(Struct, frozen=True):
    end_date_utc: Annotated[Time | None, doc("Null removes the end date.")] = None


class _RemovalQuery(Struct, frozen=True):
    cancel_jobs: Annotated[bool, doc("Also cancel their jobs, except shared and public services.")] = False


@operation("POST", "/v1/people/{person}/extend", role="admin", errors=_ERRORS)
async def extend_person(request: Request, body: ExtendPersonBody) -> ExtendedPersonJson:
    """Extend a person's login, the keys that expire with it, and their end date. Nothing gets an earlier end."""
    node = node_of(request)
    name = name_in(request)
    await _require_person(node, name)
    _require_future(body.until_utc, "choose a later one")
    before = node.cluster.state
    moves_end_date = (record_of(before, name).end_date_utc or math.inf) < body.until_utc
    logins = _logins_to_extend(before, name, body, moves_end_date=moves_end_date)
    await node.cluster.propose(cmd.ExtendPerson(name=name, until_utc=body.until_utc, logins=logins))

    after = node.cluster.state
    own = [each for each in after.tokens.values() if each.holder == name]
    extended = [each for each in own if expiry_of(each) > expiry_of(before.tokens.get(each.id, each))]
    status = await _status_after_change(request, name)
    status["notes"] += _not_extended(after, name, body.until_utc)
    return {
        **status,
        "extended_logins": [each.id for each in extended if each.role != "invoke"],
        "extended_keys": [each.id for each in extended if each.role == "invoke"],
        "is_end_date_moved": moves_end_date,
    }


def _logins_to_extend(
    state: ClusterState, name: str, body: ExtendPersonBody, *, moves_end_date: bool
) -> tuple[TokenId, ...]:
    if body.logins is not None:
        return tuple(map(TokenId, body.logins))
    logins = logins_by_name(state).get(name, [])
    if (usual := usual_login(record_of(state, name), logins)) is not None:
        return (usual.id,)
    if moves_end_date or standing_of(state, name).is_removed:  # the command's own refusal explains the second
        return ()
    if logins:
        last = logins[-1]
        problem = f"the login of {name} with the role {last.role} is extended only if you name it"
        raise Refused(problem, hint=f"add --login {last.id}")
    hint = f"to give them a login, run gpulayer token create --role user --user {name}"
    raise Refused(f"{name} has no login, and no end date before that time", hint=hint)


def _not_extended(state: ClusterState, name: str, until_utc: float) -> list[str]:
    """Name what works now, and still stops before the new end."""
    now_utc = time.time()
    own = [each for each in state.tokens.values() if each.holder == name and not each.is_from_sign_in]
    earlier = [each for each in own if now_utc < expiry_of(each) < until_utc]
    notes = [
        f"their login with the role {each.role} still expires at {format_time(expiry_of(each), seen_from_utc=0)}; "
        f"--login {each.id} extends it"
        for each in earlier[:NAMES_MAX]
        if each.role != "invoke"
    ]
    if keys := sum(each.role == "invoke" for each in earlier):
        notes.append(f"{name} also has {counted(keys, 'key')} with an earlier expiry; see gpulayer token list")
    if record_of(state, name).is_suspended:
        notes.append(f"{name} is still suspended; undo that with gpulayer cluster restore-person {name}")
    return notes


@operation("POST", "/v1/people/{person}/end-date", role="admin", errors=_ERRORS)
async def set_end_date(request: Request, body: EndDateBody) -> PersonStatusJson:
    """Set or remove the time from which a person is treated as suspended, and their notebook is parked."""
    node = node_of(request)
    name = name_in(request)
    await _require_person(node, name)
    if body.end_date_utc is not None:
        _refuse_local_admin(name, "who is never locked out", "revoke single tokens instead")
        _require_first_sign_in(node.cluster.state, name)
        _require_future(body.end_date_utc, f"to lock them out now, run gpulayer cluster suspend-person {name}")
    await node.cluster.propose(cmd.SetEndDate(name=name, end_date_utc=body.end_date_utc))
    status = await _status_after_change(request, name)
    status["notes"] += notes_on_new_end_date(node.cluster.state, name, time.time())
    ends_at_utc = status["ends_at_utc"] or math.inf
    if time.time() < ends_at_utc < (body.end_date_utc or math.inf):
        when = format_time(ends_at_utc, seen_from_utc=0)
        status["notes"].append(f"their login still expires at {when}; gpulayer cluster extend-person extends it")
    return status


@operation("POST", "/v1/people/{person}/suspend", role="admin", errors=_ERRORS)
async def suspend_person(request: Request) -> PersonStatusJson:
    """Refuse all of a person's credentials, and hold their queued jobs and schedules. Running jobs go on."""
    node = node_of(request)
    name = name_in(request)
    _refuse_local_admin(name, "who is never locked out", "revoke single tokens instead")
    if name == caller_of_request(request).name:
        raise Refused("you cannot suspend yourself", hint="ask another admin")
    await _require_person(node, name)
    _require_first_sign_in(node.cluster.state, name)
    await node.cluster.propose(cmd.SuspendPerson(name=name))
    return await _status_after_change(request, name)


@operation("DELETE", "/v1/people/{person}", role="admin", errors=_ERRORS)
async def remove_person(request: Request, query: _RemovalQuery) -> RemovedPersonJson:
    """End a person's tokens, keys and schedules, refuse their sign-ins and account, and park their notebook."""
    node = node_of(request)
    cluster = node.cluster
    name = name_in(request)
    _refuse_local_admin(name, "whose keys and schedules are the cluster's own", "revoke single tokens instead")
    teams = teams_of(cluster.state, name)
    if not teams:  # a member need not have signed in
        await _require_person(node, name)
    left_by_admin = _tokens_since_admin(cluster.state, name)
    departure = departure_of(cluster.state, name)
    is_only_for_jobs = query.cancel_jobs and standing_of(cluster.state, name).is_removed and not teams
    if not is_only_for_jobs:
        await cluster.propose(cmd.RemovePerson(name=name, is_complete=True))
    cancelled = await _cancel_own_jobs(node, name, caller_of_request(request).name) if query.cancel_jobs else 0
    status = await _status_after_change(request, name)
    if teams:
        status["notes"].append(f"{name} has left {counted(len(teams), 'team')}: {', '.join(teams)}")
    for team in teams:
        if hosts_of(cluster.state, team) and not cluster.state.teams[team].members:
            status["notes"].append(f"{team} has no members left; to make its hosts common: gpulayer team remove {team}")
    if some := ", ".join(left_by_admin[:5]):
        status["notes"].append(
            f"{name} was an admin, and may have created tokens that stay valid, such as {some}; "
            "gpulayer token list shows all tokens, and gpulayer events who created them"
        )
    if _may_linger(cluster.state, name):
        status["notes"].append(
            f"`gpulayer run` may have enabled lingering for {name}, which keeps their own systemd units running; "
            f"on each node, run: sudo loginctl disable-linger {name}"
        )
    removed: RemovedPersonJson = {
        "name": name,
        "live_jobs": status["live_jobs"],
        "secrets": len(cluster.state.secrets.get(name, {})),
        "cancelled_jobs": cancelled,
        "belongings": status["belongings"],
        "departure": departure,
        "notes": status["notes"],
    }
    if "notebook" in status:
        removed["notebook"] = status["notebook"]
    return removed


def _may_linger(state: ClusterState, name: str) -> bool:
    """The leader sees only its own host's setting. For the other nodes, a listed job from `run` is the evidence."""
    has_used_run = any(job.owner == name and job.spec.origin is not None for job in state.jobs.values())
    return has_used_run or os.path.exists(f"{LINGER_DIRECTORY}/{name}")


async def _cancel_own_jobs(node: NodeFacade, name: str, admin: str) -> int:
    live = (job for job in node.cluster.state.live_jobs() if job.owner == name and job.stopping is None)
    # Newest first, so that no job fails because one that it waits for was cancelled.
    jobs = sorted((job for job in live if not serves_others(job)), key=lambda job: -job.submitted_at_index)
    reason = CANCELLED.reason(f"cancelled by {admin or 'an admin'}")
    for start in range(0, len(jobs), JOBS_PER_ENTRY):
        ids = tuple(job.id for job in jobs[start : start + JOBS_PER_ENTRY])
        await node.cluster.propose(cmd.StopJobs(jobs=ids, reason=reason))
    return len(jobs)


@operation("POST", "/v1/people/{person}/restore", role="admin", responses={204: Content()}, errors=_ERRORS)
async def restore_person(request: Request) -> Response:
    """Let a suspended or removed person in again, under the same name."""
    node = node_of(request)
    await node.cluster.propose(cmd.RestorePerson(name=name_in(request)))
    await wait_for_gateways(request)
    return Response(status_code=204)


@operation("POST", "/v1/people/{person}/link", role="admin", errors=_ERRORS)
async def link_person(request: Request, body: LinkPersonBody) -> PersonJson:
    """Give a person the name of an existing owner or Unix account. They keep their keys, and must sign in again."""
    cluster = node_of(request).cluster
    owner = body.owner
    _refuse_local_admin(owner, "whose secrets the person could use", "choose another name")
    await cluster.propose(cmd.LinkPerson(name=name_in(request), owner=owner))
    if signed_in_person(cluster.state, owner) is None:
        raise Refused(f"another request has changed {owner} meanwhile", hint="see gpulayer cluster people")
    return sign_in_json(owner, people_of(cluster.state, {})[owner])


async def _require_person(node: NodeFacade, name: str) -> None:
    """Raise NotFound for a mistyped name, which would leave the real person's access as it was."""
    if is_local_admin(name) or name in people_of(node.cluster.state, {}):
        return
    accounts = await accounts_by_node(node, name)
    if name not in people_of(node.cluster.state, accounts):
        raise no_such_person(name)


def _require_first_sign_in(state: ClusterState, name: str) -> None:
    """A record would take the name, so that alice would sign in as alice-2@sso, without any restriction."""
    has_record = name in state.people or name in state.removed_people
    if is_derived_name(name) and not has_record and name not in logins_by_name(state):
        raise Refused(f"{name} has not signed in yet", hint="repeat this after their first sign-in")


async def _status_after_change(request: Request, name: str) -> PersonStatusJson:
    """Wait until the gateways have the change, and name the nodes that may still go by the earlier state."""
    node = node_of(request)
    notes = await wait_for_gateways(request)
    members = (each for each in node.peers.table().nodes.values() if each.is_member)
    if away := sorted(each.name for each in members if each.state not in ("alive", "suspect")):
        notes.append(f"{counted(len(away), 'node')} out of reach, such as {away[0]}, will learn of this only later")
    status = await status_json(node, name, await accounts_by_node(node, name))
    status["notes"] += notes
    return status


def _require_future(at_utc: float, hint: str) -> None:
    # A time such as +1s may have passed on its way here.
    if at_utc < time.time() - 60:
        raise Refused(f"the time {format_time(at_utc, seen_from_utc=time.time())} has passed", hint=hint)


def _refuse_local_admin(name: str, why: str, hint: str) -> None:
    if is_local_admin(name):
        raise Refused(f"{name} is the name of the unix socket's admin, {why}", hint=hint)


def _tokens_since_admin(state: ClusterState, name: str) -> list[str]:
    """Return the other tokens that are newer than this person's first admin token. Unnamed ones come first."""
    tokens = state.tokens.values()
    as_admin = (token.created_at_utc for token in tokens if (token.user, token.role) == (name, "admin"))
    since_utc = min(as_admin, default=math.inf)
    newer = [token for token in tokens if token.created_at_utc >= since_utc and token.holder != name]
    return [token.id for token in sorted(newer, key=lambda token: (bool(token.holder), token.role != "admin"))]
