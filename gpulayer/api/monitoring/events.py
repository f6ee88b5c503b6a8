"""Stream the events of the cluster or of one job: each once, in order per source, resumable from any offset."""

from collections.abc import AsyncIterator, Sequence
from functools import partial
from typing import Annotated

from msgspec import Meta, Struct
from starlette.requests import Request
from starlette.responses import Response

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.caller import Caller
from gpulayer.api.http.ndjson import (
    KEEPALIVE,
    Follow,
    Item,
    KeepaliveTimer,
    Stream,
    last_event_id,
    resume_headers,
    resume_offset,
)
from gpulayer.api.http.operations import Content, operation
from gpulayer.api.http.request_context import caller_of_request, node_of
from gpulayer.core.views.event_access import shown_to
from gpulayer.core.views.resolve import resolve_job
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.state.event import Event
from gpulayer.runtime.storage.event_store import EVENTS_LOST, parse_offset
from gpulayer.wire.api.responses.cluster import EventJson

# Events per read. This bounds the memory that a stalled client holds.
PAGE = 200
_MARK = r"[A-Za-z0-9-]{1,64}\.[0-9]{1,18}\.[0-9]{1,18}"
_OFFSET = f"^(?:start|{_MARK}(?:_{_MARK})*)?$"


class _Query(Struct, frozen=True):
    after: Annotated[str | None, resume_offset(_OFFSET)] = None
    follow: Follow = False
    limit: Annotated[int, Meta(ge=1, le=1_000_000)] | None = None


_HEADERS = resume_headers(_OFFSET)
_RESPONSES = {200: Content(stream=EventJson)}


@operation("GET", "/v1/events", role="read", users="all", headers=_HEADERS, responses=_RESPONSES)
async def events(request: Request, query: _Query) -> Response:
    """Stream the cluster's events."""
    return await _stream(request, query, None)


@operation(
    "GET", "/v1/jobs/{job}/events", role="read", users="all", headers=_HEADERS, responses=_RESPONSES, errors=(404,)
)
async def job_events(request: Request, query: _Query) -> Response:
    """Stream a job's events."""
    return await _stream(request, query, resolve_job(node_of(request).cluster.state, request.path_params["job"]).id)


async def _stream(request: Request, query: _Query, job: JobId | None) -> Response:
    node = node_of(request)
    after = query.after
    last_seen = last_event_id(request)
    for offset in (after, last_seen):
        if offset:
            parse_offset(offset)
    # Include the events that this client caused before the request.
    await node.events.flush()
    begin = (last_seen if after is None else after) or None
    found = _events(node, caller_of_request(request), begin, job, follow=query.follow, limit=query.limit)
    return Stream(request, found, of_leader=query.follow)


async def _events(
    node: NodeFacade, reader: Caller, after: str | None, job: JobId | None, *, follow: bool, limit: int | None
) -> AsyncIterator[Sequence[Item]]:
    left = limit
    keepalive = KeepaliveTimer()
    while left is None or left > 0:
        # Read the counter first, so that no event is missed between the read and the wait.
        written = node.events.written
        page = await node.events.read_page(after, PAGE if left is None else min(PAGE, left), job)
        after = page.next
        shown = ((offset, shown_to(event, reader.role, reader.name)) for offset, event in page.items)
        items = [Item.of(_document(node, event, offset), offset) for offset, event in shown if event is not None]
        if items:
            if left is not None:
                left -= len(items)
            keepalive.reset()
            yield items
        elif page.items:
            continue  # all are hidden from this reader
        elif not follow:
            return
        elif await keepalive.is_due_after(partial(node.events.wait_for_more, written)):
            yield KEEPALIVE


def _document(node: NodeFacade, event: Event, offset: str) -> EventJson:
    job = node.cluster.state.jobs.get(JobId(event.job))
    known = node.cluster.state.nodes.get(NodeId(event.node))
    return {
        "offset": offset,
        "at_utc": event.at_utc,
        "source": event.source,
        "kind": "events.lost" if event.kind == EVENTS_LOST else event.kind,
        "job": event.job or None,
        "job_name": job.name if job else None,
        "replica": event.replica,
        "node": (known.name if known else event.node) or None,
        "by": dict(event.data).get("by"),
        "text": event.text,
        "data": dict(event.data),
    }
