"""Count the nodes that hold a bundle, and have more nodes fetch it until it survives the loss of one."""

import json
from collections.abc import Awaitable, Callable, Collection
from functools import partial

import trio

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.peer_calls import PEER_SECONDS_MAX, peer_call
from gpulayer.api.http.to_leader import ask_node, own_request
from gpulayer.core.bundle_holders import COPIES, copies_required, ranked_nodes
from gpulayer.model.errors import GpulayerError, Refused
from gpulayer.model.ids import NodeId
from gpulayer.model.trees.bundle import checked_digest

BUNDLE_PATH = "/v1/local/bundles/{digest}"
UPLOAD_PATH = "/v1/local/uploads/{digest}"
# A request waits this long for a transfer, and then reports that it is still in progress.
TRANSFER_WAIT_SECONDS = 3.0
# With PEER_SECONDS_MAX, this keeps the response to a client within its timeout of 30 s.
SEARCH_SECONDS_MAX = 20.0
NODES_AT_A_TIME = 8


@peer_call("bundles/{key}", method="GET", response_key="held")
async def _is_held(node: NodeFacade, digest: str) -> bool:
    return not await node.bundles.missing(checked_digest(digest))


async def has_fetched(node: NodeFacade, digest: str, source: NodeId | None = None) -> bool:
    """Fetch a bundle to this node. Returns False while the transfer is in progress."""
    with trio.move_on_after(TRANSFER_WAIT_SECONDS):
        await node.bundles.fetch(digest, source)
        return True
    return False


async def _has_fetched_on(node: NodeFacade, holder: NodeId, digest: str) -> bool:
    if holder == node.node_id:
        return await has_fetched(node, digest)
    head = own_request("POST", BUNDLE_PATH.format(digest=digest))
    with trio.move_on_after(PEER_SECONDS_MAX):
        return bool(json.loads(await ask_node(node.peers, holder, head))["held"])
    raise GpulayerError(f"no response within {PEER_SECONDS_MAX:g}s")


async def find_holders(node: NodeFacade, digest: str, enough: int) -> set[NodeId]:
    """Return nodes that hold the whole bundle durably. The search ends when it has found `enough`."""
    return await _search(ranked_nodes(node.peers.table(), digest), partial(_is_held.on, node, question=digest), enough)


async def is_uploaded_by(node: NodeFacade, digest: str, user: str, *, first: NodeId) -> bool:
    """Return whether the user has sent the whole bundle to some node, which is probably `first`."""
    head = own_request("GET", UPLOAD_PATH.format(digest=digest), user=user)

    async def confirms(other: NodeId) -> bool:
        return bool(json.loads(await ask_node(node.peers, other, head))["uploaded"])

    others = sorted(set(ranked_nodes(node.peers.table(), digest)) - {node.node_id}, key=lambda each: each != first)
    return node.uploads.has_bundle(user, digest) or bool(await _search(others, confirms, 1))


async def _search(candidates: list[NodeId], confirms: Callable[[NodeId], Awaitable[bool]], enough: int) -> set[NodeId]:
    holders: set[NodeId] = set()

    async def search() -> None:
        while candidates:
            candidate = candidates.pop(0)
            try:
                if await confirms(candidate):
                    holders.add(candidate)
            except GpulayerError:
                continue  # a node that cannot confirm its copy does not count
            if len(holders) >= enough:
                nursery.cancel_scope.cancel()

    with trio.move_on_after(SEARCH_SECONDS_MAX):
        async with trio.open_nursery() as nursery:
            for _ in range(NODES_AT_A_TIME):
                nursery.start_soon(search)
    return holders


async def replicate(
    node: NodeFacade, digest: str, holders: Collection[NodeId], leaving: Collection[NodeId] = ()
) -> bool:
    """Have one more node fetch the bundle if `holders` are too few. Returns False while that is in progress.

    The `leaving` nodes neither count nor take it. Raises Refused if no other node can.
    """
    table = node.peers.table()
    if len({*holders}.difference(leaving)) >= copies_required(table, leaving):
        return True
    problems = []
    with trio.move_on_after(SEARCH_SECONDS_MAX):
        for candidate in ranked_nodes(table, digest):
            if candidate not in holders and candidate not in leaving:
                try:
                    return await _has_fetched_on(node, candidate, digest)
                except GpulayerError as error:
                    problems.append(f"{table.nodes[candidate].name}: {error.message}")
    raise Refused(
        f"cannot copy the bundle to a second node: {'; '.join(problems[:3]) or 'no other node is reachable'}",
        hint="see gpulayer node list; start or fix another node, or remove nodes that are permanently gone",
        code="bundle_not_stored",
    )


async def is_handed_over(node: NodeFacade, digest: str, holder: NodeId, leaving: Collection[NodeId]) -> bool:
    """Have a bundle copied from a node that leaves. Raises Refused if no node that stays has it, or can take it."""
    if not await _is_held.on(node, holder, digest):
        return True
    holders = await find_holders(node, digest, COPIES + len(leaving))
    try:
        return await replicate(node, digest, holders, leaving)
    except Refused:
        if holders.issubset(leaving):
            raise
        return True


async def require_stored(node: NodeFacade, digest: str, *, copies: int | None = None) -> None:
    """Raise Refused unless enough nodes hold the bundle."""
    copies = copies or copies_required(node.peers.table())
    if (found := len(await find_holders(node, digest, copies))) < copies:
        raise Refused(
            f"bundle {digest[:12]} is stored on {found} of the required {copies} reachable nodes",
            hint="upload it again with --bundle, or start the nodes that are down",
            code="bundle_not_stored",
        )
