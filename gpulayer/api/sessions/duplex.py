"""Serve a session (model/jobs/replicas/session.py) on this node, or relay it to the node that has the replica."""

import math
from collections.abc import Awaitable, Callable
from contextlib import suppress

import trio
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.components.peers import PeerAnswer
from gpulayer.api.http.cancellation import cancel_after
from gpulayer.api.http.request_context import WAIT_FOR_REVOCATION
from gpulayer.api.http.to_leader import error_in
from gpulayer.model.errors import GpulayerError, Unreachable
from gpulayer.model.ids import NodeId
from gpulayer.model.jobs.replicas.session import (
    HEARTBEAT_SECONDS,
    MEDIA_TYPE,
    WINDOW_BYTES,
    Frame,
    FrameReader,
    Kind,
    malformed,
)
from gpulayer.wire.api.errors import error_to_json, status_of
from gpulayer.wire.api.fields import Json
from gpulayer.wire.peer.messages import RequestHead

# Closing first could reset the connection and destroy the end of the output, so the client gets this long to close.
LINGER_SECONDS = 5.0
# Closing a relayed session cancels its handler on the other node, which gets this long to see the end of the input.
LEAVING_SECONDS = 1.0
_START = {"type": "http.response.start", "status": 200, "headers": [(b"content-type", MEDIA_TYPE.encode())]}


class Duplex:
    """The node's side of a session."""

    def __init__(self, send: Send) -> None:
        self.on_resize: Callable[[int, int], None] = lambda rows, columns: None
        self.is_disconnected = False
        """The other side has closed the connection."""
        self._send = send
        self._sending = trio.StrictFIFOLock()
        self._put, self._frames = trio.open_memory_channel[Frame | GpulayerError](math.inf)  # the window bounds it
        self._unacknowledged = self._consumed = 0

    async def send(self, *frames: Frame) -> None:
        async with self._sending:
            body = b"".join(frame.encoded() for frame in frames)
            await self._send({"type": "http.response.body", "body": body, "more_body": True})

    async def receive(self) -> Frame:
        """Return the client's next frame. The end of the request's body counts as EOF."""
        if self._consumed >= WINDOW_BYTES // 4:
            self._unacknowledged -= (consumed := self._consumed)
            self._consumed = 0
            await self.send(Frame.of(Kind.ACK, {"bytes": consumed}))
        frame = await self._frames.receive()
        if isinstance(frame, GpulayerError):
            raise frame
        self._consumed += frame.size
        return frame

    async def read(self, receive: Receive) -> None:
        """Queue the client's frames until it disconnects. After an invalid one, discard the rest."""
        reader: FrameReader | None = FrameReader()
        while (message := await receive())["type"] != "http.disconnect":
            try:
                for frame in reader.feed(message.get("body", b"")) if reader else ():
                    self._queue(frame)
                if not message.get("more_body"):
                    self._put.send_nowait(Frame(Kind.EOF))
            except GpulayerError as error:
                reader = None
                self._put.send_nowait(error)
        self.is_disconnected = True

    def _queue(self, frame: Frame) -> None:
        if frame.kind == Kind.RESIZE:
            self.on_resize(*frame.fields(rows=int, columns=int))
            return
        self._unacknowledged += frame.size
        if self._unacknowledged > WINDOW_BYTES:
            raise malformed(f"more than {WINDOW_BYTES} bytes are unacknowledged")
        self._put.send_nowait(frame)


class SessionResponse(Response):
    """Runs `work`, and sends its result or its error as the last frame."""

    def __init__(self, work: Callable[[Duplex], Awaitable[Json]]) -> None:
        self._work = work

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        duplex = Duplex(send)

        async def beat() -> None:
            while True:
                await trio.sleep(HEARTBEAT_SECONDS)
                await duplex.send(Frame.of(Kind.ACK, {"bytes": 0}))

        await send(_START)
        async with trio.open_nursery() as nursery:
            cancel_when_interrupted(nursery, scope)
            cancel_after(nursery, lambda: duplex.read(receive))
            nursery.start_soon(beat)
            await duplex.send(await last_frame(self._work(duplex)))
            await _linger(send)
            nursery.cancel_scope.cancel()


async def last_frame(work: Awaitable[Json]) -> Frame:
    try:
        result = await work
    except* GpulayerError as group:
        error = _first(group)
        result = {"error": error_to_json(error), "status": status_of(error)}
    return Frame.of(Kind.END, result)


class RelayResponse(Response):
    """Passes a session's bytes to and from another node."""

    def __init__(self, node: NodeFacade, owner: NodeId, head: RequestHead, *, reports_leaving: bool = False) -> None:
        """With `reports_leaving`, a client that disconnects ends the input. The owner can tell that from an outage.

        That must not happen where the input goes to a command, which would take a part for the whole.
        """
        self._reports_leaving = reports_leaving
        self._node = node
        self._owner = owner
        self._head = head

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async with self._node.peers.ask(self._owner, self._head) as answer:
            if answer.status != 200:
                raise error_in(b"".join([part async for part in answer.parts()]), answer.status)
            await self.relay(answer, scope, receive, send)

    async def relay(self, answer: PeerAnswer, scope: Scope, receive: Receive, send: Send) -> None:
        await send(_START)
        async with trio.open_nursery() as nursery:
            cancel_when_interrupted(nursery, scope)
            cancel_after(nursery, lambda: self._pass_input(receive, answer))
            with suppress(Unreachable):  # the client notices that END is missing
                async for part in answer.parts():
                    await send({"type": "http.response.body", "body": part, "more_body": True})
            await _linger(send)
            nursery.cancel_scope.cancel()

    async def _pass_input(self, receive: Receive, answer: PeerAnswer) -> None:
        while (message := await receive())["type"] != "http.disconnect":
            with suppress(Unreachable):  # the response may still be arriving
                await answer.send(message.get("body", b""), is_last=not message.get("more_body"))
        if self._reports_leaving:
            with suppress(Unreachable):
                await answer.send(b"", is_last=True)
                await trio.sleep(LEAVING_SECONDS)


async def _linger(send: Send) -> None:
    await send({"type": "http.response.body", "body": b"", "more_body": False})
    await trio.sleep(LINGER_SECONDS)


def cancel_when_interrupted(nursery: trio.Nursery, scope: Scope) -> None:
    cancel_after(nursery, scope["state"]["shutdown"].wait)
    if WAIT_FOR_REVOCATION in scope:
        cancel_after(nursery, scope[WAIT_FOR_REVOCATION])


def _first(group: ExceptionGroup[GpulayerError]) -> GpulayerError:
    first = group.exceptions[0]
    return _first(first) if isinstance(first, ExceptionGroup) else first
