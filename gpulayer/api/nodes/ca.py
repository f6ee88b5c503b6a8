"""Serve the cluster's CA certificate without a token.

The certificate is public, and `gpulayer login` needs it first. Users verify it by a fingerprint that they got
elsewhere.
"""

from starlette.requests import Request
from starlette.responses import Response

from gpulayer.api.http.operations import Content, operation
from gpulayer.api.http.request_context import node_of
from gpulayer.model.errors import NotFound

PEM = "application/x-pem-file"


@operation("GET", "/v1/ca", role="public", served_by="any_node", responses={200: Content(text=PEM)}, errors=(404,))
async def ca(request: Request) -> Response:
    """Return the cluster's CA certificate in PEM format."""
    pem = node_of(request).ca_pem()
    if not pem:
        raise NotFound("this cluster has no certificate authority yet", hint="restart its daemon to create one")
    return Response(pem, media_type=PEM)
