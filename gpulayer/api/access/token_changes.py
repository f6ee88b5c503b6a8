"""Change, extend, suspend, restore and revoke tokens and keys.

The caller's right is checked before the token's existence, so that a refusal does not reveal which ids exist.
"""

from starlette.requests import Request
from starlette.responses import Response

from gpulayer.api.access.agent_tokens import extend
from gpulayer.api.access.token_requests import ExtensionBody, LimitsRequestBody
from gpulayer.api.access.token_rights import check_may_hold_keys, needs_admin, owns
from gpulayer.api.access.tokens import token_json
from gpulayer.api.gateway.gateway_sync import wait_for_gateways
from gpulayer.api.http.operations import Content, operation
from gpulayer.api.http.request_context import caller_of_request, node_of
from gpulayer.core.cluster.commands import RevokeToken, SetLimits, SuspendKey
from gpulayer.core.gateway.key_reach import reach_of
from gpulayer.model.access.keys import KeyRules
from gpulayer.model.errors import NotFound
from gpulayer.model.ids import TokenId
from gpulayer.model.serving.notebooks import KEY_LABEL
from gpulayer.wire.api.fields import shown
from gpulayer.wire.api.responses.access import ListedToken


@operation("POST", "/v1/tokens/{token_id}", role="submit", users="all", consumers=True, errors=(404, 409, 507))
async def update_token(request: Request, body: LimitsRequestBody) -> ListedToken:
    """Change the label or the limits of a gateway key. Only an admin can change a key that an admin has created."""
    node = node_of(request)
    caller = caller_of_request(request)
    check_may_hold_keys(node, caller)
    key = node.cluster.state.tokens.get(TokenId(request.path_params["token_id"]))
    if caller.role != "admin" and not (key and key.rules and key.rules.is_own_only and owns(caller, key)):
        raise needs_admin(caller, "change a key that the caller has not created")
    if key is None or key.role != "invoke":
        problem = f"there is no gateway key {shown(request.path_params['token_id'])}"
        raise NotFound(problem, hint="gpulayer token list shows the ids; keys have the role invoke")
    limits = body.applied_to((key.rules or KeyRules()).limits)
    await node.cluster.propose(
        SetLimits(token=key.id, limits=limits, label=None if body.label == key.label else body.label)
    )
    key = node.cluster.state.tokens.get(key.id, key)
    return {
        **token_json(node, key),
        "notes": list(reach_of(node.cluster.state, key.job, key.rules or KeyRules()).notes),
    }


@operation("POST", "/v1/tokens/{token_id}/extend", role="submit", users="all", errors=(404, 409, 507))
async def extend_token(request: Request, body: ExtensionBody) -> ListedToken:
    """Give the token of one of the caller's agents more GPU-hours or more time. It keeps its jobs and their results."""
    node = node_of(request)
    id = TokenId(request.path_params["token_id"])
    before = node.cluster.state.tokens.get(id)
    notes = await extend(node, caller_of_request(request), id, body.gpu_hours, body.lasts_seconds)
    assert before is not None
    return {**token_json(node, node.cluster.state.tokens.get(id, before)), "notes": notes}


@operation("POST", "/v1/tokens/{token_id}/suspend", role="submit", users="all", consumers=True, errors=(404, 409, 507))
async def suspend_key(request: Request) -> ListedToken:
    """Refuse a gateway key until it is restored. Only an admin can suspend more than their own keys."""
    return await _set_suspension(request, is_suspended=True)


@operation("POST", "/v1/tokens/{token_id}/restore", role="submit", users="all", consumers=True, errors=(404, 409, 507))
async def restore_key(request: Request) -> ListedToken:
    """Accept a suspended gateway key again. Only an admin can undo an admin's suspension."""
    return await _set_suspension(request, is_suspended=False)


async def _set_suspension(request: Request, *, is_suspended: bool) -> ListedToken:
    node = node_of(request)
    caller = caller_of_request(request)
    is_admin = caller.role == "admin"
    check_may_hold_keys(node, caller)
    key = node.cluster.state.tokens.get(TokenId(request.path_params["token_id"]))
    if not is_admin and not (key and owns(caller, key)):
        raise needs_admin(caller, "suspend or restore anything but the caller's own keys")
    if key is None or key.role != "invoke":
        problem = f"there is no gateway key {shown(request.path_params['token_id'])}"
        raise NotFound(problem, hint="keys have the role invoke; for a login, use gpulayer cluster suspend-person")
    await node.cluster.propose(SuspendKey(token=key.id, is_suspended=is_suspended, by="admin" if is_admin else "owner"))
    notes = await wait_for_gateways(request)
    return {**token_json(node, node.cluster.state.tokens.get(key.id, key)), "notes": notes}


@operation(
    "DELETE",
    "/v1/tokens/{token_id}",
    role="submit",
    users="all",
    agents=True,
    consumers=True,
    responses={204: Content()},
    errors=(404, 507),
)
async def revoke_token(request: Request) -> Response:
    """Revoke a token. Only an admin can revoke more than their own gateway keys and agents' tokens."""
    node = node_of(request)
    caller = caller_of_request(request)
    token_id = TokenId(request.path_params["token_id"])
    # The web UI ends the links that the last person has left in a browser, by their digests (ui/sign_out.js).
    links = {key.digest: key.id for key in node.cluster.state.tokens.values() if key.label in (KEY_LABEL, "web page")}
    if token_id not in links:
        check_may_hold_keys(node, caller)
        if caller.role != "admin" and not ((key := node.cluster.state.tokens.get(token_id)) and owns(caller, key)):
            raise needs_admin(caller, "revoke anything but the caller's own keys")
    token_id = links.get(token_id, token_id)
    if token_id not in node.cluster.state.tokens and token_id not in node.cluster.state.join_tokens:
        raise NotFound(f"there is no token {shown(token_id)}", hint="gpulayer token list shows the ids")
    await node.cluster.propose(RevokeToken(token=token_id))
    await wait_for_gateways(request)
    return Response(status_code=204)
