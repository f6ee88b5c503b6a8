"""Continue a connection in threads, so that bulk data stays out of the event loop."""

import os
import socket
import ssl
import struct
import threading
from contextlib import suppress
from typing import NamedTuple, Protocol

from gpulayer.shim.linux import TCP_USER_TIMEOUT

# A client may pause, as after Ctrl-Z.
PAUSE_SECONDS_MAX = 3600.0
PIECE_BYTES = 256 * 1024
_LENGTH = struct.Struct(">I")


class Channel(Protocol):
    """The two bodies of a request. One thread may send while another receives. Both block, and raise OSError."""

    def receive(self) -> bytes:
        """Return more of the incoming body, or nothing at its orderly end."""
        ...

    def send(self, data: bytes) -> None:
        """Send more of the outgoing body. Empty data ends it."""
        ...

    def close(self) -> None:
        """Make the threads' calls fail. The event loop calls this, perhaps more than once."""
        ...


class TlsState(NamedTuple):
    machine: ssl.SSLObject
    incoming: ssl.MemoryBIO
    outgoing: ssl.MemoryBIO


class SharedSocket:
    """A socket for one sending and one receiving thread. The owner of `fd` may only close it from now on."""

    def __init__(self, fd: int, tls: TlsState | None) -> None:
        self._input = socket.socket(fileno=os.dup(fd))
        self._input.settimeout(PAUSE_SECONDS_MAX)
        self._output = self._input.dup()
        self._tls = tls
        self._receiving = threading.Lock()
        self._sending = threading.Lock()
        self._in_tls = threading.Lock()

    def limit_silence(self, seconds: float) -> None:
        self._input.settimeout(seconds)

    def limit_unacknowledged(self, seconds: float) -> None:
        """Fail once the other host has accepted none of the waiting data for this long."""
        if self._output.family != socket.AF_UNIX:
            self._output.setsockopt(socket.IPPROTO_TCP, TCP_USER_TIMEOUT, int(seconds * 1000))

    def send(self, data: bytes) -> None:
        with self._sending:
            if self._tls is not None:
                with self._in_tls:
                    left = memoryview(data)
                    while left:
                        left = left[self._tls.machine.write(left) :]
                    data = self._tls.outgoing.read()
            self._output.sendall(data)

    def receive(self) -> bytes:
        """Return at least one byte."""
        with self._receiving:
            if self._tls is None:
                return self._read()
            data = self._decrypted(self._tls, b"")
            while not data:
                data = self._decrypted(self._tls, self._read())
            return data

    def _read(self) -> bytes:
        if data := self._input.recv(PIECE_BYTES):
            return data
        raise ConnectionResetError("the connection was closed")

    def _decrypted(self, tls: TlsState, data: bytes) -> bytes:
        records = []
        with self._in_tls, suppress(ssl.SSLWantReadError):
            tls.incoming.write(data)
            while record := tls.machine.read(16 * 1024):
                records.append(record)
            if not records:
                raise ConnectionResetError("the TLS session was closed")
        return b"".join(records)

    def close(self) -> None:
        with suppress(OSError):
            self._output.shutdown(socket.SHUT_RDWR)  # the threads now release their locks at once
        with self._sending, self._receiving:
            self._input.close()
            self._output.close()


class PeerChannel:
    """A Channel between two nodes. Each piece follows its length, and an empty piece ends a body."""

    def __init__(self, shared: SharedSocket, received: bytes) -> None:
        self.socket = shared
        self._received = memoryview(received)
        self._left_of_piece = 0

    def receive(self) -> bytes:
        if not self._left_of_piece:
            header = b""
            while len(header) < _LENGTH.size:
                header += self._take(_LENGTH.size - len(header))
            (self._left_of_piece,) = _LENGTH.unpack(header)
        data = self._take(self._left_of_piece) if self._left_of_piece else b""
        self._left_of_piece -= len(data)
        return data

    def _take(self, most: int) -> bytes:
        received = self._received or memoryview(self.socket.receive())
        self._received = received[most:]
        return bytes(received[:most])

    def send(self, data: bytes) -> None:
        self.socket.send(_LENGTH.pack(len(data)) + data)

    def close(self) -> None:
        self.socket.close()
