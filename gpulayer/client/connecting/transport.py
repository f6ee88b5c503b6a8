"""Send requests on blocking sockets. Every wait is bounded, and every failure is a GpulayerError.

httpx takes longer to import than most commands take to run. Each request has its own connection, which costs 0.1 ms
locally and leaves nothing to share between threads.
"""

import socket
import struct
import sys
import time
from collections.abc import Callable, Generator, Mapping
from contextlib import closing
from typing import Any, assert_never
lazy import ssl

from msgspec.structs import replace

from gpulayer.client.connecting.address import Address, Loopback, Secure, UnixSocket
from gpulayer.client.connecting.connection_routes import Route, Routes, wrong_authority
from gpulayer.client.connecting.credential_notices import NOTICES
from gpulayer.client.connecting.http_common import (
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
from gpulayer.client.connecting.http_connection import HttpConnection
from gpulayer.client.connecting.stream import Lines, OutageReporter, StreamLost, StreamState
from gpulayer.client.methods.calls import Call, Feed
from gpulayer.model.errors import STILL_LISTING, GpulayerError, PermissionDenied, Unreachable
from gpulayer.system.host import needs_linux

type IdleConnections = list[tuple[HttpConnection, Route]]


class Transport:
    """Holds an address and a token, but no connections, so threads may share it."""

    def __init__(self, address: Address, token: str | None) -> None:
        self.address = address
        self._routes = Routes(address, token)

    @property
    def token(self) -> str:
        return self._routes.token

    def call[T](self, call: Call[T]) -> T:
        """Send a request and return its result. Raises the error that the response describes."""
        if call.then is not None:
            call = call.then(self.call(replace(call, then=None)))
        for _ in range(LISTING_REPEATS_MAX):
            try:
                return self._call_once(call)
            except GpulayerError as error:
                if error.code != STILL_LISTING:
                    raise
        return self._call_once(call)

    def _call_once[T](self, call: Call[T]) -> T:
        opened = self.open(call, call.path)
        try:
            content = opened.read_all(RESPONSE_BYTES_MAX)
        except OSError as error:
            raise self._no_response(error) from error
        finally:
            opened.close()
        document: Any = content.decode(errors="replace") if call.is_text else document_in(content, self.address)
        with expecting_api_response(self.address):
            return call.read(document)

    def follow[T](
        self, feed: Feed[T], absence: OutageReporter | None, on_open: Callable[[socket.socket], None] = lambda _: None
    ) -> Generator[T]:
        """Yield the documents of a stream. The connection is closed with the generator.

        `on_open` gets each connection's socket, which another thread may shut down to interrupt the read.
        """
        stream = StreamState(feed, feed.seconds, time.monotonic(), absence)
        while True:
            try:
                opened = self.open(feed, stream.path(), stream.read_timeout(time.monotonic()))
                stream.opened(time.monotonic())
                on_open(opened.socket)
                with closing(_documents(opened, stream)) as documents:
                    for document in documents:
                        stream.got(document)
                        with expecting_api_response(self.address):
                            read, is_last = feed.read(document), feed.is_last(document)
                        yield read
                        if is_last:
                            return
                return
            except Unreachable as error:
                pause_seconds = stream.pause_after(error, time.monotonic())
            time.sleep(pause_seconds)

    def open(self, call: Call[Any] | Feed[Any], path: str, seconds: float = RESPONSE_SECONDS_MAX) -> HttpConnection:
        """Send a request and return once a successful response has begun. The caller reads and closes it."""
        connection, route = self._connected()
        try:
            connection.socket.settimeout(seconds)
            headers = route.headers | (dict(call.headers) if isinstance(call, Call) else {})
            content = None
            if call.body is not None:
                content = encoded(call.body)
                headers["Content-Type"] = "application/json"
            try:
                status = connection.request(call.method, path, headers, content)
                NOTICES.take(connection.notices)
                if status < 400:
                    return connection
                content = connection.read_all(RESPONSE_BYTES_MAX)
            except OSError as error:
                raise self._no_response(error) from error
        except BaseException:
            connection.close()
            raise
        connection.close()
        raise error_in(content, status, connection.daemon_version)

    def post_bytes(self, path: str, content: bytes, idle: IdleConnections, more_headers: Mapping[str, str]) -> None:
        """Send a binary body on a connection from `idle` or a new one, and leave the connection there for reuse."""
        try:
            connection, route = idle.pop()
        except IndexError:
            connection, route = self._connected()
        try:
            connection.socket.settimeout(RESPONSE_SECONDS_MAX)
            headers = route.headers | {"Content-Type": "application/octet-stream", **more_headers}
            status = connection.request("POST", path, headers, content)
            response = connection.read_all(RESPONSE_BYTES_MAX)
        except OSError as error:
            connection.close()
            raise self._no_response(error) from error
        if connection.is_reusable:
            idle.append((connection, route))
        else:
            connection.close()
        if status >= 400:
            raise error_in(response, status, connection.daemon_version)

    def connect(self) -> tuple[socket.socket, Mapping[str, str]]:
        """Return a new connection to the daemon, and the headers that a request on it needs."""
        connection, route = self._connected()
        return connection.socket, route.headers

    def peer_pid(self) -> int | None:
        """Return the pid of the daemon behind a Unix socket, or None for other addresses."""
        if not isinstance(self.address, UnixSocket):
            return None
        connection, _ = self._connected()
        try:
            return pid_behind(connection.socket)
        finally:
            connection.close()

    def _connected(self) -> tuple[HttpConnection, Route]:
        failed: list[GpulayerError] = []
        for route, seconds in self._routes:
            try:
                connected = _connect(route, seconds)
            except (PermissionDenied, Unreachable) as error:
                failed.append(error)
                continue
            self._routes.mark_working(route)
            return HttpConnection(connected), route
        raise self._routes.best_error(failed)

    def _no_response(self, error: Exception) -> NoResponse:
        return no_response(self.address, in_time=not isinstance(error, TimeoutError))


def pid_behind(connected: socket.socket) -> int | None:
    """Return the pid at the other end of a unix socket (SO_PEERCRED)."""
    if sys.platform != "linux":
        return None
    credentials = connected.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("3i"))
    pid: int = struct.unpack("3i", credentials)[0]
    # 0 means that the process is in another pid namespace.
    return pid or None


def _documents(opened: HttpConnection, stream: StreamState) -> Generator[Any]:
    """Yield the documents of one connection until the daemon ends the stream."""
    lines = Lines()
    try:
        while True:
            opened.socket.settimeout(stream.read_timeout(time.monotonic()))
            try:
                chunk = opened.read_some()
            except TimeoutError:
                raise stream.silence(time.monotonic()) from None
            except OSError as error:
                raise StreamLost() from error
            if not chunk:
                break
            yield from lines.documents(chunk)
        yield from lines.rest()
    finally:
        opened.close()


def _connect(route: Route, seconds: float) -> socket.socket:
    try:
        match route.address:
            case UnixSocket(path=path):
                return _connect_unix(path, seconds)
            case Loopback(host=host, port=port):
                return _connect_tcp(host, port, seconds)
            case Secure():
                return _connect_tls(route, seconds)
            case _:
                assert_never(route.address)
    except OSError as error:
        raise not_connected(route.address, error) from error


def _connect_tcp(host: str, port: int, seconds: float) -> socket.socket:
    connected = socket.create_connection((host, port), timeout=seconds)
    connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connected


def _connect_tls(route: Route, seconds: float) -> socket.socket:
    context = route.context  # report an invalid CA before connecting
    connected = _connect_tcp(*route.endpoint, seconds)
    try:
        return context.wrap_socket(connected, server_hostname=route.endpoint[0])
    except BaseException as error:
        connected.close()
        if isinstance(error, ssl.SSLCertVerificationError):
            raise wrong_authority(route) from error
        raise


def _connect_unix(path: str, seconds: float) -> socket.socket:
    if sys.platform == "win32":
        raise needs_linux("a Unix socket")
    connected = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    connected.settimeout(seconds)
    try:
        with connectable(path) as name:
            connected.connect(name)
        return connected
    except BaseException:
        connected.close()
        raise
