"""Bind the API's sockets and accept connections on them. connection.py serves each one.

Loopback uses plain HTTP and every other address uses TLS; there is no switch to forget. The sockets are bound before
the rest of the daemon starts, so a port in use is a clean error.
"""

import errno
import grp
import os
import socket
import ssl
import stat
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from ipaddress import ip_address
from pathlib import Path
from typing import cast

import structlog
import trio
from msgspec import Struct
from starlette.types import ASGIApp

from gpulayer.api.http.connection import Connection, closing_error
from gpulayer.api.http.local_callers import peer_uid
from gpulayer.model.errors import InvalidRequest, StorageFailed
from gpulayer.model.ids import AttemptId
from gpulayer.runtime.net.tcp_listener import listen_tcp
from gpulayer.runtime.net.tls import Tls as TlsChannel

log = structlog.get_logger()

# Each connection costs a descriptor and about 30 KB. The limit is per socket, so the local admin always gets in.
CONNECTIONS_MAX = 512
# Applies when the API is reachable from other hosts, and to each account at the users' socket.
CONNECTIONS_PER_ADDRESS_MAX = 128
# A handshake takes a few round trips, and a slow one occupies a connection slot.
HANDSHAKE_SECONDS_MAX = 5.0
# The time that in-flight requests get at shutdown. Streams end at once.
GRACE_SECONDS = 0.8
BACKLOG = 128
# sockaddr_un holds 108 bytes including the terminating zero (unix(7)).
UNIX_PATH_BYTES_MAX = 107

type Tls = Callable[[], ssl.SSLContext]
"""Called for each connection, so that a certificate can change without a restart. The provider caches it."""


# --- the sockets ----------------------------------------------------------------------------------------------------


class BoundSockets(Struct, frozen=True):
    """Listening sockets. Connections wait in the backlog until `serve` starts."""

    unix: socket.socket
    tcp: socket.socket | None
    """None if only the unix socket is served."""
    for_users: socket.socket | None = None
    """A second unix socket, outside the private data directory, whose callers have the role `user`."""
    user_gid: int | None = None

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
        with _unix_socket(unix_path) as unix:
            yield BoundSockets(unix, tcp)
    finally:
        if tcp is not None:
            tcp.close()


@contextmanager
def bind_user_socket(path: Path, group: str) -> Iterator[tuple[socket.socket, int]]:
    """Bind the socket that the members of a Unix group can open, and yield it with the group's id."""
    try:
        gid = grp.getgrnam(group).gr_gid
    except KeyError, ValueError:
        hint = "create it with groupadd, or remove the setting"
        raise InvalidRequest(f"user_group: this host has no group {group!r}", hint=hint) from None
    hint = "set user_socket to another path"
    if not path.is_absolute() or not str(path).isprintable() or len(os.fsencode(path)) > UNIX_PATH_BYTES_MAX:
        problem = f"{str(path)!r:.200} is not an absolute path of at most {UNIX_PATH_BYTES_MAX} bytes"
        raise InvalidRequest(f"user_socket: {problem}", hint=hint)
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as probe, suppress(OSError):
        if probe.connect_ex(str(path)) in (0, errno.EAGAIN):  # no lock protects this path
            raise InvalidRequest(f"user_socket: another daemon is listening on {path}", hint=hint)
    with _unix_socket(path, hint) as bound:
        try:
            os.chown(path, -1, gid)
            os.chmod(path, 0o660)
        except OSError as error:
            hint = "run the daemon as root, or as a member of that group"
            raise InvalidRequest(f"user_group: cannot give {path} to {group}: {error.strerror}", hint=hint) from error
        yield bound, gid


@contextmanager
def _unix_socket(path: Path, hint: str = "choose another directory with --data-dir") -> Iterator[socket.socket]:
    bound = _bind_unix(path, hint)
    try:
        yield bound
    finally:
        bound.close()
        try:
            path.unlink(missing_ok=True)
        except OSError as error:
            log.warning("api.socket_file_left", path=str(path), reason=error.strerror)


def _bind_unix(path: Path, hint: str) -> socket.socket:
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
        raise StorageFailed(f"cannot create the socket {path}: {error.strerror}", hint=hint) from error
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
        if sockets.for_users is not None:
            sides.append(_Listener(app_trusted, sockets.for_users, shutdown, nursery, None, user_gid=sockets.user_gid))
        if sockets.tcp is not None:
            assert app_tcp is not None
            sides.append(_Listener(app_tcp, sockets.tcp, shutdown, nursery, tls if sockets.needs_tls else None))
        accepting = [await nursery.start(side.accept) for side in sides]
        task_status.started(sockets.port)
        await shutdown.wait()
        for scope in accepting:
            scope.cancel()
        for side in sides:
            for connection in side.connections:
                connection.stop()
        with trio.move_on_after(GRACE_SECONDS):
            for side in sides:
                await side.wait_for_none()
        for side in sides:
            for connection in side.connections:
                connection.abort()
        nursery.cancel_scope.cancel()


async def serve_job_socket(app: ASGIApp, listener: socket.socket, attempt: AttemptId) -> None:
    """Serve one attempt's own socket until this is cancelled, which also cuts its connections."""
    async with trio.open_nursery() as nursery:
        side = _Listener(app, listener, trio.Event(), nursery, None, attempt=attempt)
        try:
            await nursery.start(side.accept)
            await trio.sleep_forever()
        finally:
            for connection in side.connections:
                connection.abort()  # a cancellation does not interrupt a write


class _Listener:
    """One listening socket and its connections."""

    def __init__(
        self,
        app: ASGIApp,
        listener: socket.socket,
        shutdown: trio.Event,
        nursery: trio.Nursery,
        tls: Tls | None,
        *,
        user_gid: int | None = None,
        attempt: AttemptId | None = None,
    ) -> None:
        self.connections: set[Connection] = set()
        self._app = app
        self._listener = listener
        self._nursery = nursery
        self._tls = tls
        # A job's socket has one caller, whose step needs a connection for each node of its gang.
        self._admits_users = user_gid is not None
        self._sources: Counter[str] = Counter()
        """The connections by address, or by uid."""
        self._gone = trio.lowlevel.ParkingLot()
        # Endless streams find this in scope["state"] and end when it is set.
        self._state = {"shutdown": shutdown, "user_gid": user_gid, "attempt": attempt}

    async def accept(self, *, task_status: trio.TaskStatus[trio.CancelScope]) -> None:
        # trio closes the descriptor that it is given, and the original belongs to the caller.
        listener = trio.SocketListener(trio.socket.from_stdlib_socket(self._listener.dup()))
        with trio.CancelScope() as scope:
            task_status.started(scope)
            # serve_listeners retries after EMFILE and similar errors.
            await trio.serve_listeners(self._handle, [listener], handler_nursery=self._nursery)

    async def _handle(self, stream: trio.SocketStream) -> None:
        source = _source_of(stream)
        state = {**self._state, "source": source}
        if stream.socket.family == socket.AF_UNIX:
            uid = peer_uid(stream.socket)
            source = str(uid)
            state = {**state, "uid": uid}
        if (limit := self._limit_reached(source)) is not None:
            await _reject(stream, limit, is_plain=self._tls is None)
            return
        connection = Connection(stream)
        self.connections.add(connection)
        self._sources[source] += 1
        try:
            tls = None if self._tls is None else await _secured(stream, self._tls())
            if self._tls is None or tls is not None:
                await connection.serve(self._app, state, tls)
        except* trio.BrokenResourceError, trio.ClosedResourceError, OSError:
            pass  # the client is gone
        except* Exception:
            # A failure on one connection must not end the daemon.
            log.exception("api.connection_failed")
        finally:
            self.connections.discard(connection)
            self._sources[source] -= 1
            if not self._sources[source]:
                del self._sources[source]
            self._gone.unpark_all()
            stream.socket.close()

    def _limit_reached(self, source: str) -> int | None:
        if (self._tls is not None or self._admits_users) and self._sources[source] >= CONNECTIONS_PER_ADDRESS_MAX:
            return CONNECTIONS_PER_ADDRESS_MAX
        return CONNECTIONS_MAX if len(self.connections) >= CONNECTIONS_MAX else None

    async def wait_for_none(self) -> None:
        while self.connections:
            await self._gone.park()


def _source_of(connection: trio.SocketStream) -> str:
    try:
        name = connection.socket.getpeername()
    except OSError:
        return ""
    return str(name[0]) if isinstance(name, tuple) else ""


async def _reject(connection: trio.SocketStream, limit: int, *, is_plain: bool) -> None:
    if is_plain:  # a TLS handshake is too expensive for a refusal
        message = f"the limit of {limit} open connections has been reached"
        await _send_error(connection, closing_error(503, "unreachable", message, "try again"))
    connection.socket.close()


async def _send_error(connection: trio.SocketStream, response: bytes) -> None:
    with trio.move_on_after(1), suppress(trio.BrokenResourceError, trio.ClosedResourceError):
        await connection.send_all(response)


async def _secured(connection: trio.SocketStream, context: ssl.SSLContext) -> TlsChannel | None:
    """Perform the TLS handshake. Returns None unless it succeeds in time."""
    # Clients close without a TLS close_notify, and HTTP framing detects truncation.
    channel = TlsChannel(connection, context, server_side=True)
    with trio.move_on_after(HANDSHAKE_SECONDS_MAX):
        try:
            await channel.do_handshake()
        except trio.BrokenResourceError as error:
            if isinstance(error.__cause__, ssl.SSLError) and error.__cause__.reason == "HTTP_REQUEST":
                message = "this port requires TLS, but the request was plain HTTP"
                await _send_error(connection, closing_error(400, "invalid_request", message, "use https:// in the URL"))
        else:
            return channel
    return None
