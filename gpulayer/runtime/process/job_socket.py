"""The two sockets of an attempt with `slurm`: the API that its daemon serves to it, and the one for its steps.

    SANDBOX/sockets/                 only the daemon can change it, so binding and chown follow no link of the job
    SANDBOX/sockets/api.sock         $GPULAYER_JOB_SOCKET
    SANDBOX/sockets/runner           the package that runs a Slurm script (files/jobs/slurm_package.py)
    SANDBOX/sockets/steps/           the job's own directory, which the job cannot replace
    SANDBOX/sockets/steps/step.sock  $GPULAYER_STEP_SOCKET, on which the job listens

The sandbox keeps other accounts out. A job's own account, or its container, sees sockets/ through a mount.
"""

import errno
import os
import socket
import stat
from contextlib import ExitStack
from pathlib import Path

import trio

from gpulayer.files.atomic import atomic_write
from gpulayer.files.jobs.slurm_package import slurm_package
from gpulayer.runtime.process.attempt_context import AttemptContext
from gpulayer.shim.account import Account
from gpulayer.shim.linux import O_PATH

_DIRECTORY = "sockets"
_API = "api.sock"
_STEPS = "steps"
_STEP = "step.sock"
_BACKLOG = 128


def socket_directories(context: AttemptContext) -> list[str]:
    """Return the directories to mount for the attempt's account or container."""
    return [str(context.directory / _DIRECTORY)] if context.content.get("slurm") else []


def steps_directory(directory: str) -> str:
    return f"{directory}/{_STEPS}"


def socket_variables(context: AttemptContext) -> dict[str, str]:
    return {
        name: f"{directory}/{path}"
        for directory in socket_directories(context)
        for name, path in (("GPULAYER_JOB_SOCKET", _API), ("GPULAYER_STEP_SOCKET", f"{_STEPS}/{_STEP}"))
    }


class JobSocket:
    """Serves the API to one attempt, if its job asks for that."""

    def __init__(self, context: AttemptContext) -> None:
        self._context = context
        self._serving = trio.CancelScope()

    async def open(self) -> None:
        """Listen, in place of an earlier socket of this or a previous daemon. Raises OSError."""
        context = self._context
        if not context.content.get("slurm"):
            return
        self.close()
        serving = self._serving = trio.CancelScope()
        is_for_any_user = context.runs_as.account is None and "image" in context.content
        listener = await trio.to_thread.run_sync(_bind, context.directory, context.runs_as.account, is_for_any_user)
        context.start_soon(self._serve, listener, serving)

    def close(self) -> None:
        """Stop listening, and cut the open connections."""
        self._serving.cancel()

    async def _serve(self, listener: socket.socket, serving: trio.CancelScope) -> None:
        with listener, serving:
            await self._context.cluster.serve_job(self._context.id, listener)


def _bind(sandbox: Path, account: Account | None, is_for_any_user: bool) -> socket.socket:
    """`is_for_any_user` is for a container, whose image chooses the user. Blocks."""
    directory = sandbox / _DIRECTORY
    for path, mode in ((directory, 0o755), (directory / _STEPS, 0o777 if is_for_any_user else 0o700)):
        path.mkdir(mode=0o700, exist_ok=True)
        path.chmod(mode)
    if not (directory / "runner").exists():
        atomic_write(directory / "runner", slurm_package().encode(), mode=0o644)
    (directory / _API).unlink(missing_ok=True)
    with ExitStack() as on_error:
        listener = on_error.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK))
        fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
        try:
            listener.bind(f"/proc/self/fd/{fd}/{_API}")  # the whole path may exceed 108 bytes
        finally:
            os.close(fd)
        (directory / _API).chmod(0o666 if is_for_any_user else 0o600)
        if account is not None:
            for name in (_API, _STEPS):
                os.chown(directory / name, account.uid, account.gid)
        listener.listen(_BACKLOG)
        on_error.pop_all()
    return listener


def connect_to_steps(sandbox: Path) -> socket.socket:
    """Connect to the socket on which the attempt listens for steps. Blocks; raises OSError.

    The job chooses what has that name, so a link is not followed, and the socket must belong to the job's account.
    """
    steps = sandbox / _DIRECTORY / _STEPS
    fd = os.open(steps / _STEP, O_PATH | os.O_NOFOLLOW)
    try:
        found, directory = os.fstat(fd), steps.stat()
        is_for_any_user = directory.st_mode & stat.S_IWOTH
        if not stat.S_ISSOCK(found.st_mode) or not (is_for_any_user or found.st_uid == directory.st_uid):
            raise OSError(errno.ENOTSOCK, "it is not a socket of the job")
        with ExitStack() as on_error:
            made = on_error.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK))
            made.connect(f"/proc/self/fd/{fd}")
            on_error.pop_all()
        return made
    finally:
        os.close(fd)
