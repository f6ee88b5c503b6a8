"""Receive bundles from clients, and serve their chunks to other nodes. model/trees/bundle.py describes the format."""

from starlette.requests import Request

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.operations import operation
from gpulayer.api.http.peer_calls import peer_call
from gpulayer.api.http.problems import BINARY
from gpulayer.api.http.request_context import body_of, caller_of_request, node_of
from gpulayer.api.http.upload_relay import UPLOAD_HEADERS
from gpulayer.api.transfers.bundle_copies import BUNDLE_PATH, UPLOAD_PATH, has_fetched, replicate
from gpulayer.core.bundle_holders import needed_bundles
from gpulayer.model.errors import Refused, StorageFailed
from gpulayer.model.trees.bundle import checked_digest
from gpulayer.wire.api.fields import Json
from gpulayer.wire.api.responses.bundles import BundleJson, ChunkJson

MISSING_LISTED_MAX = 16384


@operation(
    "POST",
    "/v1/bundles/{digest}",
    role="submit",
    users="all",
    agents=True,
    jobs="siblings",
    served_by="any_node",
    errors=(409, 507),
    headers=UPLOAD_HEADERS,
)
async def store_bundle(request: Request) -> BundleJson:
    """List the chunks of a bundle that this node lacks, or else copy the bundle to a second node."""
    node = node_of(request)
    digest = _digest(request)
    user = caller_of_request(request).user
    if user is not None and node.uploads.unsent(user, [digest]):  # the root would reveal the other digests
        return {"missing": [digest], "durable": False, "node": node.node_id}
    try:
        missing = await node.bundles.missing(digest, needs_space=True, is_upload=True)
    except StorageFailed as error:
        if error.code == "disk_full":
            error.hint = node.disk.advice or error.hint
        raise
    if user is not None and not missing:
        missing = node.uploads.unsent(user, await node.bundles.in_thread(node.bundles.store.chunks_of, digest))
        if not missing:
            node.uploads.add_bundle(user, digest)
    if not missing:
        try:
            return {"missing": [], "durable": await replicate(node, digest, {node.node_id}), "node": node.node_id}
        except Refused:
            # Serving the other node may have revealed corrupt chunks here.
            await node.bundles.in_thread(node.bundles.store.verify, digest)
            if not (missing := await node.bundles.missing(digest)):
                if digest in needed_bundles(node.cluster.state):  # a repair: the leader adds a copy when it can
                    return {"missing": [], "durable": True, "node": node.node_id}
                raise
    return {"missing": missing[:MISSING_LISTED_MAX], "durable": False, "node": node.node_id}


@operation(
    "POST",
    "/v1/chunks/{digest}",
    role="submit",
    users="all",
    agents=True,
    jobs="siblings",
    served_by="any_node",
    raw_body=BINARY,
    errors=(409, 507),
    headers=UPLOAD_HEADERS,
)
async def store_chunk(request: Request) -> ChunkJson:
    """Upload one chunk of a bundle to this node."""
    bundles = node_of(request).bundles
    await bundles.in_thread(bundles.store.write, _digest(request), body_of(request))
    if (user := caller_of_request(request).user) is not None:
        node_of(request).uploads.add_chunk(user, _digest(request))
    return {"bytes": len(body_of(request))}


@operation("POST", BUNDLE_PATH, role="peer", served_by="any_node")
async def peer_fetch_bundle(request: Request) -> Json:
    """Fetch a bundle, from the caller first, and return whether it is complete yet."""
    return {"held": await has_fetched(node_of(request), _digest(request), request.scope["client"][0])}


@operation("GET", UPLOAD_PATH, role="peer", served_by="any_node")
async def peer_upload(request: Request) -> Json:
    """Return whether the user for whom the node asks has sent a whole bundle to this node."""
    return {"uploaded": node_of(request).uploads.has_bundle(caller_of_request(request).name, _digest(request))}


@peer_call("needed-bundles", method="GET", is_for_leader=True, response_key="bundles")
async def bundles_in_use(node: NodeFacade, _: None) -> list[str]:
    """List the bundles that no node may evict."""
    return needed_bundles(node.cluster.state)


def _digest(request: Request) -> str:
    return checked_digest(request.path_params["digest"])
