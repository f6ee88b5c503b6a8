"""Feed the piped input of `gpulayer run` to its command, and find out how much of it the command takes.

In `while read x; do gpulayer run …; done < list`, input that the command leaves belongs to the loop. The pipe therefore
begins with room for one page: it is writable again only when the command has read all of the first piece.
"""

import fcntl
import os
import sys
from contextlib import suppress

from gpulayer.shim import linux
from gpulayer.shim.stream_messages import FIRST_INPUT_BYTES, PAYLOAD_BYTES_MAX, WINDOW_BYTES

_FIONREAD = 0x541B  # the termios module would enlarge every shim


class InputPipe:
    def __init__(self) -> None:
        """Raises OSError."""
        # The shim keeps the run's end too, to count what is left in the pipe.
        self.run_fd, self.fd = os.pipe2(os.O_CLOEXEC)
        os.set_blocking(self.fd, False)
        self._resize(FIRST_INPUT_BYTES)
        self._pending = bytearray()
        self._written = 0
        self._is_read = False
        """Whether the command has taken the first piece."""
        self.has_ended = False

    @property
    def awaits_room(self) -> bool:
        """Whether `write` is to be called once `fd` is writable."""
        awaits_first_read = self._written > 0 and not self._is_read
        return self.fd >= 0 and (bool(self._pending) or awaits_first_read)

    @property
    def is_due_to_close(self) -> bool:
        return self.fd >= 0 and self.has_ended and not self._pending

    def add(self, offset: int, data: bytes) -> None:
        """Take the next piece. One that a reconnected client repeats is ignored, like one beyond the window."""
        is_next = offset == self._written + len(self._pending)
        if is_next and not self.has_ended and len(self._pending) <= WINDOW_BYTES:
            self._pending += data
            self.has_ended = not data

    def write(self) -> int:
        """Fill the pipe. Return how many bytes the client may now forget."""
        if self._written and not self._is_read:
            self._is_read = True
            self._resize(PAYLOAD_BYTES_MAX)
        with suppress(BlockingIOError):
            size = os.write(self.fd, self._pending)
            del self._pending[:size]
            self._written += size
        return self._written if self._is_read else 0

    def close_writer(self) -> None:
        if self.fd >= 0:
            os.close(self.fd)
        self.fd = -1

    def taken_bytes(self) -> int:
        """Return how many bytes the command has read."""
        left = int.from_bytes(fcntl.ioctl(self.run_fd, _FIONREAD, bytes(4)), sys.byteorder)
        return max(0, self._written - left)

    def close(self) -> int:
        """Return how many bytes the command has read."""
        self.close_writer()
        taken = self.taken_bytes()
        os.close(self.run_fd)
        return taken

    def _resize(self, size: int) -> None:
        with suppress(OSError):  # over the user's pipe limit
            fcntl.fcntl(self.fd, linux.F_SETPIPE_SZ, size)
