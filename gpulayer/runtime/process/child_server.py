"""The process that forks a child for each call of children.py, so that no call pays for the start of Python.

Standard input is a socket, over which the daemon passes a connection and a pipe for each call. Only the child reads the
request, so this process holds nothing of one user that a later child, under another user's account, would inherit.
"""

import fcntl
import json
import os
import signal
import socket
from contextlib import suppress

from gpulayer.runtime.process import account_child, code_child
from gpulayer.system.imports import finish_imports

# Those of the calls that each task makes. A child imports any other module itself.
_PRELOADED = (
    "gpulayer.files.records.collisions",
    "gpulayer.files.records.start_check",
    "gpulayer.files.records.task_files",
    "gpulayer.files.snapshots.environments",
    "gpulayer.files.snapshots.task_directories",
)
_HANDLERS = {"function": account_child.serve, "code": code_child.serve}


def _die_with(lifeline: int) -> None:
    """Have the kernel kill this process group when the daemon closes the pipe. An account allows no thread for that."""
    fcntl.fcntl(lifeline, fcntl.F_SETOWN, -os.getpid())
    fcntl.fcntl(lifeline, fcntl.F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(lifeline, fcntl.F_SETFL, os.O_ASYNC | os.O_NONBLOCK)
    with suppress(BlockingIOError):
        os.read(lifeline, 1)
        raise EOFError  # it has done so already


def _be_child(connection: int, lifeline: int) -> None:
    """Never returns."""
    os.setsid()
    try:
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)  # whoever has the daemon's socket gets the calls of all users
        for fd in (connection, lifeline):
            os.set_inheritable(fd, False)
        _die_with(lifeline)
        link = socket.socket(fileno=connection)
        link.setblocking(True)
        handler, request = json.loads(link.makefile("rb").readline())
        link.sendall(json.dumps(_HANDLERS[handler](request)).encode())
    finally:
        os.killpg(0, signal.SIGKILL)  # a filter that Git has started may still be running


def main() -> None:
    finish_imports(*_PRELOADED)
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    daemon = socket.socket(fileno=0)
    while fds := socket.recv_fds(daemon, 1, 2)[1]:
        if os.fork() == 0:
            _be_child(*fds)
        for fd in fds:
            os.close(fd)


if __name__ == "__main__":
    main()
