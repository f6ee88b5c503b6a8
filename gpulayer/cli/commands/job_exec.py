"""gpulayer job exec and job shell."""

from __future__ import annotations

import os
import select
import signal
import termios
import tty
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from typing import Annotated

from cyclopts import Parameter

from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.options import JobOrReplica, job_and_replica
from gpulayer.client.session import Session
from gpulayer.client.sync import open_session
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.session import PAYLOAD_BYTES_MAX, Frame, Kind

# The daemon's user may have nologin as its shell.
_SHELL = ("sh", "-c", "if command -v bash >/dev/null; then exec bash; else exec sh; fi")


def job_exec(
    job: JobOrReplica,
    /,
    *command: str,
    terminal: Annotated[bool, Parameter(name=("--tty", "-t"))] = False,
    connection: Connection = LOCAL,
) -> int:
    """Run a command in a replica: gpulayer job exec JOB[.N] -- CMD ARG…

    It has the replica's directory, environment, GPUs and cgroup, and this command's standard input. It ends with the
    replica, or when this command is interrupted. The exit code is the command's, or 125 if gpulayer has failed.

    Parameters
    ----------
    command
        The program and its arguments. No shell interprets them.
    terminal
        Run it in a terminal, for programs such as top or vim.
    """
    if not command:
        raise InvalidRequest("no command was given", hint=f"put it after --, or use gpulayer job shell {job}")
    return _run(job, command, terminal, connection)


def job_shell(job: JobOrReplica, /, *, connection: Connection = LOCAL) -> int:
    """Open a shell in a replica's directory, environment, GPUs and cgroup.

    It is bash if the node has it, and runs in a terminal if standard input is one. Its processes end when it exits.
    """
    return _run(job, _SHELL, os.isatty(0), connection)


def _run(job: str, command: Sequence[str], has_terminal: bool, connection: Connection) -> int:
    name, replica = job_and_replica(job)
    body: dict[str, object] = {"command": command, "replica": replica}
    if has_terminal:
        body |= {"term": os.environ.get("TERM") or "xterm", **_size()}
    with ExitStack() as stack:
        resized = stack.enter_context(_resizes())
        session = stack.enter_context(closing(open_session(connection.client(), name, "exec", body)))
        if has_terminal and os.isatty(0):
            stack.callback(termios.tcsetattr, 0, termios.TCSADRAIN, termios.tcgetattr(0))
            tty.setraw(0, termios.TCSADRAIN)
        return _relay(session, resized)


def _relay(session: Session, resized: int) -> int:
    has_input = True
    while session.result is None:
        frames, readable = session.poll([resized, 0] if has_input and session.can_send else [resized])
        for frame in frames:
            _write_all(1 if frame.kind == Kind.DATA else 2, frame.payload)
        if resized in readable:
            os.read(resized, 4096)
            session.send(Frame.of(Kind.RESIZE, _size()))
        if 0 in readable:
            data = b""
            with suppress(OSError):
                data = os.read(0, PAYLOAD_BYTES_MAX)
            session.send(Frame(Kind.DATA, data) if (has_input := bool(data)) else Frame(Kind.EOF))
    return int(session.result["exit_code"])


def _write_all(fd: int, data: bytes) -> None:
    while data:
        try:
            data = data[os.write(fd, data) :]
        except BlockingIOError:
            select.select([], [fd], [])


def _size() -> dict[str, int]:
    try:
        columns, rows = os.get_terminal_size(0)
    except OSError:
        columns, rows = 80, 24
    return {"rows": rows, "columns": columns}


@contextmanager
def _resizes() -> Iterator[int]:
    """Provide a descriptor that becomes readable when the terminal is resized. SIGTERM restores the terminal."""
    readable, writable = os.pipe2(os.O_NONBLOCK)
    handlers = {
        signal.SIGWINCH: signal.signal(signal.SIGWINCH, lambda *_: None),
        signal.SIGTERM: signal.signal(signal.SIGTERM, signal.default_int_handler),
    }
    before = signal.set_wakeup_fd(writable, warn_on_full_buffer=False)
    try:
        yield readable
    finally:
        signal.set_wakeup_fd(before)
        for number, handler in handlers.items():
            signal.signal(number, handler)
        os.close(readable)
        os.close(writable)
