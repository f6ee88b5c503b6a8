"""Read standard input for a command, but consume none of it unless the command reads (shim/stream_input.py)."""

import os
import socket
import stat
from collections import deque
from contextlib import suppress
lazy import ctypes

from gpulayer.shim.stream_messages import FIRST_INPUT_BYTES, INPUT, PAYLOAD_BYTES_MAX, WINDOW_BYTES, Message

_SPLICE_F_NONBLOCK = 2
# Many small pieces must not fill the session's own window, which would hold back confirmations and Ctrl-C.
_UNCONFIRMED_MAX = 1024


class PipedInput:
    def __init__(self) -> None:
        self._mode = os.fstat(0).st_mode
        self._file_start = os.lseek(0, 0, os.SEEK_CUR) if stat.S_ISREG(self._mode) else None
        self._begin()

    def _begin(self) -> None:
        self.unconfirmed: deque[Message] = deque()
        self._sent = 0
        self._taken = 0
        self._peeked = 0
        """The size of the first piece, while that is still in standard input."""
        self.has_ended = False

    @property
    def wants_more(self) -> bool:
        has_room = self._sent - self._taken < WINDOW_BYTES and len(self.unconfirmed) < _UNCONFIRMED_MAX
        return has_room and not self._peeked and not self.has_ended

    def read(self) -> Message | None:
        """Return the next piece. Call this when standard input is readable."""
        try:
            data = os.read(0, PAYLOAD_BYTES_MAX) if self._sent else self._peek()
        except BlockingIOError:
            return None
        except OSError:
            data = b""
        message = Message(INPUT, self._sent, data)
        self.unconfirmed.append(message)
        self._sent += len(data)
        self.has_ended = not data
        return message

    def confirm(self, taken: int) -> None:
        """Record how many bytes the command has taken."""
        self._taken = taken
        if self._peeked and taken:
            with suppress(OSError):
                os.read(0, min(taken, self._peeked))
            self.has_ended = taken < self._peeked  # only the command's end reports a part of this piece
            self._peeked = 0
        while self.unconfirmed:
            oldest = self.unconfirmed[0]
            is_end = not oldest.payload  # nothing confirms it, so every connection repeats it
            if is_end or oldest.number + len(oldest.payload) > taken:
                break
            self.unconfirmed.popleft()

    def rewind(self) -> bool:
        """Begin again, for another attempt. Return False if the earlier one has consumed a part of a pipe."""
        if self._file_start is not None:
            os.lseek(0, self._file_start, os.SEEK_SET)
        elif self._taken:
            return False
        self._begin()
        return True

    def _peek(self) -> bytes:
        if self._file_start is not None:
            data = os.pread(0, FIRST_INPUT_BYTES, self._file_start)
        elif stat.S_ISSOCK(self._mode):
            with socket.socket(fileno=os.dup(0)) as source:
                data = source.recv(FIRST_INPUT_BYTES, socket.MSG_PEEK | socket.MSG_DONTWAIT)
        elif (copy := _copy_of_pipe()) is not None:
            data = copy
        else:
            return os.read(0, FIRST_INPUT_BYTES)  # a device, or the end of a pipe
        self._peeked = len(data)
        return data


def _copy_of_pipe() -> bytes | None:
    """Return the first bytes in standard input through tee(2), or None if it is not a pipe with data."""
    read_fd, write_fd = os.pipe()
    try:
        size = ctypes.CDLL(None).tee(0, write_fd, ctypes.c_size_t(FIRST_INPUT_BYTES), _SPLICE_F_NONBLOCK)
        return os.read(read_fd, size) if size > 0 else None
    finally:
        os.close(read_fd)
        os.close(write_fd)
