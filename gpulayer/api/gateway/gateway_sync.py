"""Wait until the gateways have a change, so that a new key works as soon as its creator has it.

    leader ── catalog ──> daemon ── routes ──> worker
    leader ── "have you got this stamp?" ──> daemon, which responds when its workers have reported that stamp

A gateway never asks the leader about a key, so a flood of invalid keys stays at that gateway.
"""

import trio
from starlette.requests import Request

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.peer_calls import urgent_call
from gpulayer.api.http.request_context import node_of
from gpulayer.core.orders.messages import OrderStamp
from gpulayer.core.views.addresses import gateway_of

WAIT_SECONDS_MAX = 2.0
_NODES_NAMED_MAX = 5


async def wait_for_gateways(request: Request) -> list[str]:
    """On the leader, wait until every gateway has what was committed so far. Never raises.

    Return a note for the user if some have not confirmed in time. Nodes that are known to be down are not asked.
    """
    node = node_of(request)
    if node.gateway is None:
        return []
    # Gossip may not show a gateway that has just started.
    has_services = bool(node.catalog.value.target_names())
    waiting = {
        each.id: each.name
        for each in node.peers.table().nodes.values()
        if each.state in ("alive", "suspect") and (has_services or gateway_of(each).url)
    }
    stamp = None
    with trio.move_on_after(WAIT_SECONDS_MAX) as wait:
        stamp = await node.gateway.published_stamp(node.cluster.state.index) if waiting else None
    if stamp is not None:
        seconds = max(0.0, wait.deadline - trio.current_time())
        answers = await _has_catalog.on_each(node, dict.fromkeys(waiting, stamp), within_seconds=seconds)
        waiting = {id: name for id, name in waiting.items() if not answers.found.get(id)}
    return [_note(sorted(waiting.values()))] if waiting else []


def _note(names: list[str]) -> str:
    more = f" and {len(names) - _NODES_NAMED_MAX} more" if len(names) > _NODES_NAMED_MAX else ""
    return f"the gateway on {', '.join(names[:_NODES_NAMED_MAX])}{more} has not confirmed this yet; see gpulayer status"


@urgent_call("catalog", seconds=WAIT_SECONDS_MAX, response_key="has_it")
async def _has_catalog(node: NodeFacade, stamp: OrderStamp) -> bool:
    """Respond once this node's gateway serves with that catalog."""
    with trio.move_on_after(WAIT_SECONDS_MAX) as waited:
        if node.gateway is not None:
            await node.gateway.wait_for_catalog(stamp)
    return not waited.cancelled_caught
