"""Bind the API's sockets and serve HTTP/1.1 on them with hypercorn's protocol classes.

Loopback uses plain HTTP and every other address uses TLS; there is no switch to forget. The sockets are bound before
the rest of the daemon starts, so a port in use is a clean error. hypercorn's own `serve` is not used, because it cannot
limit connections, handle unread bodies and stalled clients, or shut down within a second.
"""

from __future__ import annotations

import errno
import json
import os
import socket
import ssl
import stat
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http import HTTPStatus
from ipaddress import ip_address
from pathlib import Path
from typing import Any, TypeAlias, cast

import h11
import structlog
import trio
from hypercorn.app_wrappers import ASGIWrapper
from hypercorn.config import Config
from hypercorn.events import RawData
from hypercorn.protocol import ProtocolWrapper
from hypercorn.protocol.events import Request
from hypercorn.protocol.h11 import STREAM_ID, H11Protocol
from hypercorn.protocol.http_stream import HTTPStream
from hypercorn.trio.task_group import TaskGroup
from hypercorn.trio.tcp_server import TCPServer
from hypercorn.trio.worker_context import WorkerContext
from hypercorn.typing import ConnectionState
from hypercorn.utils import parse_socket_addr
from msgspec import Struct
from starlette.types import ASGIApp

from gpulayer.model.errors import StorageFailed
from gpulayer.runtime.net.tcp_listener import listen_tcp
from gpulayer.runtime.net.tls import Tls as TlsChannel

log = structlog.get_logger()

# Each connection costs a descriptor and about 30 KB. The limit is per socket, so the local admin always gets in.
CONNECTIONS_MAX = 512
# Applies when the API is reachable from other hosts.
CONNECTIONS_PER_ADDRESS_MAX = 128
# A handshake takes a few round trips, and a slow one occupies a connection slot.
HANDSHAKE_SECONDS_MAX = 5.0
# The time allowed for a request header, including the next one on a kept-alive connection.
HEADER_SECONDS_MAX = 10.0
HEADER_BYTES_MAX = 32 * 1024
# The time that in-flight requests get at shutdown. Streams end at once.
GRACE_SECONDS = 0.8
# Closing a socket with unread input resets the connection, and the client may lose the response (RFC 9112 §9.6).
# Remaining input is therefore discarded, within these bounds.
LINGER_SECONDS = 2.0
LINGER_BYTES_MAX = 256 * 1024 * 1024
BACKLOG = 128
# sockaddr_un holds 108 bytes including the terminating zero (unix(7)).
UNIX_PATH_BYTES_MAX = 107

_BUSY = (
    b"HTTP/1.1 503 Service Unavailable\r\ncontent-type: application/json\r\nretry-after: 1\r\nconnection: close\r\n"
    b"content-length: %d\r\n\r\n%b"
)
_PLAIN = (
    b"HTTP/1.1 400 Bad Request\r\ncontent-type: application/json\r\nconnection: close\r\ncontent-length: %d\r\n\r\n%b"
)

Tls: TypeAlias = Callable[[], ssl.SSLContext]
"""Called for each connection, so that a certificate can change without a restart. The provider caches it."""


# --- the sockets ----------------------------------------------------------------------------------------------------


class BoundSockets(Struct, frozen=True):
    """Listening sockets. Connections wait in the backlog until `serve` starts."""

    unix: socket.socket
    tcp: socket.socket | None
    """None if only the unix socket is served."""

    @property
    def port(self) -> int | None:
        return None if self.tcp is None else cast(int, self.tcp.getsockname()[1])

    @property
    def needs_tls(self) -> bool:
        """Whether other hosts can connect."""
        return self.tcp is not None and not ip_address(self.tcp.getsockname()[0].partition("%")[0]).is_loopback


@contextmanager
def bind_sockets(*, unix_path: Path, host: str, port: int | None) -> Iterator[BoundSockets]:
    """Bind both sockets, and remove the socket file on exit. `port` is 0 for any free port, or None for no TCP.

    If the port is in use, the error names its owner. An existing socket file is treated as stale, because the caller
    holds the data directory's lock.
    """
    tcp = None if port is None else listen_tcp(host, port, BACKLOG, flag="--api-port")
    try:
        unix = _bind_unix(unix_path)
        try:
            yield BoundSockets(unix, tcp)
        finally:
            unix.close()
            try:
                unix_path.unlink(missing_ok=True)
            except OSError as error:
                log.warning("api.socket_file_left", path=str(unix_path), reason=error.strerror)
    finally:
        if tcp is not None:
            tcp.close()


def _bind_unix(path: Path) -> socket.socket:
    bound = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC)
    directory = -1
    try:
        _remove_stale(path)
        address = str(path)
        if len(os.fsencode(address)) > UNIX_PATH_BYTES_MAX:
            directory = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
            address = f"/proc/self/fd/{directory}/{path.name}"
        # bind() creates the file, so only the umask protects it from the start.
        before = os.umask(0o177)
        try:
            bound.bind(address)
        finally:
            os.umask(before)
        bound.listen(BACKLOG)
    except OSError as error:
        bound.close()
        raise StorageFailed(
            f"cannot create the socket {path}: {error.strerror}", hint="choose another directory with --data-dir"
        ) from error
    finally:
        if directory >= 0:
            os.close(directory)
    return bound


def _remove_stale(path: Path) -> None:
    try:
        mode = os.lstat(path).st_mode
    except FileNotFoundError:
        return
    if not stat.S_ISSOCK(mode):
        raise FileExistsError(errno.EEXIST, "a file of that name exists and is not a socket")
    os.unlink(path)


# --- serving --------------------------------------------------------------------------------------------------------


async def serve(
    app_trusted: ASGIApp,
    app_tcp: ASGIApp | None,
    sockets: BoundSockets,
    *,
    shutdown: trio.Event,
    tls: Tls | None = None,
    task_status: trio.TaskStatus[int | None] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Serve until `shutdown` is set, then finish in-flight requests within a second.

    Reports the TCP port to `task_status`. A TCP socket needs `app_tcp`, and one beyond loopback needs `tls`.
    """
    assert tls is not None or not sockets.needs_tls, "TLS is required beyond loopback"
    async with trio.open_nursery() as nursery:
        sides = [_Listener(app_trusted, sockets.unix, shutdown, nursery, None)]
        if sockets.tcp is not None:
            assert app_tcp is not None
            sides.append(_Listener(app_tcp, sockets.tcp, shutdown, nursery, tls if sockets.needs_tls else None))
        accepting = [await nursery.start(side.accept) for side in sides]
        task_status.started(sockets.port)
        await shutdown.wait()
        for scope in accepting:
            scope.cancel()
        for side in sides:
            side.hurry()
            await side.context.terminated.set()
        with trio.move_on_after(GRACE_SECONDS):
            for side in sides:
                await side.wait_for_none()
        for side in sides:
            side.abort()
        nursery.cancel_scope.cancel()


def _config() -> Config:
    config = Config()
    # The application logs request failures in the daemon's own format.
    config.errorlog = None
    config.accesslog = None
    config.include_server_header = False
    config.h11_max_incomplete_size = HEADER_BYTES_MAX
    config.keep_alive_timeout = HEADER_SECONDS_MAX
    config.keep_alive_max_requests = 1_000_000
    return config


class _Listener:
    """One listening socket and its connections."""

    def __init__(
        self, app: ASGIApp, listener: socket.socket, shutdown: trio.Event, nursery: trio.Nursery, tls: Tls | None
    ) -> None:
        self.context = WorkerContext(None)
        self.streams: set[_Stream] = set()
        self._app = ASGIWrapper(cast(Any, app))
        self._config = _config()
        self._listener = listener
        self._nursery = nursery
        self._tls = tls
        self._sources: Counter[str] = Counter()
        self._gone = trio.lowlevel.ParkingLot()
        # Endless streams find this in scope["state"] and end when it is set.
        self._state = ConnectionState({"shutdown": shutdown})

    async def accept(self, *, task_status: trio.TaskStatus[trio.CancelScope]) -> None:
        # trio closes the descriptor that it is given, and the original belongs to the caller.
        listener = trio.SocketListener(trio.socket.from_stdlib_socket(self._listener.dup()))
        with trio.CancelScope() as scope:
            task_status.started(scope)
            # serve_listeners retries after EMFILE and similar errors.
            await trio.serve_listeners(self._handle, [listener], handler_nursery=self._nursery)

    async def _handle(self, connection: trio.SocketStream) -> None:
        source = _source_of(connection)
        if len(self.streams) >= CONNECTIONS_MAX or (
            self._tls is not None and self._sources[source] >= CONNECTIONS_PER_ADDRESS_MAX
        ):
            await _reject(connection, is_plain=self._tls is None)
            return
        stream = _Stream(connection)
        self.streams.add(stream)
        self._sources[source] += 1
        try:
            if self._tls is None or await stream.secure(self._tls()):
                await _Connection(self._app, self._config, self.context, self._state, cast(Any, stream))
        except* (trio.BrokenResourceError, trio.ClosedResourceError, OSError):
            pass  # the client is gone
        except* Exception:
            # A failure on one connection must not end the daemon.
            log.exception("api.connection_failed")
        finally:
            self.streams.discard(stream)
            self._sources[source] -= 1
            if not self._sources[source]:
                del self._sources[source]
            self._gone.unpark_all()
            connection.socket.close()

    async def wait_for_none(self) -> None:
        while self.streams:
            await self._gone.park()

    def hurry(self) -> None:
        for stream in self.streams:
            stream.linger_seconds = 0.1

    def abort(self) -> None:
        for stream in self.streams:
            stream.abort()


def _source_of(connection: trio.SocketStream) -> str:
    try:
        name = connection.socket.getpeername()
    except OSError:
        return ""
    return str(name[0]) if isinstance(name, tuple) else ""


async def _reject(connection: trio.SocketStream, *, is_plain: bool) -> None:
    if is_plain:  # a TLS handshake is too expensive for a refusal
        message = f"the limit of {CONNECTIONS_MAX} open connections has been reached"
        await _send_error(connection, _BUSY, {"code": "unreachable", "message": message, "hint": "try again"})
    connection.socket.close()


async def _send_error(connection: trio.SocketStream, answer: bytes, document: object) -> None:
    body = json.dumps(document).encode()
    with trio.move_on_after(1):
        try:
            await connection.send_all(answer % (len(body), body))
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            pass


class _Stream:
    """A connection for hypercorn's TCPServer that closes without losing its last response and can be aborted.

    hypercorn shields its sends, so a client that never reads would otherwise block the daemon's shutdown.
    """

    def __init__(self, connection: trio.SocketStream) -> None:
        self.linger_seconds = LINGER_SECONDS
        self.is_secure = False
        self._connection = connection
        self._channel: trio.SocketStream | TlsChannel = connection
        """Used for sending and receiving. Closing acts on the underlying connection."""
        self._sending = trio.CancelScope()
        self._aborted = False
        self._closing = False
        self._is_reading = False
        self._peer_ended = trio.Event()
        self._drained_bytes = 0

    @property
    def socket(self) -> trio.socket.SocketType:
        return self._connection.socket

    async def secure(self, context: ssl.SSLContext) -> bool:
        """Perform the TLS handshake, and return whether it succeeded in time."""
        # Clients close without a TLS close_notify, and HTTP framing detects truncation.
        channel = TlsChannel(self._connection, context, server_side=True)
        with trio.move_on_after(HANDSHAKE_SECONDS_MAX):
            try:
                await channel.do_handshake()
                self._channel, self.is_secure = channel, True
            except trio.BrokenResourceError as error:
                if isinstance(error.__cause__, ssl.SSLError) and error.__cause__.reason == "HTTP_REQUEST":
                    message = "this port requires TLS, but the request was plain HTTP"
                    document = {"code": "invalid_request", "message": message, "hint": "use https:// in the URL"}
                    await _send_error(self._connection, _PLAIN, document)
        return self.is_secure

    async def send_all(self, data: bytes) -> None:
        if self._aborted:
            raise trio.BrokenResourceError
        # A cancel scope cannot be reused, so each send gets a new one.
        self._sending = trio.CancelScope()
        with self._sending as scope:
            try:
                await self._channel.send_all(data)
            except trio.BusyResourceError as error:  # hypercorn locks its sends, but not its `send_eof`
                raise trio.BrokenResourceError from error
        if scope.cancelled_caught:
            raise trio.BrokenResourceError

    async def receive_some(self, max_bytes: int) -> bytes:
        self._is_reading = True
        try:
            while True:
                data = bytes(await self._channel.receive_some(max_bytes))
                if not data:
                    self._peer_ended.set()
                if not self._closing:
                    return data
                if not self._goes_on_draining(data):
                    self._peer_ended.set()
                    raise trio.ClosedResourceError
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            self._peer_ended.set()
            raise
        finally:
            self._is_reading = False

    async def send_eof(self) -> None:
        await self._connection.send_eof()

    async def aclose(self) -> None:
        if self._closing:
            return
        self._closing = True
        with trio.move_on_after(self.linger_seconds):
            try:
                await self._connection.send_eof()
                if self._is_reading:
                    await self._peer_ended.wait()
                while not self._peer_ended.is_set() and self._goes_on_draining(
                    bytes(await self._connection.receive_some(65536))
                ):
                    pass
            except (trio.BrokenResourceError, trio.ClosedResourceError, trio.BusyResourceError):
                pass
        self._connection.socket.close()

    def abort(self) -> None:
        self._aborted = True
        self._sending.cancel()
        self._peer_ended.set()
        self._connection.socket.close()

    def _goes_on_draining(self, data: bytes) -> bool:
        self._drained_bytes += len(data)
        return bool(data) and self._drained_bytes <= LINGER_BYTES_MAX


class _Connection(TCPServer):
    """hypercorn's connection, restricted to HTTP/1.1 without upgrades to HTTP/2 or WebSocket."""

    async def run(self) -> None:
        server_stream = cast(Any, self.stream)
        try:
            family = server_stream.socket.family
            client = parse_socket_addr(family, server_stream.socket.getpeername())
            server = parse_socket_addr(family, server_stream.socket.getsockname())
            async with TaskGroup() as task_group:
                self._task_group = task_group
                self.protocol = _Protocol(
                    self.app,
                    self.config,
                    self.context,
                    task_group,
                    ConnectionState(self.state),
                    server_stream.is_secure,
                    client,
                    server,
                    self.protocol_send,
                )
                await self.protocol.initiate()
                await self.idle_task.restart(self._task_group, self._idle_timeout)
                await self._read_data()
                # Otherwise a disconnected client would keep its slot until the header timeout.
                await self.idle_task.stop()
        finally:
            await self._close()


def _has_length(response: h11.Response) -> bool:
    return any(name == b"content-length" for name, _ in response.headers)


def _origin_form(target: bytes) -> bytes:
    """Convert an absolute URL to a path. Servers must accept both forms (RFC 9112 §3.2.2)."""
    scheme, separator, rest = target.partition(b"://")
    if not separator or scheme.lower() not in (b"http", b"https"):
        return target
    return b"/" + rest.partition(b"/")[2]


class _Protocol(ProtocolWrapper):
    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.protocol = _Http1(*arguments)


class _Http1(H11Protocol):
    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._unsent = b""

    async def _send_h11_event(self, event: Any) -> None:
        """Send a header together with its fixed-length body, so that no other task runs between the two."""
        try:
            self._unsent += self.connection.send(event) or b""
        except h11.LocalProtocolError:
            if self.connection.their_state != h11.ERROR:
                raise
            return
        if self._unsent and not (isinstance(event, h11.Response) and _has_length(event)):
            unsent, self._unsent = self._unsent, b""
            await self.send(RawData(data=unsent))

    async def _check_protocol(self, event: h11.Request) -> None:
        """Ignore upgrade requests (RFC 9110 §7.8)."""

    async def _create_stream(self, request: h11.Request) -> None:
        self.stream = HTTPStream(
            self.app,
            self.config,
            self.context,
            self.task_group,
            self.ssl,
            self.client,
            self.server,
            self.stream_send,
            STREAM_ID,
        )
        await self.stream.handle(
            Request(
                stream_id=STREAM_ID,
                headers=list(request.headers),
                http_version=request.http_version.decode(),
                method=request.method.decode("ascii"),
                raw_path=_origin_form(request.target),
                state=self.connection_state,
            )
        )
        self.keep_alive_requests += 1

    async def _send_error_response(self, status_code: int) -> None:
        """Report a protocol error in the API's usual error format."""
        reason = HTTPStatus(status_code).phrase
        hint = f"headers are limited to {HEADER_BYTES_MAX // 1024} KiB" if status_code == 431 else "send HTTP/1.1"
        body = json.dumps(
            {"code": "invalid_request", "message": f"malformed HTTP request: {reason}", "hint": hint}
        ).encode()
        headers = [
            (b"content-type", b"application/json"),
            (b"content-length", str(len(body)).encode()),
            (b"connection", b"close"),
        ]
        await self._send_h11_event(h11.Response(status_code=status_code, headers=headers))
        await self._send_h11_event(h11.Data(data=body))
        await self._send_h11_event(h11.EndOfMessage())
