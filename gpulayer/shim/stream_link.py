"""Deliver a run's output to the client of `gpulayer run`, across reconnections.

    attached --- the connection ends ---> expected --- its time is over ---> gone

A run begins with its client expected, and a client may attach in any state. Unless the client is gone, a full window
holds the run back, as a full pipe would. Afterwards the oldest messages are dropped, and only the log has them.

A connection also ends with any daemon on its path, while the client keeps waiting. So a pipe or a file, which must get
every byte, is awaited for as long as its client would wait, unless a daemon has seen that client leave.
"""

import os
import select
import socket
import time
from collections import deque
from collections.abc import Iterator
from contextlib import suppress

from gpulayer.shim import stream_messages
from gpulayer.shim.stream_messages import MESSAGE_BYTES_MAX, OUTAGE_SECONDS_MAX, REST_NAME, WINDOW_BYTES, Message

# For a terminal, and for a client that has left. It is enough for a restart of the daemon, or to connect again.
LEFT_SECONDS_MAX = 60.0
# A client whose own daemon is up waits for this node's daemon until the attempt is given up, by default after a day.
NODE_OUTAGE_SECONDS_MAX = 24 * 3600.0
# What a message costs in memory beside its bytes.
_OVERHEAD_BYTES = 64
_RECEIVED_AT_ONCE_MAX = 32


class StreamLink:
    def __init__(self, epoll: select.epoll, *, is_exact: bool) -> None:
        """Unless `is_exact`, a client that confirms nothing also counts as gone: its ssh connection may be dead."""
        self._epoll = epoll
        self._is_exact = is_exact
        self._client: socket.socket | None = None
        self._sent: deque[bytes] = deque()
        self._unsent: deque[bytes] = deque()
        self._first_number = 0
        self._kept_bytes = 0
        self._waiting_since = time.monotonic()
        self._is_gone = False
        self._has_left = False
        self._is_relayed = False
        """The client talks to another node's daemon."""
        self._has_daemon = True
        self.is_released = False
        """The client has been told that it may leave, so nothing waits for its return."""

    @property
    def is_full(self) -> bool:
        return self._kept_bytes > WINDOW_BYTES

    @property
    def is_abandoned(self) -> bool:
        return self._is_gone and self._client is None

    @property
    def poll_at(self) -> float | None:
        """The monotonic time at which to call `poll`."""
        is_stalled = self.is_full and not self._is_exact
        if self._is_gone or not (self._client is None or is_stalled):
            return None
        return self._waiting_since + self._seconds_to_wait()

    def _seconds_to_wait(self) -> float:
        if self.is_released and self._client is None:
            return 0.0
        if self._has_left or not self._is_exact:
            return LEFT_SECONDS_MAX
        if self._is_relayed and not self._has_daemon:
            return NODE_OUTAGE_SECONDS_MAX
        return OUTAGE_SECONDS_MAX + LEFT_SECONDS_MAX

    def note_left(self) -> None:
        """Record that the client itself has closed its connection."""
        self._has_left = True

    def poll(self, *, has_daemon: bool) -> None:
        if self._is_relayed and has_daemon and not self._has_daemon:
            self._waiting_since = time.monotonic()  # the client could not connect until now
        self._has_daemon = has_daemon
        if (at := self.poll_at) is not None and time.monotonic() >= at:
            self._is_gone = True
            self._drop_excess()

    def attach(self, fd: int, *, is_relayed: bool) -> None:
        """Keep a copy of a client's socket, in place of any other, and send it all that is unconfirmed."""
        client = socket.fromfd(fd, socket.AF_UNIX, socket.SOCK_SEQPACKET)
        if self._client is not None:
            with suppress(OSError):
                self._client.send(Message(stream_messages.REPLACED).encode(), socket.MSG_NOSIGNAL)
        self._detach()
        self._client = client
        self._is_relayed = is_relayed
        self._is_gone = False
        self._has_left = False
        client.setblocking(False)
        self._epoll.register(client, select.EPOLLIN)
        self.flush()

    def owns(self, fd: int) -> bool:
        return self._client is not None and fd == self._client.fileno()

    def send(self, kind: int, payload: bytes = b"") -> None:
        if self._client is not None and not self._kept_bytes:
            self._waiting_since = time.monotonic()
        number = self._first_number + len(self._sent) + len(self._unsent)
        encoded = Message(kind, number, payload).encode()
        self._unsent.append(encoded)
        self._kept_bytes += len(encoded) + _OVERHEAD_BYTES
        if self._is_gone:
            self._drop_excess()
        self.flush()

    def flush(self) -> None:
        if self._client is None:
            return
        try:
            while self._unsent:
                self._client.send(self._unsent[0], socket.MSG_NOSIGNAL)
                self._sent.append(self._unsent.popleft())
        except BlockingIOError:
            pass
        except OSError:
            self._detach()
            return
        self._epoll.modify(self._client, select.EPOLLIN | (select.EPOLLOUT if self._unsent else 0))

    def receive(self) -> Iterator[Message]:
        """Yield the client's messages, except for its confirmations."""
        for _ in range(_RECEIVED_AT_ONCE_MAX):
            if self._client is None:
                return
            try:
                encoded = self._client.recv(MESSAGE_BYTES_MAX)
            except BlockingIOError:
                return
            except OSError:
                encoded = b""
            message = stream_messages.decode(encoded)
            if not encoded:
                self._detach()
            elif message.kind == stream_messages.CONFIRM:
                self._confirm(message.number)
            else:
                yield message

    def close(self, sandbox: str) -> None:
        """Leave the unconfirmed messages in the sandbox, so that no client keeps the run's GPUs from being freed."""
        self.send(stream_messages.END)
        with suppress(OSError):  # a client that misses END reports that
            fd = os.open(f"{sandbox}/{REST_NAME}", os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
            with open(fd, "wb") as file:
                file.write(stream_messages.join_rest((*self._sent, *self._unsent)))
        self._detach()

    def _confirm(self, number: int) -> None:
        self._waiting_since = time.monotonic()
        self._is_gone = False
        self._has_left = False  # that was an earlier connection
        while self._kept_bytes and self._first_number < number:
            self._drop_oldest()

    def _drop_excess(self) -> None:
        while self.is_full:
            self._drop_oldest()

    def _drop_oldest(self) -> None:
        oldest = (self._sent or self._unsent).popleft()
        self._kept_bytes -= len(oldest) + _OVERHEAD_BYTES
        self._first_number += 1

    def _detach(self) -> None:
        if self._client is not None:
            self._epoll.unregister(self._client)
            self._client.close()
        self._client = None
        self._unsent.extendleft(reversed(self._sent))
        self._sent.clear()
        self._waiting_since = time.monotonic()
