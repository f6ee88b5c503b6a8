"""Describe this process's standard streams, and write a command's output to them."""

import io
import os
import stat
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, redirect_stderr, suppress
from functools import partial

from gpulayer.cli.run.output_queue import OutputQueue
from gpulayer.cli.run.ssh_session import SshSession, has_lost_reader
from gpulayer.shim.stream_messages import NOTE, STDERR, STDOUT, TERMINAL, Message
from gpulayer.system import console


def own_streams() -> dict[str, object]:
    """Return the fields of StandardStreams."""
    stdout = "terminal" if os.isatty(1) else "pipe"
    if os.isatty(2):
        stderr = "terminal"
    elif os.path.sameopenfile(1, 2):
        stderr = "stdout"  # after 2>&1, one pipe keeps the order
    else:
        stderr = "pipe"
    rows, columns = terminal_size()
    return {"stdin": _input_kind(), "stdout": stdout, "stderr": stderr, "rows": rows, "columns": columns}


def _input_kind() -> str:
    if os.isatty(0):
        return "terminal"
    found = os.fstat(0)
    is_null = stat.S_ISCHR(found.st_mode) and found.st_rdev == os.stat(os.devnull).st_rdev
    return "none" if is_null else "pipe"


def terminal_size() -> tuple[int, int]:
    for fd in (1, 2, 0):
        with suppress(OSError):  # it is no terminal, or has just been closed
            columns, rows = console.size(fd)
            return rows, columns
    return 24, 80


class _Notes(io.StringIO):
    """Stands in for sys.stderr."""

    def __init__(self, write: Callable[[bytes], None]) -> None:
        super().__init__()
        self._write = write

    def write(self, text: str) -> int:
        self._write(text.encode(errors="replace"))
        return len(text)


class OutputWriter:
    """Writes in a thread, so that a reader such as less blocks neither Ctrl-C nor the connection."""

    def __init__(self, wake: Callable[[], None]) -> None:
        self._wake = wake
        self._terminals = [fd for fd in (1, 2, 0) if os.isatty(fd)]
        self._fds = {STDOUT: 1, STDERR: 2, NOTE: 2, TERMINAL: self._terminals[0] if self._terminals else 1}
        self._queue = OutputQueue()
        self.delivered = 0
        """The number of the next message to be written."""
        self.closed: frozenset[int] = frozenset()
        """The kinds of output whose reader is gone."""
        self.failure: OSError | None = None
        self.has_hung_up = False
        self._ssh = SshSession()
        self._is_at_line_start = True
        threading.Thread(target=self._write_all, name="output", daemon=True).start()

    @property
    def has_dropped(self) -> bool:
        """Whether a stalled terminal has missed some output."""
        return self._queue.has_dropped

    def put(self, message: Message) -> None:
        self._queue.put(message)

    def echo(self, keys: bytes) -> None:
        self._queue.put(Message(TERMINAL, -1, keys))

    def flush(self) -> None:
        """Wait until everything has been written. Raises OSError if something could not be."""
        done = threading.Event()
        self._queue.put(done)
        done.wait()
        if self.failure is not None:
            raise self.failure

    def end_line(self) -> None:
        """Make room on the terminal for a message of our own."""
        if not self._is_at_line_start:
            self._write(TERMINAL, b"\n")

    def hang_up(self, *_: object) -> None:
        """Carry on without the terminal or the ssh connection, so that a file still gets all of the output."""
        self.has_hung_up = True
        with open(os.devnull, "r+b") as nothing:
            for fd in (*self._terminals, *filter(has_lost_reader, (1, 2))):
                os.dup2(nothing.fileno(), fd)

    def guarding_notes(self) -> AbstractContextManager[object]:
        """Within the block, our own messages do not end this process once its terminal or ssh connection is gone."""
        if not (self._ssh.is_remote or 2 in self._terminals):
            return nullcontext()
        return redirect_stderr(_Notes(partial(self._write, NOTE)))

    def _write_all(self) -> None:
        while True:
            message = self._queue.get()
            if isinstance(message, threading.Event):
                message.set()
                continue
            if message.kind in self._fds and message.kind not in self.closed:
                self._write(message.kind, message.payload)
            self.delivered = max(self.delivered, message.number + 1)
            self._wake()

    def _write(self, kind: int, data: bytes) -> None:
        fd = self._fds[kind]
        try:
            console.write_all(fd, data)
        except OSError as error:
            has_lost_terminal = not all(map(os.isatty, self._terminals))  # this can precede SIGHUP
            is_first_loss = isinstance(error, ConnectionError) and not self.has_hung_up
            if has_lost_terminal or (is_first_loss and self._ssh.has_dropped()):
                self.hang_up()
            if fd not in self._terminals and not isinstance(error, ConnectionError):
                self.failure = error
            self.closed |= {kind}
        if fd in self._terminals:
            self._is_at_line_start = data.endswith(b"\n")
