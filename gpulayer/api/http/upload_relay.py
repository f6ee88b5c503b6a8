"""Relay a part of an upload to the node that has its other parts, as a load balancer may send it to any node."""

from functools import partial

import trio
from starlette.datastructures import Headers
from starlette.responses import Response
from starlette.types import Scope

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.caller import Caller
from gpulayer.api.http.cancellation import cancel_after
from gpulayer.api.http.problems import JSON
from gpulayer.api.http.request_context import BODY, CALLER, PEER_REQUEST
from gpulayer.api.http.to_leader import ask_node
from gpulayer.model.errors import GpulayerError, Refused, Unreachable
from gpulayer.model.ids import NodeId
from gpulayer.model.trees.bundle import UPLOAD_NODE_HEADER, UPLOAD_NODE_LOST
from gpulayer.wire.peer.messages import RequestHead

UPLOAD_HEADERS = {
    UPLOAD_NODE_HEADER: {
        "type": "string",
        "description": f"The `node` of the upload's first response. After {UPLOAD_NODE_LOST}, start again without it.",
    }
}
# Keeps the response to a client within its timeout of 30 s.
RELAY_SECONDS_MAX = 27.0
POLL_SECONDS = 0.5


def other_upload_node(node: NodeFacade, scope: Scope, headers: Headers) -> NodeId | None:
    """Return the node to which a request must be relayed. A job's socket reaches only its own node."""
    named = headers.get(UPLOAD_NODE_HEADER)
    if not named or named == node.node_id or PEER_REQUEST in scope or scope[CALLER].job:
        return None
    return NodeId(named)


async def relay_upload(node: NodeFacade, target: NodeId, scope: Scope, headers: Headers) -> Response:
    """Return the target's response, or raise its error. The caller's token and role must have been confirmed."""
    caller: Caller = scope[CALLER]
    head = RequestHead(
        method=scope["method"],
        path=scope["raw_path"].decode("ascii"),
        query=scope["query_string"].decode("latin-1"),
        headers=(("content-type", headers.get("content-type", "")),),
        # A node without the log cannot check a token. Uploads treat all roles but `user` alike.
        role="admin" if caller.user is None else "user",
        user=caller.name,
        body=scope[BODY],
    )
    result: bytes | GpulayerError = Unreachable("it does not respond")
    if _is_up(node, target):
        with trio.move_on_after(RELAY_SECONDS_MAX):
            async with trio.open_nursery() as nursery:
                cancel_after(nursery, partial(_wait_until_down, node, target))
                try:
                    result = await ask_node(node.peers, target, head)
                except GpulayerError as error:
                    result = error
                nursery.cancel_scope.cancel()
    if isinstance(result, Unreachable):
        text = f"{node.node_name} cannot reach the node that has the upload: {result.message}"
        raise Refused(text, hint="upload again; see gpulayer node list", code=UPLOAD_NODE_LOST)
    if isinstance(result, GpulayerError):
        raise result
    return Response(result, media_type=JSON)


def _is_up(node: NodeFacade, target: NodeId) -> bool:
    seen = node.peers.table().nodes.get(target)
    return seen is not None and seen.state in ("alive", "suspect")


async def _wait_until_down(node: NodeFacade, target: NodeId) -> None:
    """A host without power never resets the connection."""
    while _is_up(node, target):  # noqa: ASYNC110
        await trio.sleep(POLL_SECONDS)
