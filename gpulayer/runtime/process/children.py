"""Have a child process answer one request about a user's files.

Each task of a private sweep needs six such calls, and starting Python for each took longer than a short task. One
server therefore forks the children (child_server.py). It is started by the first call, and ends when it is idle.
"""

import json
import os
import socket
import subprocess
import sys
from contextlib import ExitStack, suppress
from typing import Any, Literal

import trio

from gpulayer.runtime.process.child_env import without_users_modules

IDLE_SECONDS = 30.0
_BUSY_SECONDS = 0.05
_SERVER = "gpulayer.runtime.process.child_server"
_INHERITED = ("PYTHONPATH", "PYTHONHOME", "LD_LIBRARY_PATH", "LANG", "LC_ALL", "LC_CTYPE")


class _Server:
    def __init__(self) -> None:
        self.control, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        self.control.setblocking(False)
        self.used_at = trio.current_time()
        trio.lowlevel.spawn_system_task(self._run, theirs)

    async def _run(self, theirs: socket.socket) -> None:
        """If the server cannot start, or dies, the calls that it has not taken yet find their connections closed."""
        with suppress(OSError), self.control, theirs:
            process = await trio.lowlevel.open_process(
                [sys.executable, "-P", "-m", _SERVER],
                stdin=theirs.fileno(),
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                cwd="/",
                env=without_users_modules({name: os.environ[name] for name in _INHERITED if name in os.environ}),
                start_new_session=True,
            )
            theirs.close()
            while process.returncode is None and trio.current_time() < self.used_at + IDLE_SECONDS:
                with trio.move_on_at(self.used_at + IDLE_SECONDS):
                    await process.wait()
            trio.lowlevel.spawn_system_task(process.wait)  # it exits when `control` is closed


_server: trio.lowlevel.RunVar[_Server | None] = trio.lowlevel.RunVar("child server", None)


async def ask_child(handler: Literal["function", "code"], request: dict[str, Any]) -> Any:
    """Return the child's response. Raises OSError and ValueError. A cancellation kills the child, and does not wait."""
    with ExitStack() as stack:
        ours, theirs = map(stack.enter_context, trio.socket.socketpair())
        lifeline = os.pipe()  # the child dies when this is closed
        for fd in lifeline:
            stack.callback(os.close, fd)
        await _pass_to_server([theirs.fileno(), lifeline[0]])
        theirs.close()
        link = trio.SocketStream(ours)
        # Unlike msgspec, json keeps names that are not UTF-8.
        try:
            await link.send_all(json.dumps([handler, request]).encode() + b"\n")
            return json.loads(b"".join([piece async for piece in link]))
        except trio.BrokenResourceError:
            raise ValueError("the child has not read its request") from None


async def _pass_to_server(fds: list[int]) -> None:
    while True:
        server = _server.get()
        if server is None or server.control.fileno() < 0:
            _server.set(server := _Server())
        server.used_at = trio.current_time()
        with suppress(BlockingIOError):
            socket.send_fds(server.control, [b"c"], fds)
            return
        await trio.sleep(_BUSY_SECONDS)
