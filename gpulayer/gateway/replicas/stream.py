"""Join two connections, so that the programs at their ends see what they would see on a direct one.

The relay of a port (tcp_relay.py) and the far side of a tunnel (tunnel_server.py) both do that with two `StreamEnd`s.

    what one end gets                    what the other end does
    data                                 sends them, and slows the first end down meanwhile
    a clean end                          sends all that it still has, and then ends its own half
    an error, before any clean end       resets

Invariant: a socket resets when it is closed, until the other end's last byte is in the kernel. So no stream looks
complete after a timeout, a refusal, a bug or the death of this process, and none of those needs code of its own.
"""

import fcntl
import socket
import termios
from collections.abc import Callable
from contextlib import suppress

from gpulayer.gateway.connection import Connection, reset_on_close
from gpulayer.gateway.loop import Loop

# How much input is read before the other end exists. Reading shows whether a client has left.
EARLY_BYTES_MAX = 64 * 1024


class StreamEnd(Connection):
    __slots__ = ("early", "has_ended", "on_change", "other", "received_at")

    def __init__(
        self, loop: Loop, sock: socket.socket, on_change: Callable[[], None], *, is_connecting: bool = False
    ) -> None:
        """`on_change` is called when its input has ended, and when it is closed."""
        reset_on_close(sock)
        super().__init__(loop, sock, is_connecting=is_connecting, has_handshake=False)
        self.on_change = on_change
        self.other: StreamEnd | None = None
        self.early = b""
        self.has_ended = False
        """Its peer has ended its half, and we have read all of it."""
        self.received_at = 0.0

    def join(self, other: StreamEnd) -> None:
        """Begin to relay. This end may already have data, and may have ended or been closed."""
        self.other, other.other = other, self
        if self.early:
            other.write(self.early)
            self.early = b""
        if other.unsent:
            self.pause()
        else:
            other.drained()

    def is_sending(self) -> bool:
        """Return whether its peer has yet to take some data, which may already be in our kernel."""
        return not self.is_closed and bool(self.unsent or any(fcntl.ioctl(self.sock, termios.TIOCOUTQ, bytes(4))))

    def received(self, data: bytes) -> None:
        self.received_at = self.loop.now
        other = self.other
        if other is None:
            self.early += data
            if len(self.early) >= EARLY_BYTES_MAX:
                self.pause()
            return
        other.write(data)
        if other.unsent:
            self.pause()

    def drained(self) -> None:
        if self.other is None:
            return
        if self.other.has_ended:
            self.other.pass_on_end()
        else:
            self.other.resume()

    def ended(self) -> None:
        # A paused socket is read only after a hang-up. So a second end is a reset, or both halves have ended.
        if self.has_ended or self.is_cut:
            self.close()
            return
        self.has_ended = True
        self.pause()
        self.pass_on_end()
        self.on_change()

    def closed(self) -> None:
        self.pass_on_end()
        self.on_change()

    def pass_on_end(self) -> None:
        other = self.other
        if other is None:
            return
        if self.has_ended and not other.unsent:
            other.shut_down()
        if self.is_closed and self.has_ended and other.unsent:
            other.finish()
        elif self.is_closed:
            other.close()

    def shut_down(self) -> None:
        reset_on_close(self.sock, resets=False)
        # Also in a tunnel this is a bare FIN. After a close_notify, Python could not decrypt the other half any more.
        with suppress(OSError):
            socket.socket.shutdown(self.sock, socket.SHUT_WR)
