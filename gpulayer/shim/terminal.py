"""Own the terminal of an interactive run, so that it outlives its client and the daemon.

One client at a time is attached, through a socket that carries the raw bytes. A new client replaces the previous one,
whose connection may be dead without anyone knowing yet.

Output is logged only until the first input. A terminal echoes, so any later output may contain a typed secret.
"""

import fcntl
import os
import select
import socket
import struct
import time
from collections.abc import Callable
from contextlib import suppress

from gpulayer.shim import log_format
from gpulayer.shim.log_writer import LogWriter

# How long an idle shell is kept without a client.
UNATTENDED_SECONDS_MAX = 15 * 60.0
# The recent output that a returning client gets.
REPLAY_BYTES = 128 * 1024
# A slow client slows the run down. One that reads nothing for this long misses output instead.
STALL_SECONDS_MAX = 30.0
READ_BYTES = 32 * 1024
# More than the kernel buffers in a terminal.
DRAIN_READS_MAX = 64
_TIOCSWINSZ = 0x5414
_END_OF_INPUT = b"\x04"


class Terminal:
    def __init__(self, epoll: select.epoll, log: LogWriter, run: int, unattended_seconds_max: float | None) -> None:
        """With None, the run is kept without a client. Raises OSError."""
        self._epoll = epoll
        self._log = log
        self._run = run
        self._unattended_seconds_max = unattended_seconds_max
        # The shim keeps the run's end open too, so that the terminal never hangs up.
        self._master, self.run_fd = os.openpty()
        os.set_blocking(self._master, False)
        epoll.register(self._master, select.EPOLLIN)
        self.resize(24, 80)
        self.on_output: Callable[[memoryview], None] | None = None
        self._client: socket.socket | None = None
        self._recent = bytearray()
        self._input = b""
        self._end = self._sent = 0
        """Offsets in the whole output: of the end of `_recent`, and of the client's next byte."""
        self._is_logged = True
        self._is_stalled = False
        self._is_busy = False
        self._since = time.monotonic()
        """When the client last kept up or made progress, or else when it left."""

    @property
    def poll_at(self) -> float | None:
        """The monotonic time at which to call `poll`."""
        if self._client is not None:
            return self._since + STALL_SECONDS_MAX if self._is_held_back else None
        return None if self._unattended_seconds_max is None else self._since + self._unattended_seconds_max

    def poll(self, is_idle: Callable[[], bool]) -> bool:
        """Return True, once, when the run has been idle and without a client for too long."""
        if (at := self.poll_at) is None or time.monotonic() < at:
            return False
        if self._client is None:
            was_busy = self._is_busy
            self._is_busy = not is_idle()
            if was_busy or self._is_busy:
                self._since = time.monotonic()
                return False
            self._unattended_seconds_max = None
            return True
        self._is_stalled = True
        self._watch()
        return False

    def attach(self, fd: int, offset: int) -> int:
        """Keep a copy of a client's socket, and send it the output from `offset`. Return the first offset available."""
        client = socket.fromfd(fd, socket.AF_UNIX, socket.SOCK_STREAM)
        self._detach()
        self._client = client
        client.setblocking(False)
        client.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, READ_BYTES)
        self._epoll.register(client, 0)
        self._sent = min(max(offset, self._end - len(self._recent)), self._end)
        self._watch()
        return self._sent

    def resize(self, rows: int, columns: int) -> None:
        fcntl.ioctl(self._master, _TIOCSWINSZ, struct.pack("HHHH", rows, columns, 0, 0))

    def owns(self, fd: int) -> bool:
        return fd == self._master or (self._client is not None and fd == self._client.fileno())

    def handle(self, fd: int, events: int) -> None:
        if fd == self._master and events & select.EPOLLIN:
            self._read_output()
        elif fd != self._master and events & select.EPOLLIN:
            self._read_input()
        elif fd != self._master and events & (select.EPOLLHUP | select.EPOLLERR):
            self._detach()
        if self._input:
            with suppress(OSError):  # the terminal is full
                self._input = self._input[os.write(self._master, self._input) :]
        self._send()
        self._watch()

    def drain(self) -> None:
        """Read the last output of a process. The socket's larger buffer takes it without waiting for the client."""
        if self._client is not None:
            self._client.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 2 * REPLAY_BYTES)
        for _ in range(DRAIN_READS_MAX):
            self._send()
            if not self._read_output():
                break
        self._watch()

    def close(self) -> None:
        self._detach()
        self._epoll.unregister(self._master)
        os.close(self._master)
        os.close(self.run_fd)

    @property
    def _is_held_back(self) -> bool:
        return self._client is not None and self._sent < self._end and not self._is_stalled

    def _read_output(self) -> bool:
        try:
            data = os.read(self._master, READ_BYTES)
        except OSError:
            return False
        if self._client is not None and self._sent == self._end:
            self._since = time.monotonic()
        self._recent += data
        del self._recent[:-REPLAY_BYTES]
        self._end += len(data)
        if self._is_logged and data:
            self._log.output(log_format.STDOUT, self._run, memoryview(data.replace(b"\r\n", b"\n")))
        if self.on_output is not None:
            self.on_output(memoryview(data))
        return bool(data)

    def _read_input(self) -> None:
        assert self._client is not None
        try:
            data = self._client.recv(READ_BYTES)
        except BlockingIOError:
            return
        except OSError:
            data = b""
        if not data:
            self._detach()
        elif self._is_logged and data.strip(_END_OF_INPUT):
            self._is_logged = False
            text = "the terminal has received input, so its further output is not logged"
            self._log.note(log_format.SUPERVISOR, self._run, text)
        self._input += data

    def _send(self) -> None:
        if self._client is None or self._sent == self._end:
            return
        self._sent = max(self._sent, self._end - len(self._recent))
        try:
            self._sent += self._client.send(self._recent[self._sent - self._end :], socket.MSG_NOSIGNAL)
        except BlockingIOError:
            return
        except OSError:
            self._detach()
        self._since = time.monotonic()
        self._is_stalled = False

    def _watch(self) -> None:
        """Read from either side only while the other keeps up."""
        events = 0 if self._is_held_back else select.EPOLLIN
        if self._input:
            events |= select.EPOLLOUT
        self._epoll.modify(self._master, events)
        if self._client is not None:
            events = 0 if self._input else select.EPOLLIN
            if self._sent < self._end:
                events |= select.EPOLLOUT
            self._epoll.modify(self._client, events)

    def _detach(self) -> None:
        if self._client is not None:
            self._epoll.unregister(self._client)
            self._client.close()
        self._client, self._since, self._is_stalled = None, time.monotonic(), False
