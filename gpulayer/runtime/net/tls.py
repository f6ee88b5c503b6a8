"""Run TLS over a socket through memory BIOs, yielding to other tasks only when the socket blocks.

trio.SSLStream yields several times per send, which adds to commit latency. Here, whatever fits in the socket has been
sent when `write` returns. One task may send while another receives.
"""

import os
import socket
import ssl
from contextlib import suppress
from typing import cast

import trio

from gpulayer.runtime.net.channels import SharedSocket, TlsState
from gpulayer.shim.linux import TCP_USER_TIMEOUT

# One socket read takes up to four TLS records.
_SOCKET_BYTES = 64 * 1024
_RECORD_BYTES = 16 * 1024


class Tls:
    """A TLS connection. Raises trio.BrokenResourceError on failure, and trio.ClosedResourceError once closed."""

    def __init__(
        self,
        plain: trio.SocketStream,
        context: ssl.SSLContext,
        *,
        server_side: bool,
        server_hostname: str | None = None,
    ) -> None:
        self.plain = plain
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._machine = context.wrap_bio(
            self._incoming, self._outgoing, server_side=server_side, server_hostname=server_hostname
        )
        self._unsent = memoryview(b"")

    async def do_handshake(self) -> None:
        """Perform the handshake. After a failure, `flush` sends the TLS alert."""
        while True:
            try:
                self._machine.do_handshake()
            except ssl.SSLWantReadError:
                await self.flush()
                await self._fill()
            except ssl.SSLError as error:
                raise trio.BrokenResourceError from error
            else:
                await self.flush()
                return

    @property
    def certificate(self) -> dict[str, object]:
        """The peer's certificate as returned by `getpeercert`; empty if it presented none."""
        return dict(self._machine.getpeercert() or {})

    @property
    def has_unsent(self) -> bool:
        """Whether data is waiting for room in the socket."""
        return bool(self._unsent)

    def write(self, data: bytes) -> None:
        """Queue data and send as much as fits; `flush` sends the rest."""
        left = memoryview(data)
        try:
            while left:
                left = left[self._machine.write(left) :]
        except ssl.SSLError as error:
            raise trio.BrokenResourceError from error
        self._send_some()

    async def flush(self) -> None:
        self._send_some()
        while self._unsent:
            await trio.lowlevel.wait_writable(self._descriptor())
            self._send_some()

    async def send_all(self, data: bytes) -> None:
        """Send as a trio stream does: other tasks always get a turn."""
        await trio.lowlevel.checkpoint()
        self.write(data)
        await self.flush()

    async def receive_some(self, bytes_max: int) -> bytes:
        """Return decrypted data, or b"" if the peer has closed, with or without close_notify."""
        while True:
            if not (self._incoming.pending or self._incoming.eof or self._machine.pending()):
                await self._fill()  # avoids SSLWantReadError, which would double the cost of a short message
            try:
                return self._read(bytes_max)
            except ssl.SSLWantReadError:
                await self._fill()
            except ssl.SSLEOFError:
                return b""
            except ssl.SSLError as error:
                raise trio.BrokenResourceError from error

    def _read(self, bytes_max: int) -> bytes:
        """Decrypt the records that have arrived. Returning them together saves the caller's overhead per record."""
        parts = [self._machine.read(min(bytes_max, _RECORD_BYTES))]
        try:
            while parts[-1] and (bytes_max := bytes_max - len(parts[-1])) and self._incoming.pending > _RECORD_BYTES:
                parts.append(self._machine.read(min(bytes_max, _RECORD_BYTES)))
        except ssl.SSLWantReadError:
            pass
        return b"".join(parts)

    async def _fill(self) -> None:
        await trio.lowlevel.wait_readable(self._descriptor())
        try:
            data = os.read(self._descriptor(), _SOCKET_BYTES)
        except BlockingIOError:
            return
        except OSError as error:
            raise trio.BrokenResourceError from error
        if data:
            self._incoming.write(data)
        else:
            self._incoming.write_eof()

    def _send_some(self) -> None:
        data = self._unsent
        if self._outgoing.pending:
            data = memoryview(bytes(data) + self._outgoing.read())
        if not data:
            return
        try:
            sent = os.write(self._descriptor(), data)
        except BlockingIOError:
            sent = 0
        except OSError as error:
            raise trio.BrokenResourceError from error
        self._unsent = data[sent:] or memoryview(b"")  # an empty slice would keep the buffer alive

    def _descriptor(self) -> int:
        found = self.plain.socket.fileno()
        if found < 0:
            raise trio.ClosedResourceError
        return found

    def shared(self) -> SharedSocket:
        """Like `blocking`, for one sending and one receiving thread."""
        return SharedSocket(self.plain.socket.fileno(), TlsState(self._machine, self._incoming, self._outgoing))

    def blocking(self, timeout_seconds: float) -> BlockingTls:
        """Move the session and its socket to a thread. Nothing may be unsent, and this object becomes unusable."""
        plain = socket.socket(fileno=self.plain.socket.detach())
        plain.settimeout(timeout_seconds)
        return BlockingTls(plain, self._machine, self._incoming, self._outgoing)


class BlockingTls:
    """A TLS session for one thread, which holds the GIL only between records. Raises OSError on any failure."""

    def __init__(
        self, plain: socket.socket, machine: ssl.SSLObject, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO
    ) -> None:
        self._plain = plain
        self._machine = machine
        self._incoming = incoming
        self._outgoing = outgoing
        self._buffer = memoryview(bytearray(4 * _SOCKET_BYTES))

    def send_all(self, data: bytes) -> None:
        left = memoryview(data)
        while left:
            left = left[self._machine.write(left) :]
        self._plain.sendall(self._outgoing.read())

    def receive_exactly(self, into: memoryview) -> None:
        while into:
            try:
                count = cast(int, self._machine.read(len(into), into))
                into = into[count:]
            except ssl.SSLWantReadError:
                self._incoming.write(self._buffer[: (count := self._plain.recv_into(self._buffer))])
            if not count:
                raise ConnectionResetError("the peer has closed the link")

    def set_timeout(self, seconds: float) -> None:
        """Keepalive probes still notice a dead host sooner, unless data is on its way there."""
        self._plain.settimeout(seconds)
        self._plain.setsockopt(socket.IPPROTO_TCP, TCP_USER_TIMEOUT, 0)

    def abort(self) -> None:
        """Make the thread's calls fail. Any thread may call this."""
        with suppress(OSError):
            self._plain.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self._plain.close()
