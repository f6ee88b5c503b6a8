"""Serve or relay the session of a copy in threads. The event loop only starts it, times heartbeats, and interrupts it.

Only a session whose frames another node reads itself (direct_loads.py) goes through the loop.
"""

import math
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, closing, suppress
from functools import partial

import trio
from starlette.responses import Response
from starlette.types import Message, Receive, Scope, Send

from gpulayer.api.components.peers import PeerAnswer
from gpulayer.api.http.cancellation import cancel_after
from gpulayer.api.http.handover import CHANNEL_HEADER, HAND_OVER, HandOver
from gpulayer.api.http.request_context import PEER_REQUEST
from gpulayer.api.sessions.duplex import LINGER_SECONDS, RelayResponse, cancel_when_interrupted, last_frame
from gpulayer.model.errors import Unreachable
from gpulayer.model.jobs.replicas.session import (
    HEARTBEAT_SECONDS,
    MEDIA_TYPE,
    RESUME_HEADER,
    WINDOW_BYTES,
    Frame,
    FrameReader,
    Kind,
)
from gpulayer.runtime.net.channels import Channel
from gpulayer.wire.api.fields import Json

# An upload whose client has vanished must release its staging directory for that client's next try.
UPLOADER_GONE_SECONDS = 30.0
# The server limits the sessions. A further limit could leave a session with only one of its two directions.
_threads = trio.CapacityLimiter(math.inf)


async def in_thread[T](work: Callable[[], T], *, abandon_on_cancel: bool = True) -> T:
    return await trio.to_thread.run_sync(work, limiter=_threads, abandon_on_cancel=abandon_on_cancel)


class CopyStream:
    """The node's side of a copy. Its methods block, and raise Unreachable once the session is interrupted."""

    def __init__(self, channel: Channel) -> None:
        self._channel = channel
        self._sending = threading.Lock()
        self._receiving = threading.Lock()
        self._has_ended = False

    def send(self, frames: Sequence[Frame]) -> None:
        with self._sending:
            if frames and not self._has_ended:
                self._has_ended = frames[-1].kind == Kind.END
                try:
                    self._channel.send(b"".join(frame.encoded() for frame in frames))
                    if self._has_ended:
                        self._channel.send(b"")
                except OSError as error:
                    raise Unreachable(f"the client is gone: {error}") from error

    def batches(self) -> Iterator[list[Frame]]:
        """Yield the client's frames, and acknowledge them. The end of the request's body counts as EOF."""
        reader = FrameReader()
        consumed = 0
        while data := self._receive():
            yield reader.feed(data)
            consumed += len(data)
            if consumed >= WINDOW_BYTES // 4:
                with suppress(Unreachable):  # the bytes that have arrived are still worth keeping
                    self.send([Frame.of(Kind.ACK, {"bytes": consumed})])
                consumed = 0
        yield [Frame(Kind.EOF)]

    def discard_input(self) -> None:
        while self._receive():
            pass

    def _receive(self) -> bytes:
        try:
            with self._receiving:
                return self._channel.receive()
        except OSError as error:
            raise Unreachable(f"the client is gone: {error}") from error


class CopyResponse(Response):
    """Runs `work`, and sends its result or its error as the last frame. `source` is the value of RESUME_HEADER."""

    def __init__(self, work: Callable[[CopyStream], Awaitable[Json]], source: str = "") -> None:
        self._work = work
        self._source = source

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async with _client_channel(scope, receive, send, self._source) as (channel, nursery):
            stream = CopyStream(channel)
            cancel_after(nursery, partial(_beat, stream))
            end = await last_frame(self._work(stream))
            with suppress(Unreachable):
                await in_thread(partial(stream.send, [end]))
                with trio.move_on_after(LINGER_SECONDS):
                    await in_thread(stream.discard_input)


async def _beat(stream: CopyStream) -> None:
    with suppress(Unreachable):
        while True:
            await trio.sleep(HEARTBEAT_SECONDS)
            await in_thread(partial(stream.send, [Frame.of(Kind.ACK, {"bytes": 0})]))


class CopyRelayResponse(RelayResponse):
    """Passes a copy's bytes to and from another node."""

    async def relay(self, answer: PeerAnswer, scope: Scope, receive: Receive, send: Send) -> None:
        source = dict(answer.headers).get(RESUME_HEADER, "")
        with closing(answer.hand_over()) as holder:
            async with _client_channel(scope, receive, send, source) as (client, nursery):
                cancel_after(nursery, partial(in_thread, partial(_pass_input, client, holder)))
                await in_thread(partial(_pass_output, holder, client))
                await trio.sleep(LINGER_SECONDS)


def _pass_input(client: Channel, holder: Channel) -> None:
    """Return when the client has disconnected."""
    with suppress(OSError):
        while True:
            data = client.receive()
            with suppress(OSError):  # the response may still be arriving
                holder.send(data)


def _pass_output(holder: Channel, client: Channel) -> None:
    with suppress(OSError):  # the client notices that END is missing
        while data := holder.receive():
            client.send(data)
    with suppress(OSError):
        client.send(b"")


@asynccontextmanager
async def _client_channel(
    scope: Scope, receive: Receive, send: Send, source: str
) -> AsyncIterator[tuple[Channel, trio.Nursery]]:
    """Start the response. A shutdown, a revocation or any other cancellation closes the channel at once."""
    hand_over: HandOver | None = scope.get(HAND_OVER)
    headers = [("content-type", MEDIA_TYPE), ("connection", "close")]
    if source:
        headers.append((RESUME_HEADER, source))
    if hand_over is not None and PEER_REQUEST in scope:
        headers.append(CHANNEL_HEADER)
    first = await receive()  # the application has already read this, together with the request's JSON
    encoded = [(name.encode(), value.encode()) for name, value in headers]
    await send({"type": "http.response.start", "status": 200, "headers": encoded})
    channel: Channel = _LoopChannel(receive, send)
    if hand_over is not None:
        try:
            channel = own = hand_over()
        except OSError as error:
            raise Unreachable(f"the client is gone: {error}") from error
        if scope["path"].endswith(("/upload", "/stage")):
            own.socket.limit_unacknowledged(UPLOADER_GONE_SECONDS)

    async def close_when_cancelled() -> None:
        with closing(channel):
            await trio.sleep_forever()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(close_when_cancelled)
        cancel_when_interrupted(nursery, scope)
        yield _AfterMessage(first, channel), nursery
        nursery.cancel_scope.cancel()


def _pieces_of(message: Message) -> list[bytes]:
    body = message.get("body", b"")
    return ([body] if body else []) + ([] if message.get("more_body") else [b""])


class _AfterMessage:
    """A Channel with one ASGI message put back."""

    def __init__(self, first: Message, channel: Channel) -> None:
        self._pending = _pieces_of(first)
        self.send = channel.send
        self.close = channel.close
        self._receive = channel.receive

    def receive(self) -> bytes:
        return self._pending.pop(0) if self._pending else self._receive()


class _LoopChannel:
    """A Channel through the event loop."""

    def __init__(self, receive: Receive, send: Send) -> None:
        self._receive = receive
        self._send = send
        self._pending: list[bytes] = []
        self._calls: set[trio.CancelScope] = set()
        self._is_closed = False

    def receive(self) -> bytes:
        while not self._pending:
            message = trio.from_thread.run(self._call, self._receive)
            if message["type"] == "http.disconnect":
                raise ConnectionResetError("the link was closed")
            self._pending = _pieces_of(message)
        return self._pending.pop(0)

    def send(self, data: bytes) -> None:
        message = {"type": "http.response.body", "body": data, "more_body": bool(data)}
        trio.from_thread.run(self._call, partial(self._send, message))

    async def _call[T](self, call: Callable[[], Awaitable[T]]) -> T:
        with trio.CancelScope() as scope:
            self._calls.add(scope)
            try:
                if not self._is_closed:
                    return await call()
            finally:
                self._calls.remove(scope)
        raise ConnectionResetError("the link was closed")

    def close(self) -> None:
        self._is_closed = True
        for scope in self._calls:
            scope.cancel()
