"""Send requests with httpx, on trio or asyncio. Every wait is bounded, and every failure is a GpulayerError.

Each request has its own connection, as in transport.py. Nothing is therefore tied to one event loop, and no request can
meet a connection that the daemon is closing.
"""

import math
import ssl
from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, contextmanager, suppress
from typing import Any

import anyio
import httpx
from anyio.abc import SocketAttribute
from msgspec.structs import replace

from gpulayer.client.connecting.address import Address, UnixSocket
from gpulayer.client.connecting.connection_routes import Route, Routes, wrong_authority
from gpulayer.client.connecting.credential_notices import NOTICES
from gpulayer.client.connecting.http_common import (
    CONNECT_SECONDS_MAX,
    LISTING_REPEATS_MAX,
    RESPONSE_BYTES_MAX,
    RESPONSE_SECONDS_MAX,
    NoResponse,
    connectable,
    document_in,
    encoded,
    error_in,
    expecting_api_response,
    no_response,
    not_connected,
)
from gpulayer.client.connecting.stream import Lines, OutageReporter, StreamLost, StreamState
from gpulayer.client.connecting.transport import Transport, pid_behind
from gpulayer.client.methods.calls import Call, Feed
from gpulayer.model.errors import STILL_LISTING, GpulayerError, PermissionDenied, Unreachable

# Loopback needs no TLS. Without this, httpx would spend 25 ms per request loading the system's certificates.
_NO_TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
_CLOSE_SECONDS_MAX = 1.0


class AsyncTransport:
    """Holds an address and a token, but no connections, so tasks and event loops may share it."""

    def __init__(self, address: Address, token: str | None) -> None:
        self.address = address
        self._token = token
        self._routes = Routes(address, token)

    def blocking(self) -> Transport:
        """Return a blocking transport to the same daemon."""
        return Transport(self.address, self._token)

    async def call[T](self, call: Call[T]) -> T:
        """Send a request and return its result. Raises the error that the response describes."""
        if call.then is not None:
            call = call.then(await self.call(replace(call, then=None)))
        for _ in range(LISTING_REPEATS_MAX):
            try:
                return await self._call_once(call)
            except GpulayerError as error:
                if error.code != STILL_LISTING:
                    raise
        return await self._call_once(call)

    async def _call_once[T](self, call: Call[T]) -> T:
        async with self.open(call, call.path) as response:
            with self._awaiting_response():
                content = await _whole(response, RESPONSE_SECONDS_MAX)
        document: Any = content.decode(errors="replace") if call.is_text else document_in(content, self.address)
        with expecting_api_response(self.address):
            return call.read(document)

    async def follow[T](self, feed: Feed[T], absence: OutageReporter | None) -> AsyncGenerator[T]:
        """Yield the documents of a stream. The connection is closed with the generator."""
        stream = StreamState(feed, feed.seconds, anyio.current_time(), absence)
        while True:
            try:
                async with self.open(feed, stream.path(), stream.read_timeout(anyio.current_time())) as response:
                    stream.opened(anyio.current_time())
                    async with aclosing(_documents(response, stream)) as documents:
                        async for document in documents:
                            stream.got(document)
                            with expecting_api_response(self.address):
                                read, is_last = feed.read(document), feed.is_last(document)
                            yield read
                            if is_last:
                                return
                return
            except Unreachable as error:
                pause_seconds = stream.pause_after(error, anyio.current_time())
            await anyio.sleep(pause_seconds)

    @asynccontextmanager
    async def open(
        self, call: Call[Any] | Feed[Any], path: str, seconds: float = RESPONSE_SECONDS_MAX
    ) -> AsyncGenerator[httpx.Response]:
        """Send a request and yield its successful response, whose connection is closed with the block."""
        async with AsyncExitStack() as stack:
            response = await self._sent(call, path, seconds, stack)
            NOTICES.take(response.headers)
            if response.status_code >= 400:
                with self._awaiting_response():
                    failed = await _whole(response, seconds)
                raise error_in(failed, response.status_code, response.headers.get("gpulayer-version", ""))
            yield response

    async def _sent(
        self, call: Call[Any] | Feed[Any], path: str, seconds: float, stack: AsyncExitStack
    ) -> httpx.Response:
        """Send a request over the first route that connects. `stack` closes the connection."""
        failed: list[GpulayerError] = []
        for route, connect_seconds in self._routes:
            verify = _NO_TLS if route.trust is None else route.context
            request = self._request(route, call, path, connect_seconds)
            try:
                with self._awaiting_response(seconds, route), self._socket_name() as uds:
                    transport = await stack.enter_async_context(httpx.AsyncHTTPTransport(uds=uds, verify=verify))
                    response = await transport.handle_async_request(request)
            except NoResponse:
                raise
            except (PermissionDenied, Unreachable) as error:
                failed.append(error)
                continue
            self._routes.mark_working(route)
            return response
        raise self._routes.best_error(failed)

    async def peer_pid(self) -> int | None:
        """Return the pid of the daemon behind a Unix socket, or None for other addresses."""
        if not isinstance(self.address, UnixSocket):
            return None
        with self._awaiting_response(CONNECT_SECONDS_MAX), connectable(self.address.path) as name:
            async with await anyio.connect_unix(name) as stream:
                return pid_behind(stream.extra(SocketAttribute.raw_socket))

    def _request(self, route: Route, call: Call[Any] | Feed[Any], path: str, connect_seconds: float) -> httpx.Request:
        headers = route.headers | {"Connection": "close"} | (dict(call.headers) if isinstance(call, Call) else {})
        content = None
        if call.body is not None:
            content = encoded(call.body)
            headers["Content-Type"] = "application/json"
        # `target` sends the path unchanged. httpx would normalize `/v1/jobs/..` to `/v1/`.
        extensions = {"target": path.encode("ascii"), "timeout": {"connect": connect_seconds}}
        base = "http://localhost" if isinstance(route.address, UnixSocket) else str(route.address)
        return httpx.Request(call.method, base + path, headers=headers, content=content, extensions=extensions)

    @contextmanager
    def _socket_name(self) -> Iterator[str | None]:
        if isinstance(self.address, UnixSocket):
            with connectable(self.address.path) as name:
                yield name
        else:
            yield None

    @contextmanager
    def _awaiting_response(self, seconds: float = math.inf, route: Route | None = None) -> Iterator[None]:
        """Bound a wait for the daemon, and convert connection failures to GpulayerError."""
        address = self.address if route is None else route.address
        try:
            with anyio.fail_after(seconds):
                yield
        except TimeoutError as error:
            raise no_response(address, in_time=False) from error
        except (httpx.ConnectError, httpx.ConnectTimeout, OSError) as error:
            if route is not None and route.trust is not None and _is_untrusted(error):
                raise wrong_authority(route) from error
            raise not_connected(address, _os_error(error)) from error
        except httpx.TransportError as error:
            raise no_response(address, in_time=True) from error


async def _documents(response: httpx.Response, stream: StreamState) -> AsyncGenerator[Any]:
    """Yield the documents of one connection until the daemon ends the stream."""
    lines = Lines()
    async with _chunks(response) as chunks:
        while True:
            with anyio.move_on_after(stream.read_timeout(anyio.current_time())) as scope:
                try:
                    chunk = await anext(chunks, None)
                except httpx.TransportError as error:
                    raise StreamLost() from error
            if scope.cancelled_caught:
                raise stream.silence(anyio.current_time())
            if chunk is None:
                break
            for document in lines.documents(chunk):
                yield document
        for document in lines.rest():
            yield document


async def _whole(response: httpx.Response, seconds: float) -> bytes:
    """Read the whole body. `seconds` bounds each read, as the socket timeout does in transport.py."""
    parts: list[bytes] = []
    size = 0
    async with _chunks(response) as chunks:
        while True:
            with anyio.fail_after(seconds):
                chunk = await anext(chunks, None)
            if chunk is None:
                break
            size += len(chunk)
            if size > RESPONSE_BYTES_MAX:
                raise httpx.RemoteProtocolError(f"the response exceeds {RESPONSE_BYTES_MAX} bytes")
            parts.append(chunk)
    return b"".join(parts)


@asynccontextmanager
async def _chunks(response: httpx.Response) -> AsyncGenerator[AsyncIterator[bytes]]:
    """Yield an iterator over the body, and close the connection with the block."""
    chunks = response.aiter_raw()
    try:
        yield chunks
    finally:
        # httpx nests generators that do not close each other. Closing the connection and draining them ends them all
        # now, not at garbage collection. This does not wait for the peer, so it is safe after a cancellation.
        with anyio.move_on_after(_CLOSE_SECONDS_MAX, shield=True), suppress(httpx.TransportError):
            await response.extensions["network_stream"].aclose()
            async for _ in chunks:
                pass


def _is_untrusted(error: BaseException) -> bool:
    """Return whether the error is a failed certificate verification."""
    found: BaseException | None = error
    while found is not None and not isinstance(found, ssl.SSLCertVerificationError):
        found = found.__cause__ or found.__context__
    return found is not None


def _os_error(error: BaseException) -> OSError:
    """Return the operating system's error from beneath the libraries' wrappers."""
    found: BaseException | None = error
    while found is not None:
        if isinstance(found, OSError) and found.errno is not None:
            return found
        # trio groups the errors for a host's addresses. There is only one here.
        found = found.exceptions[0] if isinstance(found, BaseExceptionGroup) else found.__cause__ or found.__context__
    return OSError("timed out" if isinstance(error, httpx.ConnectTimeout) else str(error))
