"""The terminal, the standard streams and the signals of a command. windows_console.py has Windows' side."""

import os
import select
import signal
import socket
import stat
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Literal
lazy import _thread
lazy import fcntl
lazy import termios
lazy import tty
lazy from getpass import getpass

if sys.platform == "win32":
    lazy import msvcrt

    from gpulayer.system import windows_console

    # Windows has neither signal, so these are only numbers: the first for `Wakeups`, the second for an exit code.
    RESIZED, HUNG_UP = 28, 1
    LEAVING: tuple[int, ...] = (signal.SIGBREAK,)
    ENDING: tuple[int, ...] = (signal.SIGINT, *LEAVING)
    # Windows itself never sends it.
    NUDGE = signal.SIGTERM
    TERM = "xterm-256color"
else:
    RESIZED = signal.SIGWINCH
    HUNG_UP = signal.SIGHUP
    LEAVING: tuple[int, ...] = (signal.SIGHUP, signal.SIGTERM)
    ENDING: tuple[int, ...] = (signal.SIGINT, *LEAVING, signal.SIGQUIT)
    # SIGINT would not do, because it is ignored in a script's background jobs.
    NUDGE = signal.SIGURG
    TERM = ""


def term() -> str:
    """Return the type of the terminal; empty if it is unknown."""
    return os.environ.get("TERM") or TERM


def is_terminal(fd: int) -> bool:
    if sys.platform == "win32":
        return windows_console.mode_of(fd) is not None  # isatty is also true for NUL
    return os.isatty(fd)


def has_input(seconds: float) -> bool:
    """Return whether the terminal has unread input within this time. In its usual mode, only a whole line counts."""
    if sys.platform == "win32":
        time.sleep(seconds)
        return bool(msvcrt.kbhit())
    readable, _, _ = select.select([0], [], [], seconds)
    return bool(readable)


def size(fd: int) -> tuple[int, int]:
    """Return the columns and rows of the terminal. Raises OSError."""
    if sys.platform == "win32":
        return windows_console.size()
    columns, rows = os.get_terminal_size(fd)
    return columns, rows


def take_keys(mode: Literal["raw", "cbreak"]) -> Callable[[], None]:
    """Deliver each key at once and without echo, and return the function that undoes this. raw includes Ctrl-C."""
    if sys.platform == "win32":
        return windows_console.take_keys(is_raw=mode == "raw")
    before = termios.tcgetattr(0)
    when = termios.TCSADRAIN if mode == "raw" else termios.TCSANOW
    (tty.setraw if mode == "raw" else tty.setcbreak)(0, when)

    def restore() -> None:
        with suppress(termios.error):  # the terminal has hung up
            termios.tcsetattr(0, when, before)

    return restore


def input_descriptor() -> int:
    """Return a descriptor that is readable when `read_input` would not block. Call `take_keys` first, if at all."""
    if sys.platform == "win32":
        return windows_console.input_socket().fileno()
    return 0


def read_input(size_max: int) -> bytes:
    """Read from standard input. Returns nothing at its end, or after an error."""
    with suppress(OSError):
        if sys.platform == "win32":
            return windows_console.input_socket().recv(size_max)
        return os.read(0, size_max)
    return b""


def discard_input() -> None:
    """Drop the keys that have been typed and not read. Piped input is kept."""
    if sys.platform == "win32":
        windows_console.discard_keys()
        return
    with suppress(termios.error):
        termios.tcflush(0, termios.TCIFLUSH)


def has_piped_input() -> bool:
    """Return whether standard input is a pipe with data. Consumes nothing, and raises OSError."""
    if sys.platform == "win32":
        return windows_console.has_piped_input()
    return stat.S_ISFIFO(os.fstat(0).st_mode) and any(fcntl.ioctl(0, termios.FIONREAD, bytes(4)))


def read_hidden_line(prompt: str, size_max: int) -> str:
    """Read a line from the terminal without echo. On macOS, getpass would cut it at 1,024 bytes."""
    if sys.platform == "win32":
        return getpass(prompt)[:size_max]
    line = bytearray()
    restore = take_keys("cbreak")
    try:
        discard_input()
        print(prompt, end="", file=sys.stderr, flush=True)
        while len(line) < size_max and (byte := os.read(0, 1)) not in (b"", b"\n", b"\r", b"\x04"):
            line = line[:-1] if byte in (b"\x7f", b"\b") else line + byte
    finally:
        discard_input()  # the rest of a paste must not reach the shell
        restore()
        print(file=sys.stderr)
    return line.decode(errors="replace")


def write_all(fd: int, data: bytes) -> None:
    """Write to standard output or standard error, without a buffer."""
    if sys.platform == "win32" and is_terminal(fd):
        windows_console.write(fd, data)
        return
    while data:
        try:
            data = data[os.write(fd, data) :]
        except BlockingIOError:  # another program has left it non-blocking
            select.select([], [fd], [])


def nudge_main_thread() -> None:
    """Make the main thread run its handler of NUDGE, also if it is waiting for a socket."""
    if sys.platform == "win32":
        _thread.interrupt_main(NUDGE)
    else:
        signal.pthread_kill(threading.main_thread().ident or 0, NUDGE)


class Wakeups:
    """Within its block, `descriptor` becomes readable at a resize, a handled signal or `wake`. For the main thread."""

    def __init__(self) -> None:
        self._reader, self._writer = socket.socketpair()
        self._writer.setblocking(False)
        self._has_ended = threading.Event()
        self.descriptor = self._reader.fileno()

    def __enter__(self) -> Wakeups:
        self._descriptor_before = signal.set_wakeup_fd(self._writer.fileno(), warn_on_full_buffer=False)
        if sys.platform == "win32":
            windows_console.watch_size(lambda: self.wake(RESIZED), until=self._has_ended)
        else:
            self._handler_before = signal.signal(RESIZED, lambda *_: None)
        return self

    def __exit__(self, *_: object) -> None:
        signal.set_wakeup_fd(self._descriptor_before)
        if sys.platform != "win32":
            signal.signal(RESIZED, self._handler_before)
        self._has_ended.set()
        self._reader.close()
        self._writer.close()

    def wake(self, number: int = 0) -> None:
        """Any thread may call this, also after the block."""
        with suppress(OSError):
            self._writer.send(bytes([number]))

    def read(self) -> set[int]:
        """Return the numbers of the signals that have arrived."""
        return set(self._reader.recv(4096))
