"""TLS on a socket: OpenSSL's machine between two buffers, and nothing that waits unless the socket does.

trio.SSLStream gives way to other tasks several times for each thing that is sent, and a commit waits for that. Here
what the socket has room for is gone when `write` returns. One task may send while another receives.
"""

from __future__ import annotations

import os
import ssl

import trio

# What one read of the socket takes: four records of TLS.
_SOCKET_BYTES = 64 * 1024


class Tls:
    """Errors are trio's: BrokenResourceError from what was wrong, ClosedResourceError after the socket was closed."""

    def __init__(
        self,
        plain: trio.SocketStream,
        context: ssl.SSLContext,
        *,
        server_side: bool,
        server_hostname: str | None = None,
    ) -> None:
        self.plain = plain
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._machine = context.wrap_bio(
            self._incoming, self._outgoing, server_side=server_side, server_hostname=server_hostname
        )
        self._unsent = b""

    async def do_handshake(self) -> None:
        """After one that failed `flush` sends what OpenSSL has to say about it."""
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
        """Of the other end, as the ssl module tells it; empty: it has shown none."""
        return dict(self._machine.getpeercert() or {})

    @property
    def has_unsent(self) -> bool:
        """Whether something waits for room in the socket."""
        return bool(self._unsent)

    def write(self, data: bytes) -> None:
        """Sends what there is room for, behind what was written before; `flush` sends the rest."""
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
            await trio.lowlevel.wait_writable(self.plain.socket)
            self._send_some()

    async def receive_some(self, bytes_max: int) -> bytes:
        """Empty: the other end has closed, with TLS's word for it or without."""
        while True:
            if not (self._incoming.pending or self._incoming.eof or self._machine.pending()):
                await self._fill()  # known without an exception, which costs as much as the rest of a short message
            try:
                return self._machine.read(bytes_max)
            except ssl.SSLWantReadError:
                await self._fill()
            except ssl.SSLEOFError:
                return b""
            except ssl.SSLError as error:
                raise trio.BrokenResourceError from error

    async def _fill(self) -> None:
        await trio.lowlevel.wait_readable(self.plain.socket)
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
        data = self._unsent + self._outgoing.read()
        if not data:
            return
        try:
            sent = os.write(self._descriptor(), data)
        except BlockingIOError:
            sent = 0
        except OSError as error:
            raise trio.BrokenResourceError from error
        self._unsent = data[sent:]

    def _descriptor(self) -> int:
        found = self.plain.socket.fileno()
        if found < 0:
            raise trio.ClosedResourceError
        return found
