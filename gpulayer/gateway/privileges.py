"""Keep root away from the process that parses requests.

A root daemon's worker forks a *monitor*, and then takes a user id that owns nothing. The monitor stays root, reads no
request, and answers only the four calls of `Host`. It exits with its worker, so both outlive the daemon.
"""

import ctypes
import errno
import os
import signal
import socket
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Literal, NoReturn

import msgspec

from gpulayer.gateway.host import DirectHost, Host
from gpulayer.model.errors import Refused
from gpulayer.system.gateway_account import gateway_uid
from gpulayer.system.imports import finish_imports
from gpulayer.system.outbound import host_authorities

_CALL_BYTES_MAX = 64 * 1024
_LENGTH_BYTES = 4
_PR_SET_NO_NEW_PRIVS = 38


class _Call(msgspec.Struct, frozen=True):
    name: Literal["certificate_files", "authorities", "listen", "is_abandoned"]
    env: Mapping[str, str] = {}
    port: int = 0
    is_shared: bool = False


class _Result(msgspec.Struct, frozen=True, kw_only=True):
    files: dict[str, bytes] = {}
    authorities: str = ""
    is_abandoned: bool = False
    os_error: tuple[int | None, str | None, str | None] | None = None
    refusal: str = ""


@contextmanager
def without_root(host: DirectHost, sockets: Sequence[socket.socket]) -> Iterator[Host]:
    """Give up root for good, and provide what replaces `host`. The monitor must not keep the worker's `sockets`."""
    finish_imports()
    if os.geteuid() != 0 or (uid := gateway_uid()) is None:
        yield host
        return
    to_monitor, to_worker = socket.socketpair()
    if (monitor := os.fork()) == 0:
        for sock in (to_monitor, *sockets):
            sock.close()
        _run_monitor(host, to_worker)
    to_worker.close()
    with to_monitor:
        _become(uid)
        yield _HostThroughMonitor(to_monitor)
    os.waitpid(monitor, 0)


def _become(uid: int) -> None:
    ctypes.CDLL(None).prctl(_PR_SET_NO_NEW_PRIVS, *map(ctypes.c_ulong, (1, 0, 0, 0)))
    # The root of a container may have no other ids, or no right to take them.
    with suppress(OSError):
        os.setgroups([])
        os.setresgid(uid, uid, uid)
        os.setresuid(uid, uid, uid)


def _run_monitor(host: DirectHost, link: socket.socket) -> NoReturn:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # the worker finishes its requests first
    try:
        while 0 < (size := int.from_bytes(_read(link, _LENGTH_BYTES))) <= _CALL_BYTES_MAX:
            call = msgspec.msgpack.decode(_read(link, size), type=_Call)
            try:
                _answer(host, call, link)
            except OSError as error:
                _send(link, _Result(os_error=(error.errno, error.strerror, error.filename)))
            except Refused as error:
                _send(link, _Result(refusal=error.message))
    finally:
        os._exit(0)


def _answer(host: DirectHost, call: _Call, link: socket.socket) -> None:
    match call.name:
        case "certificate_files":
            _send(link, _Result(files=host.certificate_files()))
        case "authorities":
            _send(link, _Result(authorities=host_authorities(call.env)))
        case "listen":
            with host.listen(call.port, is_shared=call.is_shared) as listener:
                _send(link, _Result())
                socket.send_fds(link, [b"\0"], [listener.fileno()])
        case "is_abandoned":
            _send(link, _Result(is_abandoned=host.is_abandoned()))


class _HostThroughMonitor:
    """A call blocks, as that of a file would. The daemon replaces a worker that hangs."""

    def __init__(self, link: socket.socket) -> None:
        self._link = link
        self._lock = threading.RLock()  # lookups ask for the CAs from their threads

    def certificate_files(self) -> dict[str, bytes]:
        return self._call(_Call("certificate_files")).files

    def authorities(self, env: Mapping[str, str]) -> str:
        try:
            return self._call(_Call("authorities", env=env)).authorities
        except OSError:
            return ""

    def listen(self, port: int, *, is_shared: bool) -> socket.socket:
        with self._lock:
            self._call(_Call("listen", port=port, is_shared=is_shared))
            _, descriptors, _, _ = socket.recv_fds(self._link, 1, 1)
        if not descriptors:
            raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
        return socket.socket(fileno=descriptors[0])

    def is_abandoned(self) -> bool:
        try:
            return self._call(_Call("is_abandoned")).is_abandoned
        except OSError:
            return True  # the daemon starts a worker with a new monitor

    def _call(self, call: _Call) -> _Result:
        with self._lock:
            _send(self._link, call)
            size = int.from_bytes(_read(self._link, _LENGTH_BYTES))
            result = msgspec.msgpack.decode(_read(self._link, size), type=_Result)
        if result.os_error is not None:
            raise OSError(*result.os_error)
        if result.refusal:
            raise Refused(result.refusal)
        return result


def _send(link: socket.socket, message: _Call | _Result) -> None:
    body = msgspec.msgpack.encode(message)
    link.sendall(len(body).to_bytes(_LENGTH_BYTES) + body)


def _read(link: socket.socket, size: int) -> bytes:
    data = b""
    while len(data) < size:
        if not (more := link.recv(size - len(data))):
            raise OSError(errno.EPIPE, "the other process of this gateway worker has exited")
        data += more
    return data
