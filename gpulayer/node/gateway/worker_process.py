"""Start a gateway worker, or find one that an earlier daemon started, and exchange messages with it.

Each worker listens on a control socket in `gateway/` in the data directory. Deleting that socket retires the worker.
"""

import os
import secrets
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec
import trio

from gpulayer.model.access.keys import UseUpdate
from gpulayer.runtime.process.child_env import without_users_modules
from gpulayer.runtime.watch import Watch
from gpulayer.wire import gateway as wire

DIRECTORY_NAME = "gateway"
# A worker reports every second, once it has started.
HUNG_SECONDS = 7
START_SECONDS_MAX = 30
# Further updates for a worker that does not read are dropped. It repeats what was not acknowledged.
UPDATES_MAX = 64


class WorkerProcess:
    def __init__(self, path: Path, process: subprocess.Popen[bytes] | None = None) -> None:
        self.path = path
        self.status: wire.WorkerStatus | None = None
        self.process = process
        """None if an earlier daemon started it."""
        self.is_retired = self.was_hung = False
        self._has_reported = False
        self._has_lost_link = False
        self._updates_in, self._updates_out = trio.open_memory_channel[UseUpdate](UPDATES_MAX)
        self._sending = trio.Lock()

    @classmethod
    def start(
        cls, directory: Path, settings: wire.WorkerSettings, index: int, listeners: Sequence[socket.socket]
    ) -> WorkerProcess:
        """`listeners` are the HTTP socket and, for the first worker, the chooser's. Raises OSError."""
        directory.mkdir(mode=0o700, exist_ok=True)
        path = directory / f"{secrets.token_hex(8)}.sock"
        # The daemon's variables may hold tokens.
        env = {key: text for key, text in without_users_modules(os.environ).items() if not key.startswith("GPULAYER_")}
        with socket.socket(socket.AF_UNIX) as control, open(_stderr_path(path), "wb") as stderr:
            with _short(path) as address:
                control.bind(address)
            control.listen()
            fds = [each.fileno() for each in (control, *listeners)]
            arguments = [msgspec.json.encode(settings).decode(), str(index), *map(str, fds)]
            try:
                process = subprocess.Popen(
                    [sys.executable, "-P", "-m", "gpulayer.gateway", *arguments],
                    stdin=subprocess.DEVNULL,
                    stdout=subprocess.DEVNULL,
                    stderr=stderr,
                    cwd=directory,
                    env=env,
                    pass_fds=fds,
                    start_new_session=True,
                )
            except OSError:
                cls(path).remove_files()
                raise
        return cls(path, process)

    def give(self, update: UseUpdate) -> None:
        if self.status is not None and self.status.version >= 1:
            with suppress(trio.WouldBlock):
                self._updates_in.send_nowait(update)

    def retire(self) -> None:
        self.is_retired = True
        with suppress(OSError):
            self.path.unlink(missing_ok=True)

    def remove_files(self) -> None:
        for path in (self.path, _stderr_path(self.path)):
            with suppress(OSError):
                path.unlink(missing_ok=True)

    async def run(self, routes: Watch[wire.Routes | None], on_message: Callable[[wire.FromWorker], None]) -> str:
        """Exchange messages until the worker is gone, and return a description of its end."""
        await self._exchange(routes, on_message)
        # If only the link has failed, the worker still has its ports. A second link shows whether it retires or hangs.
        # That one carries no routes, which may have broken the first.
        self._has_lost_link = True
        await self._exchange(Watch(None), on_message)
        ending = await trio.to_thread.run_sync(self._ending)
        self.remove_files()
        return ending

    async def _exchange(self, routes: Watch[wire.Routes | None], on_message: Callable[[wire.FromWorker], None]) -> None:
        with trio.socket.socket(socket.AF_UNIX) as sock:
            try:
                with _short(self.path) as address:
                    await sock.connect(address)
            except OSError:
                return  # it has exited or retired
            if self._has_lost_link:
                self.retire()
            stream = trio.SocketStream(sock)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._send_routes, stream, routes)
                nursery.start_soon(self._send_updates, stream)
                nursery.start_soon(self._kill_if_hung)
                await self._receive(stream, on_message)
                nursery.cancel_scope.cancel()

    async def _send_routes(self, stream: trio.SocketStream, routes: Watch[wire.Routes | None]) -> None:
        sent = None
        with suppress(trio.BrokenResourceError):
            while True:
                with trio.move_on_after(wire.HEARTBEAT_SECONDS):
                    await routes.wait_for(lambda value, sent=sent: value is not sent)  # type: ignore[misc]
                message, sent = None if routes.value is sent else routes.value, routes.value
                async with self._sending:
                    await stream.send_all(wire.frame(message))

    async def _send_updates(self, stream: trio.SocketStream) -> None:
        with suppress(trio.BrokenResourceError):
            async for update in self._updates_out:
                async with self._sending:
                    await stream.send_all(wire.frame(wire.UseGiven(update)))

    async def _receive(self, stream: trio.SocketStream, on_message: Callable[[wire.FromWorker], None]) -> None:
        reader = wire.FrameReader(wire.FromWorker, wire.STATUS_BYTES_MAX)
        with suppress(trio.BrokenResourceError, msgspec.DecodeError):
            async for data in stream:
                for message in reader.feed(bytes(data)):
                    if isinstance(message, wire.WorkerStatus):
                        self.status = message
                        # A broken worker may still send notices of its errors, or report and never retire.
                        self._has_reported = message.is_retiring or not self.is_retired
                    on_message(message)
                if self._has_lost_link and self.status is not None and self.status.is_retiring:
                    return  # without routes, it could not confirm a drain

    async def _kill_if_hung(self) -> None:
        """Count seconds instead of reading the clock, so that a stall of the whole host kills no worker."""
        silent = 0
        while silent < (START_SECONDS_MAX if self.status is None else HUNG_SECONDS):
            await trio.sleep(1)
            silent = 0 if self._has_reported else silent + 1
            self._has_reported = False
        self.was_hung = True
        if self.process is not None:
            self.process.kill()
            return
        # Its connection is open, so the pid has not been reused. One that hung before this daemon began never sent it.
        pids = _writers_of(_stderr_path(self.path)) if self.status is None else [self.status.pid]
        for pid in pids:
            with suppress(OSError):
                os.kill(pid, signal.SIGKILL)

    def _ending(self) -> str:
        code = None
        if self.process is not None:
            with suppress(subprocess.TimeoutExpired):
                code = self.process.wait(1)
        if code is None:
            text = "it exited"
        elif code < 0:
            text = f"it got signal {-code}"
        else:
            text = f"it exited with {code}"
        with suppress(OSError), open(_stderr_path(self.path), errors="replace") as file:
            if lines := file.read(64 * 1024).strip().splitlines():
                return f"{text}: {lines[-1]:.300}"
        return text


def found_in(directory: Path) -> list[WorkerProcess]:
    """Return the workers that have left files. `run` removes those of a worker that has exited or retired."""
    names = {path.with_suffix(".sock") for pattern in ("*.sock", "*.stderr") for path in directory.glob(pattern)}
    return [WorkerProcess(path) for path in sorted(names)]


def _stderr_path(socket_path: Path) -> Path:
    return socket_path.with_suffix(".stderr")


def _writers_of(stderr: Path) -> Iterator[int]:
    """Yield the processes whose standard error is this file: a worker and its monitor."""
    wanted = stderr.resolve()
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError):
            if Path(f"/proc/{pid}/fd/2").readlink() == wanted:
                yield int(pid)


@contextmanager
def _short(path: Path) -> Iterator[str]:
    """Provide an alias for a socket's path, which is limited to 107 bytes."""
    directory = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY)
    try:
        yield f"/proc/self/fd/{directory}/{path.name}"
    finally:
        os.close(directory)
