"""Non-blocking sockets for the event loop: connections, with or without TLS, and listeners."""

import errno
import math
import os
import select
import socket
import ssl
import struct
from collections.abc import Callable
from contextlib import suppress
from select import EPOLLERR, EPOLLHUP, EPOLLIN, EPOLLOUT
from typing import Any

from gpulayer.gateway.loop import Loop

READ_BYTES = 64 * 1024
# Allows one retransmitted SYN.
CONNECT_SECONDS = 2.5
# A peer whose host is silent for this long is disconnected.
STALL_SECONDS = 60
# So is an HTTP client that takes no data. A slow reader's kernel takes more only when much of its buffer is free.
UNREAD_SECONDS = 300
# Closing a socket with unread input resets it, which can destroy the response. So input is discarded for this long.
LINGER_SECONDS = 2.0

# The third retransmission comes after 1.4 s or more.
RETRANSMISSIONS_MAX = 3

_WOULD_BLOCK = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)
# From struct tcp_info: the retransmissions, the unanswered probes, and the milliseconds since the last ACK.
_SIGNS_OF_LIFE = struct.Struct("2xBB52xI")
_HANGUP = EPOLLHUP | EPOLLERR


class Connection:
    """A stream socket. Subclasses override the callbacks, which `write` never calls.

    For back-pressure, pause the source of the data while `unsent` is not empty, and resume it in `drained`.
    """

    __slots__ = (
        *("_fd", "_is_broken", "_is_finishing", "_is_paused", "_mask", "_opening"),
        *("deadline", "is_closed", "is_cut", "loop", "sock", "unsent"),
    )
    EVENTS_WHILE_PAUSED = 0

    def __init__(
        self, loop: Loop, sock: socket.socket, *, is_connecting: bool = False, has_handshake: bool = True
    ) -> None:
        self.loop = loop
        self.sock = sock
        self._fd = sock.fileno()
        self.unsent = bytearray()
        self.deadline = loop.now + CONNECT_SECONDS if is_connecting else math.inf
        self.is_closed = self._is_paused = self._is_finishing = self._is_broken = False
        self.is_cut = False
        """A write has taken the socket's error, so the end that a read finds next is no clean one."""
        self._opening = is_connecting or (has_handshake and isinstance(sock, ssl.SSLSocket))
        self._mask = EPOLLOUT if is_connecting else EPOLLIN
        loop.add(self._fd, self, self._mask)

    # --- callbacks ---

    def handshake(self) -> None:
        """Continue to open the connection. Raises OSError, including the errors with which TLS waits."""
        if isinstance(self.sock, ssl.SSLSocket):
            self.sock.do_handshake()

    def opened(self) -> None:
        """The connection, including any TLS handshake, is established."""

    def received(self, data: bytes) -> None:
        """Data has arrived."""

    def ended(self) -> None:
        """The peer has closed its side."""
        self.close()

    def drained(self) -> None:
        """All data that had to wait has been sent."""

    def progressed(self) -> None:
        """Some of the data that had to wait has been sent."""

    def closed(self) -> None:
        """The socket was closed, by either side or by an error."""

    def expire(self) -> None:
        self.close()

    # --- operations ---

    @property
    def is_open(self) -> bool:
        """Whether the connection was ever established."""
        return not self._opening

    @property
    def is_closing(self) -> bool:
        return self._is_finishing or self.is_closed

    def is_cut_off(self) -> bool:
        """Return whether the peer's kernel has stopped acknowledging data. That of a busy server does not."""
        try:
            _state, _congestion, retransmissions = self.sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 3)
        except OSError:
            return False
        return retransmissions >= RETRANSMISSIONS_MAX

    def is_host_silent(self) -> bool:
        """Return whether the peer's kernel has answered nothing for STALL_SECONDS.

        TCP_USER_TIMEOUT would also end the connection to a live peer that is not reading, such as a busy server.
        """
        try:
            info = self.sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _SIGNS_OF_LIFE.size)
        except OSError:
            return False
        retransmissions, probes, silent_ms = _SIGNS_OF_LIFE.unpack(info)
        # The probes of a full queue are up to two minutes apart, and one may be on its way.
        return bool(retransmissions + probes > 1 and silent_ms >= STALL_SECONDS * 1000)

    def write(self, data: bytes) -> None:
        if self.unsent or self._opening:
            self.unsent += data
            return
        try:
            sent = self.sock.send(data)
        except _WOULD_BLOCK:
            sent = 0
        except OSError as error:
            self._break(error)
            return
        if sent < len(data):
            self.unsent += memoryview(data)[sent:]
            self._watch()

    def pause(self) -> None:
        if not self._is_paused and not self._is_finishing:
            self._is_paused = True
            self._watch()

    def resume(self) -> None:
        if self._is_paused:
            self._is_paused = False
            self._watch()

    def finish(self) -> None:
        """Send the remaining data, then close. Further input is discarded."""
        if not self.is_closed and not self._is_finishing:
            self._is_finishing = True
            self._is_paused = False
            self.deadline = self.loop.now + UNREAD_SECONDS
            self._flush()

    def shut_down(self) -> None:
        """Close the sending side. Nothing may be unsent."""
        if isinstance(self.sock, ssl.SSLSocket):
            with suppress(OSError, ValueError):
                self.sock.unwrap()  # sends close_notify
        with suppress(OSError):
            self.sock.shutdown(socket.SHUT_WR)

    def reset(self) -> None:
        """Close so that the peer sees an error instead of a complete stream."""
        reset_on_close(self.sock)
        self.close()

    def close(self) -> None:
        if not self.is_closed:
            self.is_closed, self.deadline = True, math.inf
            self.loop.remove(self._fd)
            self.sock.close()
            self.unsent.clear()
            self.closed()

    def detach(self) -> socket.socket:
        """Give up the socket without closing it. Nothing may be unsent."""
        self.is_closed, self.deadline = True, math.inf
        self.loop.poll.unregister(self._fd)
        self.loop.remove(self._fd)
        self.closed()
        return self.sock

    # --- events ---

    def handle(self, events: int) -> None:
        if events != EPOLLIN or self._opening or self._is_paused:
            if self._opening:
                return self._open()
            if events & EPOLLOUT:
                self._flush()
            if self.is_closed or events == EPOLLOUT:
                return None
            if self._is_paused:
                if events & self.EVENTS_WHILE_PAUSED:
                    return self.close()
                # A hang-up cannot be masked, so the rest of the kernel's buffer is read despite the pause.
                if not events & _HANGUP:
                    return None
        try:
            data = self.sock.recv(READ_BYTES)
        except _WOULD_BLOCK:
            return None
        except OSError:
            return self.close()
        if not self._is_finishing:
            return self.received(data) if data else self.ended()
        if not data:
            if self.unsent and not events & _HANGUP:
                self._is_paused = True
                return self._watch()
            self.close()
        return None

    def _open(self) -> None:
        try:
            if error := self.sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                raise OSError(error, os.strerror(error))
            self.handshake()
        except (ssl.SSLWantReadError, ssl.SSLWantWriteError) as blocked:
            self._set_mask(EPOLLIN if isinstance(blocked, ssl.SSLWantReadError) else EPOLLOUT)
        except OSError as error:
            self.failed_to_open(error)
        else:
            self._opening = False
            self.opened()
            if not self.is_closed:
                self._flush()

    def failed_to_open(self, error: OSError) -> None:
        self.close()

    def _flush(self) -> None:
        waiting = len(self.unsent)
        try:
            while self.unsent:
                del self.unsent[: self.sock.send(self.unsent)]
        except _WOULD_BLOCK:
            pass
        except OSError as error:
            self._break(error)
        self._watch()
        if self._is_finishing:
            if not self.unsent:
                self.shut_down()
                self.deadline = self.loop.now + LINGER_SECONDS
            elif len(self.unsent) < waiting:
                self.deadline = self.loop.now + UNREAD_SECONDS
        elif len(self.unsent) < waiting and not self._is_broken:
            self.progressed() if self.unsent else self.drained()

    def _break(self, error: OSError) -> None:
        """Give up on sending. The socket stays open until its hang-up is read, as a response may precede that."""
        # As the first error, EPIPE means that the peer had ended its half before the reset.
        if not self._is_broken and error.errno != errno.EPIPE:
            self.is_cut = True
        self._is_broken = True
        self.unsent.clear()
        with suppress(OSError):
            socket.socket.shutdown(self.sock, socket.SHUT_RDWR)

    def _watch(self) -> None:
        if not self._opening and not self.is_closed:
            if not self._is_paused:
                reading = EPOLLIN
            elif self._is_finishing:
                reading = 0
            else:
                reading = self.EVENTS_WHILE_PAUSED
            self._set_mask(reading | EPOLLOUT if self.unsent else reading)

    def _set_mask(self, mask: int) -> None:
        if mask != self._mask:
            self._mask = mask
            self.loop.poll.modify(self._fd, mask)


class Listener:
    """Passes each accepted socket, and its peer's address, to `accepted`."""

    # Bounds the time for which a flood of connections delays the streams.
    BATCH = 32

    def __init__(self, loop: Loop, sock: socket.socket, accepted: Callable[[socket.socket, Any], None]) -> None:
        self.sock = sock
        self.deadline = math.inf
        self._loop = loop
        self._accepted = accepted
        sock.setblocking(False)
        if sock.family != socket.AF_UNIX:
            tune(sock)  # accepted sockets inherit the options
        loop.add(sock.fileno(), self, EPOLLIN)

    def handle(self, events: int) -> None:
        self._accept(self.BATCH)

    def expire(self) -> None:
        self._loop.poll.modify(self.sock, EPOLLIN)

    def close(self) -> None:
        """Do nothing: the loop calls this after a bug, which must not stop the service. See `stop`."""

    def accept_queued(self) -> None:
        self._accept(socket.SOMAXCONN)

    def stop(self) -> None:
        """Stop listening, after accepting the queued connections, which closing would reset."""
        self.accept_queued()
        self._loop.remove(self.sock.fileno())
        self.sock.close()

    def _accept(self, most: int) -> None:
        for _ in range(most):
            try:
                sock, address = self.sock.accept()
            except BlockingIOError:
                return
            except OSError as error:
                if error.errno in (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM):
                    self._loop.poll.modify(self.sock, 0)
                    self.deadline = self._loop.now
                    return
            else:
                sock.setblocking(False)
                self._accepted(sock, address)


def check_connections(loop: Loop) -> None:
    """Close the connections to silent hosts, and notice the progress of slow readers."""
    for each in loop.handlers():
        if isinstance(each, Connection) and each.is_open:
            if each.is_host_silent():
                each.close()
            elif each.unsent:
                each.handle(EPOLLOUT)  # epoll reports that only when a third of the kernel's buffer is free


def dial(host: str, port: int) -> socket.socket:
    """Begin to connect to an IP address. Raises OSError if that fails at once."""
    sock = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    try:
        tune(sock)
        error = sock.connect_ex((host, port))
        if error not in (0, errno.EINPROGRESS):
            raise OSError(error, os.strerror(error))
    except OSError:
        sock.close()
        raise
    return sock


def reset_on_close(sock: socket.socket, *, resets: bool = True) -> None:
    with suppress(OSError):
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", resets, 0))


def has_final_write(sock: socket.socket, already_read: bytes = b"") -> bool:
    """Return whether the peer has sent data and then ended its half. It may never notice a reset."""
    poll = select.poll()
    poll.register(sock, select.POLLRDHUP)
    with suppress(OSError):
        return bool(poll.poll(0) and (already_read or sock.recv(1, socket.MSG_PEEK)))
    return False


def turn_away(sock: socket.socket) -> None:
    """Refuse a connection that was accepted. After a clean end, its client would take its writes for delivered."""
    reset_on_close(sock)
    sock.close()


def tune(sock: socket.socket) -> None:
    """Send small writes at once, and probe an idle peer."""
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 15)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 5)
