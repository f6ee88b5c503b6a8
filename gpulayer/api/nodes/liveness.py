"""Liveness and readiness probes for load balancers: plain text, without a token."""

from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response

from gpulayer.api.http.openapi import ErrorJson
from gpulayer.api.http.operations import Content, operation
from gpulayer.api.http.request_context import node_of

_PLAIN = Content(text="text/plain")
_NOT_READY = Content(text="text/plain", json=ErrorJson, description="Why not; JSON if the connection limit is reached.")


@operation("GET", "/healthz", role="public", served_by="any_node", ignores_query=True, responses={200: _PLAIN})
async def healthz(request: Request) -> Response:
    """Check that the daemon responds."""
    return PlainTextResponse("ok\n")


@operation(
    "GET", "/readyz", role="public", served_by="any_node", ignores_query=True, responses={200: _PLAIN, 503: _NOT_READY}
)
async def readyz(request: Request) -> Response:
    """Check that the node is ready."""
    reason = node_of(request).lifecycle.not_ready
    if reason:
        return PlainTextResponse(reason + "\n", status_code=503, headers={"Retry-After": "1"})
    return PlainTextResponse("ready\n")
