"""Send a chat completion to this node's gateway, and stream its answer on as parts."""

import logging
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence

import httpx
import msgspec
import trio
from starlette.requests import Request
from starlette.types import Receive, Scope, Send

from gpulayer.api.http.ndjson import KEEPALIVE, KEEPALIVE_SECONDS, Item, Stream
from gpulayer.wire.api.fields import Json
from gpulayer.wire.api.responses.playground import ChatPart
from gpulayer.wire.chat_events import empty_part, failed_part, part_of_line

LINE_BYTES_MAX = 2**20
SEND_SECONDS_MAX = 10.0
LEFT_CLUSTER_HEADER = "x-gpulayer-left-cluster"


class ChatStream(Stream):
    """The request runs in a task of its own, so that keepalives go out while a model wakes."""

    def __init__(self, request: Request, gateway: str, headers: Mapping[str, str], completion: Json) -> None:
        self._parts, received = trio.open_memory_channel[list[ChatPart]](0)
        self._arguments = (gateway, headers, completion)
        super().__init__(request, _with_keepalives(received))

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(relay, *self._arguments, self._parts)
            await super().__call__(scope, receive, send)
            nursery.cancel_scope.cancel()  # if the client has left, this also ends the model's work


async def _with_keepalives(received: trio.MemoryReceiveChannel[list[ChatPart]]) -> AsyncIterator[Sequence[Item]]:
    while True:
        parts = []
        with trio.move_on_after(KEEPALIVE_SECONDS):
            try:
                parts = await received.receive()
            except trio.EndOfChannel:
                return
        yield [Item.of(each) for each in parts] or KEEPALIVE


async def relay(
    gateway: str, headers: Mapping[str, str], completion: Json, parts: trio.MemorySendChannel[list[ChatPart]]
) -> None:
    """Send the parts of the answer into a channel, and close it. A failure is the last part."""
    client = await trio.to_thread.run_sync(_new_client)  # importing httpx would stall the event loop
    url = f"{gateway}/v1/chat/completions"
    content = msgspec.json.encode(completion)
    async with parts, client:
        try:
            async with client.stream("POST", url, headers=headers, content=content) as response:
                if LEFT_CLUSTER_HEADER in response.headers:
                    await parts.send([{**empty_part(), "left_cluster": True}])
                answer = Answer(response.status_code, response.headers.get("content-type", ""))
                await _send_answer(response, answer, parts)
        except httpx.RemoteProtocolError:
            await parts.send([failed_part("the answer was cut off")])
        except httpx.TransportError:
            await parts.send([failed_part("the connection to the gateway has failed")])


async def _send_answer(response: httpx.Response, answer: Answer, parts: trio.MemorySendChannel[list[ChatPart]]) -> None:
    pieces = response.aiter_raw()
    while not answer.is_over:
        if found := answer.take(await anext(pieces, b"")):
            await parts.send(found)


def _new_client() -> httpx.AsyncClient:
    logging.getLogger("httpx").setLevel(logging.WARNING)  # it would log every request
    return httpx.AsyncClient(
        headers={"Content-Type": "application/json", "Accept-Encoding": "identity"},
        timeout=httpx.Timeout(SEND_SECONDS_MAX, read=None),  # the gateway limits how long it holds a request
        # The connection does not leave this host, and the certificate may be for any name.
        verify=False,
        trust_env=False,
    )


class Answer:
    """Turns the body of a response into parts, without I/O. It is over after the first error."""

    def __init__(self, status: int, content_type: str) -> None:
        self.is_over = False
        self._status = status
        self._is_event_stream = status == 200 and "event-stream" in content_type
        self._pending = b""
        """An unfinished line of the stream, or the body of any other response."""

    def take(self, data: bytes) -> list[ChatPart]:
        """Take the next bytes, which are empty at the end of the body."""
        parts = []
        for part in self._parts_of(data) if data else self._last_parts():
            parts.append(part)
            if part["error"] is not None:
                self.is_over = True
                break
        return parts

    def _parts_of(self, data: bytes) -> Iterator[ChatPart]:
        self._pending += data
        if self._is_event_stream:
            *lines, self._pending = self._pending.split(b"\n")
            yield from filter(None, map(part_of_line, lines))
        if len(self._pending) > LINE_BYTES_MAX:
            yield self._failure()

    def _last_parts(self) -> Iterator[ChatPart]:
        self.is_over = True
        if not self._is_event_stream:
            yield self._failure()
        elif last := part_of_line(self._pending):
            yield last

    def _failure(self) -> ChatPart:
        if self._status == 200:
            return failed_part("the response is not a streamed chat", self._pending)
        return {**failed_part(f"status {self._status}", self._pending), "status": self._status}
