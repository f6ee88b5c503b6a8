"""Configure single sign-on, and sign in. api/sign_in has the flow."""

from msgspec.structs import replace
from starlette.requests import Request
from starlette.responses import Response

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.operations import Content, operation
from gpulayer.api.http.request_context import json_response, node_of
from gpulayer.api.sign_in import flow
from gpulayer.api.sign_in.desk import desk_of
from gpulayer.api.sign_in.provider import ProviderFailed, connect, is_loopback, is_protected
from gpulayer.core.cluster.commands import SetSignIn
from gpulayer.model.access.people import CLIENT_SECRET_OWNER, Provider, SignInSettings
from gpulayer.model.errors import Refused
from gpulayer.model.jobs.secret import checked_value
from gpulayer.model.nodes.address import Address
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.units import format_duration
from gpulayer.wire.api.fields import invalid
from gpulayer.wire.api.responses.people import (
    SignedInJson,
    SignInOfferJson,
    SignInSettingsJson,
    SignInStartJson,
    SignInStatusJson,
)
from gpulayer.wire.api.sign_in import (
    URLS_MAX,
    FinishSignInBody,
    SignInChangesBody,
    StartSignInBody,
    normal_origin,
    parse_rule,
)

_NO_STORE = {"Cache-Control": "no-store"}
# Enough for any IP address.
_CLIENT_LENGTH_MAX = 64


@operation("GET", "/v1/sign-in", role="public", served_by="any_node")
async def sign_in_offer(request: Request) -> SignInOfferJson:
    """Show whether this cluster has single sign-on."""
    node = node_of(request)
    offer = await desk_of(node).offer(node)
    return {"issuer": offer.issuer or None, "cluster_id": offer.cluster_id or None}


@operation(
    "POST",
    "/v1/sign-in/start",
    role="public",
    served_by="any_node",
    responses={200: Content(json=SignInStartJson)},
    errors=(404,),
)
async def start_sign_in(request: Request, body: StartSignInBody) -> Response:
    """Get the provider's URL for a new sign-in. The cluster stores nothing, so any node can finish it."""
    node = node_of(request)
    return json_response(flow.start(await desk_of(node).offer(node), body), 200, _NO_STORE)


@operation(
    "POST",
    "/v1/sign-in/finish",
    role="public",
    served_by="any_node",
    responses={201: Content(json=SignedInJson)},
    errors=(404, 409, 507),
)
async def finish_sign_in(request: Request, body: FinishSignInBody) -> Response:
    """Exchange the provider's code for an API token."""
    node = node_of(request)
    address = request.scope.get("state", {}).get("source", "")
    # A proxy appends its client's address. Forging it gains only the other slots of the forger's own address.
    client = ",".join(request.headers.getlist("x-forwarded-for")).rpartition(",")[2].strip()[:_CLIENT_LENGTH_MAX]
    return json_response(await desk_of(node).finish(node, body, address, client), 201, _NO_STORE)


# --- the settings ---------------------------------------------------------------------------------------------------


@operation("GET", "/v1/cluster/sign-in", role="admin")
async def sign_in_settings(request: Request) -> SignInStatusJson:
    """Show the settings of single sign-on, without the client secret."""
    node = node_of(request)
    settings = node.cluster.state.sign_in
    return {"settings": None if settings is None else _described(node, settings)}


@operation("POST", "/v1/cluster/sign-in", role="admin", errors=(409, 507))
async def set_sign_in(request: Request, body: SignInChangesBody) -> SignInSettingsJson:
    """Turn single sign-on on, or change its settings.

    The provider's discovery document is read again if the request has `issuer` or `ca_pem`.
    """
    node = node_of(request)
    old = node.cluster.state.sign_in
    if old is None and None in (body.issuer, body.client_id):
        key = "issuer" if body.issuer is None else "client_id"
        raise invalid(key, "is required to turn single sign-on on", "give both --issuer and --client-id")
    provider = await _provider(node, old, body)
    if node.cluster.state.sign_in != old:
        raise Refused("another request has changed the settings meanwhile", hint="check them, and try again")
    settings = _changed(old or SignInSettings(provider=provider, client_id=""), provider, body)
    _check_secret_stays_with_its_client(node.cluster.state, settings, body)
    secret = node.cluster.seal(checked_value(body.client_secret)) if body.client_secret else None
    keeps_secret = body.client_secret is None
    await node.cluster.propose(SetSignIn(settings=settings, client_secret=secret, keeps_secret=keeps_secret))
    return _described(node, settings)


@operation("DELETE", "/v1/cluster/sign-in", role="admin", responses={204: Content()}, errors=(409, 507))
async def remove_sign_in(request: Request) -> Response:
    """Turn single sign-on off, and delete the client secret. People's tokens and keys last until their usual end."""
    await node_of(request).cluster.propose(SetSignIn())
    return Response(status_code=204)


async def _provider(node: NodeFacade, old: SignInSettings | None, body: SignInChangesBody) -> Provider:
    """Other changes leave the provider alone, so that an admin can tighten the rules while it is down."""
    if old is not None and body.issuer is None and body.ca_pem is None:
        return old.provider
    issuer = body.issuer
    if issuer is None:
        issuer = old.provider.issuer if old else ""
    issuer = issuer.removesuffix("/.well-known/openid-configuration")
    if not is_protected(issuer) or "?" in issuer:
        hint = "use the provider's issuer, such as https://accounts.google.com; http works only on loopback"
        raise invalid("issuer", "is not an https URL without a query and a password", hint)
    ca_pem = body.ca_pem
    if ca_pem is None:
        ca_pem = old.ca_pem if old else ""
    if "PRIVATE KEY" in ca_pem:
        raise invalid("ca_pem", "contains a private key", "give only the CA's certificate")
    try:
        async with connect(issuer, ca_pem, node.env) as client:
            return await client.discover(issuer)
    except ProviderFailed as error:
        hint = "check the issuer and that the leader can reach it; a private CA needs --ca-file"
        raise invalid("issuer", error.message, hint) from None


def _changed(old: SignInSettings, provider: Provider, body: SignInChangesBody) -> SignInSettings:
    given = {
        "client_id": body.client_id,
        "rules": None if body.allow is None else tuple(map(parse_rule, dict.fromkeys(body.allow))),
        "urls": None if body.page_urls is None else tuple(dict.fromkeys(map(normal_origin, body.page_urls))),
        "groups_claim": body.groups_claim,
        "scopes": body.scopes,
        "ca_pem": body.ca_pem,
        "token_seconds": body.token_seconds,
        "key_seconds": body.key_seconds,
    }
    new = replace(old, provider=provider, **{key: value for key, value in given.items() if value is not None})
    if not all(map(is_protected, new.urls)):
        raise invalid("page_urls", "tokens would cross the network in clear text", "use https, or http on loopback")
    if new.key_seconds < new.token_seconds:
        problem = f"keys would lapse while their owner is still signed in, for {format_duration(new.token_seconds)}"
        raise invalid("key_seconds", problem, "make --keys-for at least as long as --tokens-for")
    return new


def _check_secret_stays_with_its_client(state: ClusterState, new: SignInSettings, body: SignInChangesBody) -> None:
    old = state.sign_in
    if old is None or body.client_secret is not None or CLIENT_SECRET_OWNER not in state.secrets:
        return
    if (old.provider.issuer, old.client_id) != (new.provider.issuer, new.client_id):
        hint = "give the new one with --client-secret-file, or use --public-client"
        raise invalid("client_secret", "the stored secret belongs to the previous issuer and client id", hint)


def _described(node: NodeFacade, settings: SignInSettings) -> SignInSettingsJson:
    return {
        "issuer": settings.provider.issuer,
        "client_id": settings.client_id,
        "has_client_secret": CLIENT_SECRET_OWNER in node.cluster.state.secrets,
        "allow": [str(rule) for rule in settings.rules],
        "page_urls": list(settings.urls),
        "redirect_uris": [origin + flow.RETURN_PATH for origin in settings.urls or _origins_of_nodes(node)],
        "groups_claim": settings.groups_claim,
        "scopes": list(settings.requested_scopes),
        "has_ca": bool(settings.ca_pem),
        "token_seconds": settings.token_seconds,
        "key_seconds": settings.key_seconds,
    }


def origin_of_api(address: Address) -> str:
    """Return the origin at which a browser reaches a node's page."""
    return normal_origin(f"http://{address}" if is_loopback(f"http://{address}") else f"https://{address}")


def _origins_of_nodes(node: NodeFacade) -> list[str]:
    addresses = [each.facts.api for each in node.peers.table().nodes.values() if each.facts and each.facts.api]
    return sorted(map(origin_of_api, addresses))[:URLS_MAX]
