"""Stream responses as NDJSON or server-sent events.

Nothing is buffered for a stalled client: its task waits until it reads or disconnects. Only a complete stream ends with
the final HTTP chunk, so clients can detect one that was cut.
"""

import math
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import aclosing
from functools import partial
from typing import Annotated

import structlog
import trio
from msgspec import Meta, Struct
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.cancellation import cancel_after, cancel_with_request
from gpulayer.api.http.request_context import WAIT_FOR_REVOCATION, node_of
from gpulayer.model.errors import GpulayerError
from gpulayer.wire.api.fields import Json, dump

log = structlog.get_logger()

NDJSON = "application/x-ndjson"
SSE = "text/event-stream"
# Shorter than the idle timeouts of proxies and firewalls. It also bounds the time to notice a dead client.
KEEPALIVE_SECONDS = 15.0
# Large enough to be fast, and small enough that 512 clients need 32 MiB.
CHUNK_BYTES = 64 * 1024


class Item(Struct, frozen=True):
    encoded: bytes
    """One JSON document. The producer encodes it, so that log lines can be encoded in worker threads."""
    offset: str = ""
    """The position from which to resume after this item (`after=` or Last-Event-ID)."""

    @classmethod
    def of(cls, document: object, offset: str = "") -> Item:
        return cls(dump(document), offset)


KEEPALIVE: Sequence[Item] = ()
"""Yielded by an idle source."""

Source = AsyncIterator[Sequence[Item]]
Follow = Annotated[bool, Meta(description="Keep the stream open and send new items.")]


class KeepaliveTimer:
    """Tracks the time since a source last yielded. A source may be woken often and still have nothing to send."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self._until = trio.current_time() + KEEPALIVE_SECONDS

    async def is_due_after(self, wait: Callable[[], Awaitable[object]], seconds_max: float = math.inf) -> bool:
        """Await `wait`, at most until a keepalive is due, and return whether one is."""
        with trio.move_on_at(min(self._until, trio.current_time() + seconds_max)):
            await wait()
        if trio.current_time() < self._until:
            return False
        self.reset()
        return True


def wants_sse(request: Request) -> bool:
    return SSE in request.headers.get("accept", "")


def last_event_id(request: Request) -> str:
    """Return the offset that a browser's EventSource sends when it reconnects, or an empty string."""
    return request.headers.get("last-event-id", "")


def resume_offset(pattern: str) -> Meta:
    """Document the `after` parameter of a resumable stream."""
    description = "Resume after this offset. If it is empty, start with the oldest item."
    return Meta(description=description, extra_json_schema={"pattern": pattern})


def resume_headers(pattern: str) -> dict[str, Json]:
    description = "Used if `after` is omitted. Browsers send it when they reconnect."
    return {"Last-Event-ID": {"type": "string", "pattern": pattern, "description": description}}


class Stream(Response):
    """Sends what a source yields. Validate the request before creating a stream."""

    def __init__(
        self,
        request: Request,
        source: Source,
        *,
        afterwards: Callable[[], Awaitable[None]] | None = None,
        of_leader: bool = False,
    ) -> None:
        """`afterwards` runs when the stream has ended for any reason.

        With `of_leader`, the stream is cut when another node becomes leader, so that the client reconnects to it.
        """
        self.status_code = 200
        self.background = None
        self._sse = wants_sse(request)
        self._source = source
        self._afterwards = afterwards
        self._leader = node_of(request) if of_leader else None
        self.init_headers(
            {
                "content-type": SSE if self._sse else NDJSON,
                "cache-control": "no-store",
                # Otherwise nginx holds lines back until its buffer is full.
                "x-accel-buffering": "no",
            }
        )

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        has_ended = False
        try:
            async with trio.open_nursery() as nursery:
                cancel_with_request(nursery, scope, receive)
                if WAIT_FOR_REVOCATION in scope:
                    cancel_after(nursery, scope[WAIT_FOR_REVOCATION])
                await send({"type": "http.response.start", "status": self.status_code, "headers": self.raw_headers})
                if self._leader is not None:
                    cancel_after(nursery, partial(_wait_until_replaced, self._leader))
                if scope["method"] != "HEAD":
                    await self._send_all(send)
                has_ended = True
                nursery.cancel_scope.cancel()
        except* GpulayerError as group:
            # The status has been sent, so cut the stream. The client gets the error when it retries.
            log.warning("api.stream_cut", path=scope["path"], reason=str(group.exceptions[0]))
        if has_ended:
            # Outside the nursery: the resulting disconnect would cancel this send and leave the connection open.
            await send({"type": "http.response.body", "body": b"", "more_body": False})
        if self._afterwards is not None:
            await self._afterwards()

    async def _send_all(self, send: Send) -> None:
        # Close the generator at once, because it may hold files.
        async with aclosing(self._source) as source:  # type: ignore[type-var]
            async for items in source:
                for chunk in _chunks(items, self._sse):
                    await send({"type": "http.response.body", "body": chunk, "more_body": True})


def _chunks(items: Sequence[Item], sse: bool) -> list[bytes]:
    if not items:
        return [b":\n\n" if sse else b"\n"]
    chunks: list[bytes] = []
    pending: list[bytes] = []
    size = 0
    for item in items:
        encoded = _as_sse(item) if sse else item.encoded + b"\n"
        pending.append(encoded)
        size += len(encoded)
        if size >= CHUNK_BYTES:
            chunks.append(b"".join(pending))
            pending = []
            size = 0
    if pending:
        chunks.append(b"".join(pending))
    return chunks


def _as_sse(item: Item) -> bytes:
    # Compact JSON contains no newline, so one data line suffices.
    offset = f"id: {item.offset}\n".encode() if item.offset else b""
    return offset + b"data: " + item.encoded + b"\n\n"


async def _wait_until_replaced(node: NodeFacade) -> None:
    while node.cluster.leader in (None, node.node_id):
        await node.changes.wait(node.changes.version)
