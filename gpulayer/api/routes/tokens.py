"""Create, list and revoke API tokens and join tokens. A secret is returned once; the log stores only its digest."""

import os
import re
import time
from hashlib import sha256
from ipaddress import ip_address
from secrets import token_bytes, token_hex, token_urlsafe
from typing import Annotated, ClassVar

from msgspec import Meta, Struct, field
from starlette.requests import Request
from starlette.responses import Response

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.local_callers import admin_name
from gpulayer.api.http.operations import Content, operation
from gpulayer.api.http.request_context import caller_of_request, json_response, node_of
from gpulayer.api.routes.quotas import Gpus, quota_of
from gpulayer.core.cluster.commands import CreateJoinToken, CreateToken, RevokeToken
from gpulayer.core.views.resolve import resolve_node
from gpulayer.model.cluster import ROLES, Role
from gpulayer.model.errors import NotFound, Refused
from gpulayer.model.ids import NAME_PATTERN, JobId, TokenId
from gpulayer.model.node import Node
from gpulayer.model.owners import USER_PATTERN, token_owner
from gpulayer.model.trust import JOIN_SECONDS, JOIN_SECONDS_MAX, JOIN_USES_MAX
from gpulayer.model.units import DURATION_MAX, MILLI
from gpulayer.runtime.pki import x509
from gpulayer.wire.api.fields import Json, invalid, shown
from gpulayer.wire.api.request_structs import hint
from gpulayer.wire.api.responses.access import CallerJson, ListedToken, NewJoinTokenJson, NewTokenJson, TokensJson
from gpulayer.wire.api.schema import doc
from gpulayer.wire.peer.join_token import JoinTokenText

# One line, without control characters or characters that change the text direction.
_LABEL = r"^[^\u0000-\u001f\u007f-\u009f\u200e\u200f\u2028-\u202e\u2066-\u2069]{0,200}$"
# A name, an IPv4 address, or the shape of an IPv6 address. A single colon would introduce a port.
_HOST = r"(?:[A-Za-z0-9._-]{1,253}|[0-9A-Fa-f]{0,4}(?::[0-9A-Fa-f]{0,4}){2,7})"
_NULL = {"type": "null"}
_NOT_FOR_KEYS = ("user", "lasts_seconds", "max_gpus")


class TokenRequestBody(Struct, frozen=True):
    SCHEMA: ClassVar[Json] = {
        "anyOf": [
            {"properties": {"role": {"const": "invoke"}} | dict.fromkeys(_NOT_FOR_KEYS, _NULL)},
            {"properties": {"role": {"const": "user"}, "job": _NULL, "user": {"type": "string"}}, "required": ["user"]},
            {"properties": {"role": {"enum": ["admin", "submit", "read"]}, "job": _NULL}},
        ]
    }

    role: Annotated[Role, hint("use one of " + ", ".join(ROLES))]
    label: Annotated[str, Meta(pattern=_LABEL), hint("use at most 200 characters and no control characters")] = ""
    job: Annotated[
        Annotated[str, Meta(pattern=f"^{NAME_PATTERN.pattern}$")] | None,
        doc("With the role invoke: the name of the only service that it may call. The service need not exist yet."),
        hint("use the name of a service, such as llm"),
    ] = None
    user: Annotated[
        Annotated[str, Meta(pattern=f"^{USER_PATTERN.pattern}$")] | None,
        doc("The person who holds it, and owns its jobs and secrets. Required for the role user."),
        hint("use the name of a Unix account, such as alice"),
    ] = None
    lasts_seconds: Annotated[Annotated[float, Meta(ge=1, le=DURATION_MAX)] | None, doc("Default: for ever.")] = None
    max_gpus: Annotated[Gpus | None, doc("Set the quota of its owner. Default: leave it as it is.")] = None

    def __post_init__(self) -> None:
        if self.job is not None and self.role != "invoke":
            problem = f"a token with the role {self.role} cannot be limited to one service"
            raise invalid("job", problem, "use the role invoke, or omit job")
        if self.role == "user" and self.user is None:
            raise invalid("user", "a token with the role user needs a name", "add one, as in --user alice")
        for key in _NOT_FOR_KEYS if self.role == "invoke" else ():
            if getattr(self, key) is not None:
                raise invalid(key, "a token with the role invoke cannot have this", "use another role, or omit it")


class JoinTokenRequestBody(Struct, frozen=True):
    SCHEMA: ClassVar[Json] = {
        "anyOf": [{"properties": {"node": {"type": "null"}}}, {"properties": {"uses": {"const": 1}}}]
    }

    uses: Annotated[int, Meta(ge=1, le=JOIN_USES_MAX), doc("How many hosts it admits.")] = 1
    lasts_seconds: Annotated[float, Meta(ge=1, le=JOIN_SECONDS_MAX)] = JOIN_SECONDS
    advertise: Annotated[
        str,
        Meta(extra_json_schema={"pattern": f"^\\[?{_HOST}\\]?$"}),
        doc("The address through which hosts join. Default: that of the responding node."),
    ] = field(default_factory=str)
    node: Annotated[
        Annotated[str, Meta(pattern=f"^{NAME_PATTERN.pattern}$")] | None,
        doc("Readmit only this member, by name or id. The token then has one use."),
        hint("use a name or id from gpulayer node list"),
    ] = None

    def __post_init__(self) -> None:
        if (host := self.advertise.strip("[]")) and not re.fullmatch(_HOST, host):
            raise invalid(
                "advertise", f"{shown(host)} is not an address or a host name", "give it without a port, as in 10.0.0.5"
            )
        if self.node is not None and self.uses != 1:
            raise invalid(
                "uses",
                f"a join token for one node has one use, not {self.uses}",
                "omit uses, or omit node to admit new hosts",
            )


@operation("GET", "/v1/whoami", role="read", users="all", served_by="any_node")
async def whoami(request: Request) -> CallerJson:
    """Show the caller's name and role."""
    caller = caller_of_request(request)
    return {
        "role": caller.role,
        "name": caller.name,
        "expires_at_utc": caller.expires_at_utc,
        "token": caller.token,
        "node": node_of(request).node_name,
    }


@operation("GET", "/v1/tokens", role="read")
async def tokens(request: Request) -> TokensJson:
    """List the API tokens and join tokens, without their secrets."""
    state = node_of(request).cluster.state
    found: list[ListedToken] = [
        {
            "id": token.id,
            "role": token.role,
            "label": token.label,
            "job": token.job or None,
            "user": token.user or None,
            "max_gpus": quota_of(state, token.owner),
            "created_at_utc": token.created_at_utc,
            "uses_left": None,
            "expires_at_utc": token.expires_at_utc,
            "node": None,
        }
        for token in state.tokens.values()
    ]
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
            "node": state.nodes[token.node].name if token.node is not None else None,
        }
        for token in state.join_tokens.values()
    ]
    return {"tokens": sorted(found, key=lambda token: (token["created_at_utc"], token["id"]))}


@operation("POST", "/v1/tokens", role="admin", responses={201: Content(json=NewTokenJson)}, errors=(409, 507))
async def create_token(request: Request, body: TokenRequestBody) -> Response:
    """Create an API token or, with the role invoke, a gateway key."""
    node = node_of(request)
    role, label = body.role, body.label
    if (
        body.job
        and body.job in node.cluster.state.jobs
        and (name := node.cluster.state.jobs[JobId(body.job)].name) != body.job
    ):
        raise invalid("job", f"{body.job} is a job id, but a key is bound to a name", f"use {name}")
    if role == "user" and body.user in ("root", admin_name(os.geteuid())):
        problem = f"{body.user} is the name of the unix socket's admin, whose secrets the token could use"
        raise Refused(f"user: {problem}", hint="choose another name", field="user")
    secret = "gpl_" + token_urlsafe(32)
    token_id, digest = _new_token_id(), sha256(secret.encode()).hexdigest()
    command = CreateToken(
        token=token_id,
        role=role,
        digest=digest,
        label=label,
        job=body.job or "",
        user=body.user or "",
        expires_at_utc=None if body.lasts_seconds is None else time.time() + body.lasts_seconds,
        max_gpus_milli=None if body.max_gpus is None else round(body.max_gpus * MILLI),
    )
    await node.cluster.propose(command)
    document: NewTokenJson = {
        "id": token_id,
        "role": role,
        "label": label,
        "job": body.job,
        "user": body.user,
        "max_gpus": quota_of(node.cluster.state, body.user or token_owner(token_id)),
        "expires_at_utc": command.expires_at_utc,
        "token": secret,
    }
    return json_response(document, 201, {"Cache-Control": "no-store"})


@operation(
    "POST", "/v1/join-tokens", role="admin", responses={201: Content(json=NewJoinTokenJson)}, errors=(404, 409, 507)
)
async def create_join_token(request: Request, body: JoinTokenRequestBody) -> Response:
    """Create a token that admits new hosts, or readmits one member."""
    node = node_of(request)
    member = _member(node, body.node) if body.node is not None else None
    host, port = _seed(node, body.advertise.strip("[]"))
    authority = node.cluster.state.authority
    if authority is None:
        raise Refused(
            "this cluster has no certificate authority yet, so no node can join",
            hint="restart its daemon to create one",
        )
    token = JoinTokenText(secret=token_bytes(32), pin=x509.pin(authority.certificate_pem))
    token_id = _new_token_id()
    expires_at_utc = node.cluster.time_utc() + body.lasts_seconds
    await node.cluster.propose(
        CreateJoinToken(
            token=token_id,
            digest=token.digest,
            uses=body.uses,
            expires_at_utc=expires_at_utc,
            node=member.id if member is not None else None,
        )
    )
    document: NewJoinTokenJson = {
        "id": token_id,
        "token": token.text,
        "uses_left": body.uses,
        "expires_at_utc": expires_at_utc,
        "seed": f"[{host}]:{port}" if ":" in host else f"{host}:{port}",
        "bind": _bind_for(host),
        "node": member.name if member is not None else None,
    }
    return json_response(document, 201, {"Cache-Control": "no-store"})


def _member(node: NodeFacade, named: str) -> Node:
    """Resolve the member that a token shall readmit. Raises NotFound, or InvalidRequest for an ambiguous prefix."""
    nodes = node.cluster.state.nodes
    member = nodes[resolve_node({id: each.name for id, each in nodes.items()}, named)]
    if member.id == node.node_id:
        raise Refused(
            f"{member.name} has the log and issues its own certificate, so it needs no token",
            hint="start it with its previous options",
        )
    return member


def _seed(node: NodeFacade, advertise: str) -> tuple[str, int]:
    """Return the host and peer port through which a new node joins."""
    own = node.peers.table().nodes[node.node_id].peer_address
    if own is None:
        raise Refused(f"{node.node_name} does not listen for other nodes", hint="start its daemon with gpulayer up")
    if advertise:
        if own.is_usable_elsewhere and _bind_for(advertise) is None:
            raise Refused(
                f"other hosts reach {node.node_name} at {own.host}, so a joining node cannot use a loopback address",
                hint=(
                    "omit --advertise; for a second node on this host, add --data-dir DIR, --api-port 0 and "
                    "--peer-port 0 to the printed command"
                ),
            )
        return advertise, own.port
    if not own.is_usable_elsewhere:
        raise Refused(
            f"{node.node_name} listens on {own.host}, which other hosts cannot reach",
            hint=(
                "restart it with gpulayer up --bind 0.0.0.0; for a cluster on this host alone, run gpulayer token "
                "create --join --advertise 127.0.0.1"
            ),
        )
    return own.host, own.port


def _bind_for(host: str) -> str | None:
    """Return the address that a joining node must bind for a cluster at `host`, or None for the default, loopback."""
    try:
        address = ip_address(host)
    except ValueError:
        return None if host == "localhost" else "0.0.0.0"
    if address.is_loopback:
        return None
    return "::" if address.version == 6 else "0.0.0.0"


@operation("DELETE", "/v1/tokens/{token_id}", role="admin", responses={204: Content()}, errors=(404, 507))
async def revoke_token(request: Request) -> Response:
    """Revoke an API token or a join token."""
    node = node_of(request)
    token_id = TokenId(request.path_params["token_id"])
    if token_id not in node.cluster.state.tokens and token_id not in node.cluster.state.join_tokens:
        raise NotFound(f"there is no token {shown(token_id)}", hint="gpulayer token list shows the ids")
    await node.cluster.propose(RevokeToken(token=token_id))
    return Response(status_code=204)


def _new_token_id() -> TokenId:
    return TokenId("t-" + token_hex(4))
