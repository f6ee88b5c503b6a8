"""Run a command beside a replica, with pipes or a terminal. shim/keeper.py is its parent process."""

import fcntl
import json
import os
import socket
import struct
import sys
import termios
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, suppress
from pathlib import Path
from types import MappingProxyType
from typing import Any

import trio
from msgspec import Struct
from trio.lowlevel import FdStream

import gpulayer
from gpulayer.model.errors import Refused
from gpulayer.runtime.process.run_pause import RunPause
from gpulayer.runtime.process.run_terminal import RunTerminal
from gpulayer.runtime.watch import Watch
from gpulayer.shim.tree import SESSION_VARIABLE

# The keeper allows a second after SIGHUP, five after SIGKILL, and three for the removal of a container.
KEEPER_SECONDS_MAX = 10.0


class Surroundings(Struct, frozen=True, kw_only=True):
    """Where and how a replica runs."""

    env: Mapping[str, str]
    cwd: str
    cgroup: str | None
    limits: Sequence[object] = ()
    """The groups of shim/limits.py."""
    nofile: tuple[int, int] | None
    port: int | None
    is_over: Callable[[], bool]
    """Whether the run that was alive when this was made has ended, or else the pause between two runs."""
    shim_pid: int | None
    sessions: Watch[int]
    """The number of commands that are running beside the replica."""
    switch: Mapping[str, Any] = {}
    """The fields of the keeper's request that select the replica's account and confinement."""
    in_container: Callable[[Sequence[str], Mapping[str, str], bool], dict[str, Any]] | None = None
    """Returns the keeper's request for a command, its extra variables, and whether it has a terminal."""
    pause: RunPause | None = None
    terminal: RunTerminal | None = None
    """Set for an interactive job."""


class SessionCommand(Struct, frozen=True, kw_only=True):
    stdin: FdStream
    stdout: FdStream
    stderr: FdStream | None
    """None with a terminal."""
    keeper: trio.SocketStream

    def resize(self, rows: int, columns: int) -> None:
        with suppress(OSError, struct.error):
            _set_size(self.stdout.fileno(), rows, columns)

    async def wait(self) -> int:
        """Return the exit code once no process is left. Raises Refused if the command could not be executed."""
        reply = b""
        with suppress(trio.BrokenResourceError):
            async for part in self.keeper:
                reply += part
        result = json.loads(reply or b"{}")
        if "exit_code" not in result:
            text = result.get("error", "the process that supervised the command was killed")
            raise Refused(
                text, hint="the command runs with the replica's PATH, and without a shell", code="bad_command"
            )
        return int(result["exit_code"])


def run_has_ended() -> Refused:
    hint = "see gpulayer job status; to debug a service that keeps restarting, use gpulayer job hold"
    return Refused("the replica's run has ended", hint=hint, code="replica_ended")


@asynccontextmanager
async def run_command(
    argv: Sequence[str],
    where: Surroundings,
    *,
    terminal: tuple[str, int, int] | None,
    env: Mapping[str, str] = MappingProxyType({}),
) -> AsyncIterator[SessionCommand]:
    """Start a command, and end all its processes on exit. `terminal` is TERM, rows and columns. Raises OSError."""
    extra = {**env, SESSION_VARIABLE: "1", **({"TERM": terminal[0]} if terminal else {})}
    if where.is_over():
        raise run_has_ended()
    request: dict[str, Any] = {"argv": argv, "env": {**where.env, **extra}, "cwd": where.cwd, **where.switch}
    if where.in_container is not None:
        request = where.in_container(argv, extra, terminal is not None)
    request |= {"cgroup": where.cgroup, "limits": where.limits, "nofile": where.nofile, "shim": where.shim_pid}
    async with AsyncExitStack() as ours:
        where.sessions.set(where.sessions.value + 1)
        ours.callback(lambda: where.sessions.set(where.sessions.value - 1))

        def owned(fd: int) -> FdStream:
            ours.callback((stream := FdStream(fd)).close)
            return stream

        with ExitStack() as theirs:

            def given(fd: int) -> int:
                theirs.callback(os.close, fd)
                return fd

            if terminal is None:
                reading, writing = os.pipe()
                streams, fds = [owned(writing)], [given(reading)]
                for _ in ("stdout", "stderr"):
                    reading, writing = os.pipe()
                    streams, fds = [*streams, owned(reading)], [*fds, given(writing)]
            else:
                master, slave = os.openpty()
                streams, fds = [owned(master)] * 2, [given(slave)] * 3
                _set_size(master, *terminal[1:])
            near, far = socket.socketpair()
            keeper = trio.SocketStream(trio.socket.from_stdlib_socket(near))
            ours.callback(keeper.socket.close)
            main = Path(gpulayer.__file__).parent / "shim" / "__main__.py"
            process = await trio.lowlevel.open_process(
                [
                    sys.executable,
                    "-I",
                    "-S",
                    str(main),
                    "--fd",
                    str(theirs.enter_context(far).fileno()),
                    "--role",
                    "keeper",
                ],
                stdin=fds[0],
                stdout=fds[1],
                stderr=fds[2],
                pass_fds=[far.fileno()],
                cwd="/",
                # The variable also covers the keeper's children, such as podman's monitor, which clears its own.
                env={
                    SESSION_VARIABLE: "1",
                    **{key: os.environ[key] for key in ("LD_LIBRARY_PATH",) if key in os.environ},
                },
                start_new_session=True,
            )
        try:
            with suppress(trio.BrokenResourceError):
                await keeper.send_all(json.dumps(request).encode() + b"\n")
            yield SessionCommand(
                stdin=streams[0], stdout=streams[1], stderr=None if terminal else streams[2], keeper=keeper
            )
        finally:
            keeper.socket.close()
            with trio.move_on_after(KEEPER_SECONDS_MAX, shield=True):
                await process.wait()


def _set_size(fd: int, rows: int, columns: int) -> None:
    fcntl.ioctl(fd, termios.TIOCSWINSZ, struct.pack("HHHH", rows, columns, 0, 0))
