"""Connect this process's terminal and standard streams to a session. This module does not import cyclopts."""

from __future__ import annotations

import os
import select
import signal
import termios
import tty
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

from gpulayer.model.session import PAYLOAD_BYTES_MAX, Frame, Kind

if TYPE_CHECKING:
    from gpulayer.client.session import Session


def relay(session: Session, resized: int) -> int:
    """Copy the standard streams until the session's command has ended, and return its exit code."""
    has_input = True
    while session.result is None:
        frames, readable = session.poll([resized, 0] if has_input and session.can_send else [resized])
        for frame in frames:
            write_all(1 if frame.kind == Kind.DATA else 2, frame.payload)
        if resized in readable:
            send_size(session, resized)
        if 0 in readable:
            data = read_input()
            session.send(Frame(Kind.DATA, data) if (has_input := bool(data)) else Frame(Kind.EOF))
    return int(session.result["exit_code"])


def read_input() -> bytes:
    with suppress(OSError):
        return os.read(0, PAYLOAD_BYTES_MAX)
    return b""


def discard_input() -> None:
    """Drop the keys that have been typed and not read. Piped input is kept."""
    with suppress(termios.error):
        termios.tcflush(0, termios.TCIFLUSH)


def write_all(fd: int, data: bytes) -> None:
    while data:
        try:
            data = data[os.write(fd, data) :]
        except BlockingIOError:
            select.select([], [fd], [])


def send_size(session: Session, resized: int) -> None:
    os.read(resized, 4096)
    session.send(Frame.of(Kind.RESIZE, size()))


def size() -> dict[str, int]:
    try:
        columns, rows = os.get_terminal_size(0)
    except OSError:
        columns, rows = 80, 24
    return {"rows": rows, "columns": columns}


@contextmanager
def raw_mode() -> Iterator[None]:
    """Pass every key on unchanged, if standard input is a terminal."""
    if not os.isatty(0):
        yield
        return
    before = termios.tcgetattr(0)
    try:
        tty.setraw(0, termios.TCSADRAIN)
        yield
    finally:
        with suppress(termios.error):  # the terminal has hung up
            termios.tcsetattr(0, termios.TCSADRAIN, before)


@contextmanager
def resizes() -> Iterator[int]:
    """Provide a descriptor that becomes readable when the terminal is resized. SIGTERM restores the terminal."""
    readable, writable = os.pipe2(os.O_NONBLOCK)
    handlers = {signal.SIGWINCH: signal.signal(signal.SIGWINCH, lambda *_: None)}
    if not callable(signal.getsignal(signal.SIGTERM)):  # a local run has its own handler
        handlers[signal.SIGTERM] = signal.signal(signal.SIGTERM, signal.default_int_handler)
    before = signal.set_wakeup_fd(writable, warn_on_full_buffer=False)
    try:
        yield readable
    finally:
        signal.set_wakeup_fd(before)
        for number, handler in handlers.items():
            signal.signal(number, handler)
        os.close(readable)
        os.close(writable)
