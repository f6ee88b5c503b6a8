"""Collect the records of recent requests from the nodes' gateways. This needs no leader."""

from contextlib import suppress
from typing import Annotated

import trio
from msgspec import Meta, Struct
from starlette.requests import Request

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.operations import operation
from gpulayer.api.http.peer_calls import urgent_call
from gpulayer.api.http.request_context import caller_of_request, node_of
from gpulayer.api.scheduling.usage import Time
from gpulayer.core.gateway.recent_requests import Search
from gpulayer.model.errors import GpulayerError
from gpulayer.model.ids import NodeId
from gpulayer.model.serving.request_record import RequestRecord
from gpulayer.wire.api.responses.inference import RecentRequest, RecentRequestsJson
from gpulayer.wire.api.schema import doc

LIMIT_MAX = 1000
NODES_AT_ONCE_MAX = 16
NODE_SECONDS_MAX = 2.0
COLLECT_SECONDS_MAX = 5.0


class _Query(Struct, frozen=True):
    match: Annotated[
        Annotated[str, Meta(max_length=200)] | None,
        doc("A whole id, outcome, owner, key id, address, model or target."),
    ] = None
    since_utc: Time | None = None
    until_utc: Time | None = None
    limit: Annotated[int, Meta(ge=1, le=LIMIT_MAX)] = 100


@operation("GET", "/v1/usage/requests", role="read", users="all", consumers=True, served_by="any_node")
async def recent_requests(request: Request, query: _Query) -> RecentRequestsJson:
    """List the gateways' newest requests. Only an admin gets those of other owners."""
    caller = caller_of_request(request)
    search = Search(
        only_owner=None if caller.role == "admin" else caller.name,
        match=query.match,
        since_utc=query.since_utc,
        until_utc=query.until_utc,
        limit=query.limit,
    )
    found, missing = await collect_records(request, search)
    return {"requests": [_document(record, name) for record, name in found], "missing": missing}


async def collect_records(request: Request, search: Search) -> tuple[list[tuple[RequestRecord, str]], list[str]]:
    """Return the newest matching records, each with its node's name, and the nodes that have not responded."""
    node = node_of(request)
    missing = {each.id: each.name for each in node.peers.table().nodes.values() if each.state != "left"}
    found: list[tuple[RequestRecord, str]] = []
    at_once = trio.CapacityLimiter(NODES_AT_ONCE_MAX)

    # `on_each` would keep all the records of all nodes until the last has responded.
    async def collect(id: NodeId) -> None:
        with suppress(GpulayerError):
            async with at_once:
                records = await _records.on(node, id, search)
            name = missing.pop(id)
            found.extend((record, name) for record in records)
            found.sort(key=lambda each: -each[0].ended_at_utc)
            del found[search.limit :]

    with trio.move_on_after(COLLECT_SECONDS_MAX):
        async with trio.open_nursery() as nursery:
            for id in missing:
                nursery.start_soon(collect, id)
    return found, sorted(missing.values())


@urgent_call("requests", seconds=NODE_SECONDS_MAX, response_key="records")
async def _records(node: NodeFacade, search: Search) -> list[RequestRecord]:
    return node.metrics.traffic.recent.find(search)


def _document(record: RequestRecord, node: str) -> RecentRequest:
    input, cached, output, is_estimate = record.tokens or (None, None, None, False)
    return {
        "id": record.id.decode(),
        "ended_at_utc": record.ended_at_utc,
        "node": node,
        "outcome": record.outcome,
        "status": record.status or None,
        "owner": record.owner or None,
        "key": record.key or None,
        "address": record.address or None,
        "forwarded_for": record.forwarded_for or None,
        "model": record.model or None,
        "target": record.target or None,
        "replica": record.replica,
        "held_seconds": round(record.held_seconds, 4),
        "first_token_seconds": None if record.first_token_seconds is None else round(record.first_token_seconds, 4),
        "seconds": round(record.seconds, 4),
        "input_tokens": input,
        "cached_tokens": cached,
        "output_tokens": output,
        "is_estimate": is_estimate,
        "reason": record.reason or None,
        "finish_reason": record.finish_reason or None,
        "moves": [{"target": target, "reason": reason} for target, reason in record.moves],
    }
