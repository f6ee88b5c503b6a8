"""Create the tokens that admit hosts. api/access lists and revokes them, like other tokens."""

import re
from ipaddress import ip_address
from secrets import token_bytes
from typing import Annotated, ClassVar

from msgspec import Meta, Struct, field
from starlette.requests import Request
from starlette.responses import Response

from gpulayer.api.access.new_tokens import new_token_id
from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.operations import Content, operation
from gpulayer.api.http.request_context import json_response, node_of
from gpulayer.core.cluster.commands import CreateJoinToken
from gpulayer.core.views.resolve import resolve_node
from gpulayer.model.access.trust import JOIN_SECONDS, JOIN_SECONDS_MAX, JOIN_USES_MAX
from gpulayer.model.errors import Refused
from gpulayer.model.ids import NAME_PATTERN
from gpulayer.model.nodes.node import Node
from gpulayer.runtime.pki import x509
from gpulayer.wire.api.fields import Json, invalid, shown
from gpulayer.wire.api.request_structs import hint
from gpulayer.wire.api.responses.access import NewJoinTokenJson
from gpulayer.wire.api.schema import doc
from gpulayer.wire.peer.join_token import JoinTokenText

# A name, an IPv4 address, or the shape of an IPv6 address. A single colon would introduce a port.
_HOST = r"(?:[A-Za-z0-9._-]{1,253}|[0-9A-Fa-f]{0,4}(?::[0-9A-Fa-f]{0,4}){2,7})"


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
    token_id = new_token_id()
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
