"""Show the caller's identity, and list tokens and keys without their secrets."""

from starlette.requests import Request

from gpulayer.api.access.agent_tokens import agent_json
from gpulayer.api.access.token_rights import may_list
from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.auth import TOKEN_PATH, caller_of
from gpulayer.api.http.operations import operation
from gpulayer.api.http.request_context import PEER_REQUEST, caller_of_request, node_of
from gpulayer.api.scheduling.quotas import quota_of
from gpulayer.core.cluster.gateway.keys import opens_any_owner
from gpulayer.core.cluster.gateway.token_counts import last_use_of_key
from gpulayer.model.access.calendar import day_of, spent_in
from gpulayer.model.access.keys import KeyRules
from gpulayer.model.access.standing import record_of, signed_in_person
from gpulayer.model.access.token_counts import Spent
from gpulayer.model.state.cluster import Token
from gpulayer.wire.api.fields import Json
from gpulayer.wire.api.limits import limits_json
from gpulayer.wire.api.responses.access import CallerJson, ListedToken, TokensJson
from gpulayer.wire.peer.messages import RequestHead


@operation("GET", "/v1/whoami", role="read", users="all", consumers=True, served_by="any_node")
async def whoami(request: Request) -> CallerJson:
    """Show the caller's name and role."""
    caller = caller_of_request(request)
    return {
        "role": "agent" if caller.agent else caller.role,
        "name": caller.name,
        "expires_at_utc": caller.expires_at_utc,
        "access_ends_at_utc": caller.access_ends_at_utc,
        "end_date_utc": caller.end_date_utc,
        "token": caller.token,
        "node": node_of(request).node_name,
    }


def token_json(node: NodeFacade, token: Token) -> ListedToken:
    """Describe a token or a key, without its secret."""
    state = node.cluster.state
    is_key = token.role == "invoke"
    rules = token.rules or KeyRules()
    spent = state.token_ledger.spent.get(token.id, Spent())
    day = day_of(node.cluster.time_utc())
    person = signed_in_person(state, rules.owner)
    return {
        "id": token.id,
        "role": token.role,
        "label": token.label,
        "job": token.job or None,
        "user": token.user or rules.owner or None,
        "max_gpus": quota_of(state, token.owner),
        "created_at_utc": token.created_at_utc,
        "uses_left": None,
        "expires_at_utc": token.expires_at_utc,
        "lapses_at_utc": None if person is None else person.keys_lapse_at_utc,
        "suspended_by": token.suspended_by,
        "is_owner_barred": record_of(state, token.holder).is_barred,
        "last_used_at_utc": last_use_of_key(state, token.id),
        "agent": agent_json(node, token.id),
        "made_by_agent": token.agent,
        "node": None,
        "limits": limits_json(rules.limits) if is_key else None,
        "own_services_only": rules.is_own_only if is_key else None,
        "manages": rules.manages if is_key else None,
        "scope": rules.scope,
        "job_owner": rules.bound_owner,
        "opens_any_owner": opens_any_owner(token),
        "tokens_today": spent_in(spent, "day", day) if is_key else None,
        "tokens_this_month": spent_in(spent, "month", day) if is_key else None,
    }


@operation("GET", "/v1/tokens", role="read", users="all", consumers=True)
async def tokens(request: Request) -> TokensJson:
    """List the API tokens, gateway keys and join tokens, without their secrets. Users get only their own keys."""
    node = node_of(request)
    caller = caller_of_request(request)
    state = node.cluster.state
    found = [token_json(node, token) for token in state.tokens.values() if may_list(caller, token)]
    found += [
        {
            "id": token.id,
            "role": "join",
            "label": "",
            "job": None,
            "user": None,
            "max_gpus": None,
            "created_at_utc": token.created_at_utc,
            "uses_left": token.uses_left,
            "expires_at_utc": token.expires_at_utc,
            "lapses_at_utc": None,
            "suspended_by": None,
            "is_owner_barred": False,
            "last_used_at_utc": None,
            "agent": None,
            "made_by_agent": None,
            "node": state.nodes[token.node].name if token.node is not None else None,
            "limits": None,
            "own_services_only": None,
            "manages": None,
            "scope": None,
            "job_owner": None,
            "opens_any_owner": False,
            "tokens_today": None,
            "tokens_this_month": None,
        }
        for token in state.join_tokens.values()
        if not caller.is_limited_to_own
    ]
    return {"tokens": sorted(found, key=lambda token: (token["created_at_utc"], token["id"]))}


@operation("GET", TOKEN_PATH, role="peer")
async def peer_token(request: Request) -> Json:
    """Describe the token whose digest came with the request."""
    head: RequestHead = request.scope[PEER_REQUEST]
    caller = caller_of(head.token_digest, node_of(request))
    return {
        "id": caller.token,
        "role": caller.role,
        "name": caller.name,
        "expires_at_utc": caller.expires_at_utc,
        "access_ends_at_utc": caller.access_ends_at_utc,
        "agent": caller.agent,
        "avoids_root": caller.avoids_root,
    }
