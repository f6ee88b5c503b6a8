"""Carry HTTP requests between nodes over bulk links, one request at a time per link.

BulkRequests is the client and pools links. PeerApi is the server and runs the ASGI application. api/http/to_leader.py
and api/http/application.py define the requests and their permissions.
"""

from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, nullcontext
from functools import partial
from urllib.parse import parse_qs, unquote

import structlog
import trio
from msgspec import Struct
from starlette.types import ASGIApp, Message, Scope

from gpulayer.api.http.caller import ACTOR
from gpulayer.api.http.handover import CHANNEL_HEADER, HAND_OVER
from gpulayer.api.http.request_context import PEER_REQUEST
from gpulayer.core.fair_slots import LIMIT_CODE, FairSlots
from gpulayer.model.errors import Unreachable
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.member import Run
from gpulayer.runtime.net.channels import PeerChannel
from gpulayer.runtime.net.frame_stream import FrameStream, LinkEnded
from gpulayer.wire.peer.messages import Goodbye, RequestHead, RequestPart, ResponseHead, ResponsePart

log = structlog.get_logger()

# The same as the client's timeout. A write commits in milliseconds; 30 s covers a stalled disk.
ANSWER_SECONDS_MAX = 30.0
# An idle stream sends a heartbeat every 15 s. After three missed ones the peer is gone.
SILENCE_SECONDS_MAX = 45.0
# A handshake costs more than most requests, but a pooled link holds a descriptor at both ends.
KEPT_SECONDS = 60.0
KEPT_PER_NODE_MAX = 8
KEPT_MAX = 256
# Below the peer's limit per node (64), so that the error is raised here, at once.
UNDER_WAY_PER_NODE_MAX = 60
# Streams may last for days, so they must leave room for a status or cancel request.
STREAMS_PER_NODE_MAX = 56
# A client may pause while it reads (`| less`), which stalls the whole chain. Dead peers are detected by gossip, and by
# the kernel when data is waiting.
READER_RESTS_SECONDS_MAX = 3600.0
PART_BYTES_MAX = 256 * 1024


class BulkRequests:
    """Sends requests to other nodes over pooled links."""

    def __init__(self, open_stream: Callable[[NodeId], Awaitable[FrameStream]]) -> None:
        """`open_stream` opens a new bulk link to a node, or raises LinkEnded."""
        self._open_stream = open_stream
        self._kept: list[_Kept] = []
        """Idle links, the most recently used last."""
        self._under_way: Counter[NodeId] = Counter()
        self._streams: defaultdict[NodeId, FairSlots] = defaultdict(partial(FairSlots, STREAMS_PER_NODE_MAX))
        self._has_kept = trio.Event()

    async def run(self) -> None:
        """Close links that stay idle, and all links when cancelled."""
        try:
            while True:
                await self._has_kept.wait()
                self._has_kept = trio.Event()
                while self._kept:
                    await trio.sleep_until(self._kept[0].since + KEPT_SECONDS)
                    await self._close_idle()
        finally:
            for kept in self._kept:
                kept.stream.close()
            self._kept.clear()

    @asynccontextmanager
    async def ask(self, node: NodeId, head: RequestHead) -> AsyncIterator[_Answer]:
        """Send a request to a node and yield its response."""
        with self._slot(node, head):
            answer = await self._ask(node, head)
            try:
                yield answer
            finally:
                if answer.is_over and not head.is_duplex:
                    self._keep(node, answer.stream)
                else:
                    # Skip the goodbye, which would block. The peer cancels its handler.
                    answer.stream.close()

    @contextmanager
    def _slot(self, node: NodeId, head: RequestHead) -> Iterator[None]:
        """Count a request, and a stream also against the share of its caller. Raises Unreachable at a limit."""
        if self._under_way[node] >= UNDER_WAY_PER_NODE_MAX:
            raise Unreachable(
                f"too many requests from this node to {node}: the limit is {UNDER_WAY_PER_NODE_MAX} at a time",
                hint="retry, or send the request to that node directly",
                code=LIMIT_CODE,
            )
        self._under_way[node] += 1
        try:
            what = f"streams from this node to {node}"
            with self._streams[node].slot(ACTOR.get(), what) if _is_stream(head) else nullcontext():
                yield
        finally:
            self._under_way[node] -= 1

    async def _ask(self, node: NodeId, head: RequestHead) -> _Answer:
        # A session is never repeated, so it does not risk a pooled link.
        kept = None if head.is_duplex else self._take(node)
        if kept is not None:
            try:
                return await _asked(node, kept, head)
            except Unreachable:
                # The peer may just have closed the pooled link. Retry only idempotent requests.
                if not _is_repeatable(head):
                    raise
        return await _asked(node, await self._open_stream(node), head)

    def _take(self, node: NodeId) -> FrameStream | None:
        for kept in reversed(self._kept):
            if kept.node == node:
                self._kept.remove(kept)
                if kept.stream.is_fresh:
                    return kept.stream
                kept.stream.close()
                return self._take(node)
        return None

    def _keep(self, node: NodeId, stream: FrameStream) -> None:
        if len(self._kept) >= KEPT_MAX or sum(kept.node == node for kept in self._kept) >= KEPT_PER_NODE_MAX:
            stream.close()
            return
        self._kept.append(_Kept(node, stream, trio.current_time()))
        self._has_kept.set()

    async def _close_idle(self) -> None:
        until = trio.current_time() - KEPT_SECONDS
        idle = [kept for kept in self._kept if kept.since <= until]
        self._kept = [kept for kept in self._kept if kept.since > until]
        async with trio.open_nursery() as nursery:
            for kept in idle:
                nursery.start_soon(kept.stream.aclose, Goodbye(code="idle"))


class _Kept(Struct, frozen=True, eq=False):
    node: NodeId
    stream: FrameStream
    since: float


class _Answer:
    """A peer's response; implements PeerAnswer."""

    def __init__(self, node: NodeId, stream: FrameStream, head: ResponseHead) -> None:
        self.stream = stream
        self.status = head.status
        self.headers = head.headers
        self.is_over = False
        """Whether the whole body was read, so that the link can be reused."""
        self._node = node

    async def parts(self) -> AsyncIterator[bytes]:
        while not self.is_over:
            part = await self._next()
            self.is_over = part.is_last
            yield part.data

    async def send(self, data: bytes, *, is_last: bool) -> None:
        await self.stream.send_frame(RequestPart(data=data, is_last=is_last))

    def hand_over(self) -> PeerChannel:
        channel = self.stream.channel()
        channel.socket.limit_silence(SILENCE_SECONDS_MAX)
        return channel

    async def _next(self) -> ResponsePart:
        with trio.move_on_after(SILENCE_SECONDS_MAX):
            frame = await self.stream.receive_frame()
            if isinstance(frame, ResponsePart):
                return frame
            raise _broken(self._node, f"unexpected {type(frame).__name__} frame")
        raise _broken(self._node, f"no data for {SILENCE_SECONDS_MAX:g} s")


def _broken(node: NodeId, why: str) -> Unreachable:
    return Unreachable(f"the response from {node} was interrupted: {why}", hint="retry the request", code="no_answer")


async def _asked(node: NodeId, stream: FrameStream, head: RequestHead) -> _Answer:
    """Send a request and return once the response head has arrived."""
    try:
        with trio.move_on_after(ANSWER_SECONDS_MAX):
            await stream.send_frame(head)
            frame = await stream.receive_frame()
            if isinstance(frame, ResponseHead):
                return _Answer(node, stream, frame)
            raise _broken(node, f"unexpected {type(frame).__name__} frame")
    except LinkEnded as error:
        stream.close()
        raise Unreachable(
            f"{node} did not respond: {error.message}", hint="check the daemon log on that node", code="no_answer"
        ) from error
    except BaseException:
        stream.close()
        raise
    stream.close()
    raise Unreachable(
        f"{node} did not respond within {ANSWER_SECONDS_MAX:g} s",
        hint="check the daemon log on that node",
        code="no_answer",
    )


def _is_stream(head: RequestHead) -> bool:
    """Return whether a client decides how long the request lasts. It can stall a long log by not reading it."""
    if head.role == "node" and not head.is_duplex:
        return False
    is_followed = not parse_qs(head.query).keys().isdisjoint(("follow", "watch"))
    return head.is_duplex or is_followed or unquote(head.path).endswith(("/watch", "/logs", "/events"))


def _is_repeatable(head: RequestHead) -> bool:
    # A node's own requests are read-only.
    has_key = any(name == "idempotency-key" for name, _ in head.headers)
    return head.method in ("GET", "HEAD") or head.role == "node" or has_key


class PeerApi:
    """Serves other nodes' requests with the app from make_peer_app(). `shutdown` is set when the daemon stops."""

    def __init__(self, app: ASGIApp, shutdown: trio.Event) -> None:
        self._app = app
        self._shutdown = shutdown

    async def serve(self, run: Run, stream: FrameStream) -> None:
        """Serve one link until it closes or the daemon stops. The caller must have admitted the peer."""
        stream.set_write_timeout(READER_RESTS_SECONDS_MAX)
        # One request may arrive while the previous response is ending. More is a protocol violation.
        sender, heads = trio.open_memory_channel[RequestHead](1)
        more, parts = trio.open_memory_channel[RequestPart](1)
        gone = trio.Event()
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(_read, stream, sender, more, gone)
                async for head in heads:
                    if not await _RequestCycle(run, stream, head, parts, gone).answer(self._app, self._shutdown):
                        break
                nursery.cancel_scope.cancel()
        finally:
            stream.close()


async def _read(
    stream: FrameStream,
    sender: trio.MemorySendChannel[RequestHead],
    more: trio.MemorySendChannel[RequestPart],
    gone: trio.Event,
) -> None:
    try:
        with sender, more:
            is_duplex = False
            while True:
                frame = await stream.receive_frame()
                if isinstance(frame, RequestPart) and is_duplex:
                    await more.send(frame)
                elif isinstance(frame, RequestHead):
                    is_duplex = frame.is_duplex
                    sender.send_nowait(frame)
                    if is_duplex and CHANNEL_HEADER in frame.headers:
                        return  # the handler either takes the link over, or refuses the request
                else:
                    return
    except LinkEnded, trio.WouldBlock:
        pass
    finally:
        gone.set()


class _RequestCycle:
    """Adapts one request to ASGI."""

    def __init__(
        self,
        run: Run,
        stream: FrameStream,
        head: RequestHead,
        parts: trio.MemoryReceiveChannel[RequestPart],
        gone: trio.Event,
    ) -> None:
        self._parts = parts
        self._run = run
        self._stream = stream
        self._head = head
        self._gone = gone
        self._is_read = False
        self._is_whole = False

    async def answer(self, app: ASGIApp, shutdown: trio.Event) -> bool:
        """Run the app, and return whether the response was complete so that the link can be reused."""
        try:
            await app(self._scope(shutdown), self._receive, self._send)
        except LinkEnded as error:
            log.info("bulk.asker_gone", node=self._run.node, path=self._head.path, reason=error.message)
        return self._is_whole and not self._gone.is_set() and not self._head.is_duplex

    def _scope(self, shutdown: trio.Event) -> Scope:
        head = self._head
        return {
            "type": "http",
            "asgi": {"version": "3.0", "spec_version": "2.1"},
            "http_version": "1.1",
            "method": head.method,
            "scheme": "https",
            "path": unquote(head.path),
            "raw_path": _latin(head.path),
            "query_string": _latin(head.query),
            "root_path": "",
            "headers": [(_latin(name), _latin(value)) for name, value in head.headers],
            "client": (str(self._run.node), 0),
            "server": None,
            "state": {"shutdown": shutdown},
            PEER_REQUEST: head,
            HAND_OVER: self._hand_over if head.is_duplex and CHANNEL_HEADER in head.headers else None,
        }

    def _hand_over(self) -> PeerChannel:
        return self._stream.channel()

    async def _receive(self) -> Message:
        if not self._is_read:
            self._is_read = True
            return {"type": "http.request", "body": self._head.body, "more_body": self._head.is_duplex}
        async for part in self._parts:
            return {"type": "http.request", "body": part.data, "more_body": not part.is_last}
        await self._gone.wait()
        return {"type": "http.disconnect"}

    async def _send(self, message: Message) -> None:
        if message["type"] == "http.response.start":
            headers = tuple((key.decode("latin-1"), value.decode("latin-1")) for key, value in message["headers"])
            await self._stream.send_frame(ResponseHead(status=int(message["status"]), headers=headers))
            return
        body: bytes = b"" if self._head.method == "HEAD" else bytes(message.get("body", b""))
        is_last = not message.get("more_body", False)
        for start in range(0, max(len(body), 1), PART_BYTES_MAX):
            data = body[start : start + PART_BYTES_MAX]
            ends = is_last and start + PART_BYTES_MAX >= len(body)
            await self._stream.send_frame(ResponsePart(data=data, is_last=ends))
        self._is_whole = self._is_whole or is_last


def _latin(text: str) -> bytes:
    return text.encode("latin-1", "replace")
