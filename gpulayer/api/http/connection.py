"""Run an ASGI application for each HTTP/1.1 request on one connection.

The connection has one task, which runs the application. Input is read only while that task waits for a request or the
application awaits `receive`, so at most one read is buffered.
"""

import json
import time
from contextlib import suppress
from email.utils import formatdate
from functools import lru_cache
from http import HTTPStatus
from typing import Any
from urllib.parse import unquote

import trio
from starlette.types import ASGIApp, Message, Scope

from gpulayer.api.http.handover import HAND_OVER
from gpulayer.api.http.request_parser import HEADER_BYTES_MAX, ParsedRequest, RequestParser
from gpulayer.runtime.net.channels import SharedSocket
from gpulayer.runtime.net.tls import Tls

# The time allowed for a request header, including the next one on a kept-alive connection.
HEADER_SECONDS_MAX = 10.0
# Closing a socket with unread input resets the connection, and the client may lose the response (RFC 9112 §9.6).
# Remaining input is therefore discarded, within these bounds.
LINGER_SECONDS = 2.0
LINGER_SECONDS_AT_SHUTDOWN = 0.1
LINGER_BYTES_MAX = 256 * 1024 * 1024
_READ_BYTES = 64 * 1024
_GONE = (trio.BrokenResourceError, trio.ClosedResourceError)
_PHRASES = {int(status): status.phrase.encode() for status in HTTPStatus}


class Connection:
    """One client's connection. The caller closes the socket."""

    def __init__(self, plain: trio.SocketStream) -> None:
        self.parser = RequestParser()
        self.is_broken = False
        """Whether nothing more can be sent."""
        self.is_stopping = False
        self._plain = plain
        self._channel: trio.SocketStream | Tls = plain
        self._idle = trio.CancelScope()
        self._sending = trio.StrictFIFOLock()

    async def serve(self, app: ASGIApp, state: dict[str, Any], tls: Tls | None) -> None:
        """Respond to requests until either side ends the connection. `state` becomes part of each scope."""
        self._channel = tls or self._plain
        has_started = False
        while await self._wait_for_request():
            cycle = _RequestCycle(self, self.parser.requests.popleft())
            await app(cycle.scope(state, is_secure=tls is not None), cycle.receive, cycle.send)
            if not cycle.allows_another:
                has_started = cycle.has_started
                break
        if self.parser.error is not None and not has_started:
            await self.write(_malformed(self.parser.error))
        await self._linger()

    def stop(self) -> None:
        """End the connection after the current response."""
        self.is_stopping = True
        self._idle.cancel()

    def abort(self) -> None:
        self.is_broken = True
        self._plain.socket.close()  # wakes the tasks that wait for it

    def hand_over(self) -> SharedSocket:
        """Give the socket to threads. No further request follows."""
        self.is_broken = True
        if isinstance(self._channel, Tls):
            return self._channel.shared()
        return SharedSocket(self._plain.socket.fileno(), None)

    async def read(self) -> bool:
        """Parse more input. Returns False at its end."""
        try:
            data = await self._channel.receive_some(_READ_BYTES)
        except _GONE:
            return False
        self.parser.feed(bytes(data))
        return bool(data)

    async def write(self, data: bytes) -> None:
        """Send all of the data, unless the client is gone. Only `abort` interrupts this, so no chunk is cut."""
        with trio.CancelScope(shield=True):
            try:
                self._sending.acquire_nowait()  # saves a turn of the event loop
            except trio.WouldBlock:
                await self._sending.acquire()
            try:
                await self._channel.send_all(data)
            except _GONE:
                self.abort()
            finally:
                self._sending.release()

    async def _wait_for_request(self) -> bool:
        with trio.move_on_after(HEADER_SECONDS_MAX) as self._idle:
            while not (self.parser.requests or self.parser.error or self.is_stopping) and await self.read():
                pass
        return bool(self.parser.requests) and not self.is_stopping

    async def _linger(self) -> None:
        left = LINGER_BYTES_MAX
        with trio.move_on_after(LINGER_SECONDS_AT_SHUTDOWN if self.is_stopping else LINGER_SECONDS), suppress(*_GONE):
            await self._plain.send_eof()
            while left > 0 and (data := await self._plain.receive_some(_READ_BYTES)):
                left -= len(data)


class _RequestCycle:
    """Adapts one request and its response to ASGI."""

    def __init__(self, connection: Connection, request: ParsedRequest) -> None:
        self.has_started = False
        self._connection = connection
        self._request = request
        self._keeps_alive = request.keeps_alive
        self._has_body = self._is_chunked = self._is_finished = self._is_read = False
        self._has_asked_for_body = False
        self._unsent = b""
        self._receiving: trio.CancelScope | None = None

    @property
    def allows_another(self) -> bool:
        return self._is_finished and self._keeps_alive and self._request.is_complete and not self._connection.is_broken

    def scope(self, state: dict[str, Any], *, is_secure: bool) -> Scope:
        path, _, query = _origin_form(self._request.target).partition(b"?")
        return {
            "type": "http",
            "asgi": {"version": "3.0", "spec_version": "2.1"},
            "http_version": self._request.version,
            "method": self._request.method,
            "scheme": "https" if is_secure else "http",
            "path": unquote(path.decode()),
            "raw_path": path,
            "query_string": query,
            "headers": self._request.headers,
            "state": state,
            HAND_OVER: self._hand_over,
        }

    def _hand_over(self) -> _HttpChannel:
        connection = self._connection
        return _HttpChannel(connection.hand_over(), connection.parser, self._request, self._is_read, self._is_chunked)

    async def receive(self) -> Message:
        """Return more of the body. After its end, wait until the client disconnects or the response is complete."""
        request = self._request
        while not self._is_finished:
            if request.body or (request.is_complete and not self._is_read):
                parts, request.body, self._is_read = request.body, [], request.is_complete
                return {"type": "http.request", "body": b"".join(parts), "more_body": not request.is_complete}
            if not await self._read():
                break
        await trio.lowlevel.checkpoint()
        return {"type": "http.disconnect"}

    async def _read(self) -> bool:
        connection = self._connection
        request = self._request
        if connection.is_broken or (connection.parser.error is not None and not request.is_complete):
            return False
        if request.version == "1.1" and not (request.is_complete or self.has_started or self._has_asked_for_body):
            self._has_asked_for_body = True
            if any(name == b"expect" and value.lower() == b"100-continue" for name, value in request.headers):
                await connection.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        with trio.CancelScope() as self._receiving:
            if connection.parser.requests or connection.parser.error:
                await trio.sleep_forever()  # leave further pipelined requests in the socket
            return await connection.read()
        return False

    async def send(self, message: Message) -> None:
        if message["type"] == "http.response.start":
            self._unsent = self._head(message["status"], message.get("headers", []))
            if self._is_chunked or not self._keeps_alive:  # otherwise, the body follows at once
                await self._flush(b"")
            return
        await trio.lowlevel.checkpoint_if_cancelled()
        if self._is_finished:
            await trio.lowlevel.checkpoint()
            return
        body = message.get("body", b"") if self._has_body else b""
        is_last = not message.get("more_body")
        if self._is_chunked and self._has_body:
            body = (b"%x\r\n%b\r\n" % (len(body), body) if body else b"") + (b"0\r\n\r\n" if is_last else b"")
        self._is_finished = is_last
        await self._flush(body)
        if self._receiving is not None and (is_last or self._connection.is_broken):
            self._receiving.cancel()

    async def _flush(self, data: bytes) -> None:
        data = self._unsent + data
        self._unsent = b""
        self.has_started = True
        await self._connection.write(data)

    def _head(self, status: int, headers: list[tuple[bytes, bytes]]) -> bytes:
        request = self._request
        named = dict(headers)
        lines = [b"HTTP/1.1 %d %b" % (status, _PHRASES.get(status, b"")), *(b"%b: %b" % each for each in headers)]
        lines.append(_date_line(int(time.time())))
        self._has_body = request.method != "HEAD" and status not in (204, 304)
        self._is_chunked = b"content-length" not in named and status not in (204, 304) and request.version == "1.1"
        if self._is_chunked:
            lines.append(b"transfer-encoding: chunked")
        if named.get(b"connection") == b"close":
            self._keeps_alive = False
        elif not self._keeps_alive:
            lines.append(b"connection: close")
        head = b"\r\n".join(lines)
        if not head.count(b"\r") == head.count(b"\n") == len(lines) - 1:
            raise ValueError("a response header contains a line break")
        return head + b"\r\n\r\n"


class _HttpChannel:
    """The rest of a request and of its response, as a Channel."""

    def __init__(
        self, shared: SharedSocket, parser: RequestParser, request: ParsedRequest, is_read: bool, is_chunked: bool
    ) -> None:
        self.socket = shared
        self._parser = parser
        self._request = request
        self._is_read = is_read
        self._is_chunked = is_chunked

    def receive(self) -> bytes:
        while self._is_read:  # until the client disconnects
            self.socket.receive()
        request = self._request
        while not request.body and not request.is_complete:
            if self._parser.error is not None:
                raise ConnectionError("the request's body is malformed")
            self._parser.feed(self.socket.receive())
        data = b"".join(request.body)
        request.body = []
        self._is_read = not data
        return data

    def send(self, data: bytes) -> None:
        self.socket.send(b"%x\r\n%b\r\n" % (len(data), data) if self._is_chunked else data)

    def close(self) -> None:
        self.socket.close()


@lru_cache(maxsize=1)
def _date_line(seconds_utc: int) -> bytes:
    return b"date: " + formatdate(seconds_utc, usegmt=True).encode()


def _origin_form(target: bytes) -> bytes:
    """Convert an absolute URL to a path. Servers must accept both forms (RFC 9112 §3.2.2)."""
    scheme, separator, rest = target.partition(b"://")
    if not separator or scheme.lower() not in (b"http", b"https"):
        return target
    return b"/" + rest.partition(b"/")[2]


def _malformed(status: HTTPStatus) -> bytes:
    hint = f"headers are limited to {HEADER_BYTES_MAX // 1024} KiB" if status == 431 else "check the HTTP syntax"
    return closing_error(status, "invalid_request", f"malformed HTTP request: {status.phrase}", hint)


def closing_error(status: int, code: str, message: str, hint: str) -> bytes:
    """Return a whole response in the API's error format, for a request that does not reach the application."""
    body = json.dumps({"code": code, "message": message, "hint": hint}).encode()
    retry = b"retry-after: 1\r\n" if status == 503 else b""
    head = b"HTTP/1.1 %d %b\r\ncontent-type: application/json\r\n%b" % (status, _PHRASES[status], retry)
    return head + b"connection: close\r\ncontent-length: %d\r\n\r\n%b" % (len(body), body)
