"""Connect this process's terminal and standard streams to a session."""

import signal
from collections.abc import Iterator
from contextlib import contextmanager

from gpulayer.model.jobs.replicas.session import PAYLOAD_BYTES_MAX, Frame, Kind
from gpulayer.system import console
from gpulayer.system.console import Wakeups
lazy from gpulayer.client.connecting.session import Session


def relay(session: Session, resized: Wakeups) -> int:
    """Copy the standard streams until the session's command has ended, and return its exit code."""
    has_input = True
    stdin = console.input_descriptor()
    while session.result is None:
        inputs = [resized.descriptor, stdin] if has_input and session.can_send else [resized.descriptor]
        frames, readable = session.poll(inputs)
        for frame in frames:
            console.write_all(1 if frame.kind == Kind.DATA else 2, frame.payload)
        if resized.descriptor in readable:
            send_size(session, resized)
        if stdin in readable:
            data = console.read_input(PAYLOAD_BYTES_MAX)
            session.send(Frame(Kind.DATA, data) if (has_input := bool(data)) else Frame(Kind.EOF))
    return int(session.result["exit_code"])


def send_size(session: Session, resized: Wakeups) -> None:
    resized.read()
    session.send(Frame.of(Kind.RESIZE, size()))


def size() -> dict[str, int]:
    try:
        columns, rows = console.size(0)
    except OSError:
        columns = 80
        rows = 24
    return {"rows": rows, "columns": columns}


@contextmanager
def raw_mode() -> Iterator[None]:
    """Pass every key on unchanged, if standard input is a terminal."""
    if not console.is_terminal(0):
        yield
        return
    restore = console.take_keys("raw")
    try:
        yield
    finally:
        restore()


@contextmanager
def resizes() -> Iterator[Wakeups]:
    """Provide a descriptor that becomes readable when the terminal is resized. SIGTERM restores the terminal."""
    before = signal.getsignal(signal.SIGTERM)
    if not callable(before):  # a local run has its own handler
        signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        with Wakeups() as wakeups:
            yield wakeups
    finally:
        signal.signal(signal.SIGTERM, before)
