"""Provide the client side of the shim protocol: a connection to one shim, and the spawner process that forks shims.

Replies and events are delivered in the order in which the shim sent them, so an exit never precedes its start. The
peer's credentials are verified before any message is exchanged, because a recorded pid or socket may belong to another
program by now.
"""

import json
import os
import signal
import socket
import struct
import subprocess
import sys
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, TypeAlias

import structlog
import trio
from msgspec import Struct

import gpulayer
from gpulayer.model.ids import AttemptId
from gpulayer.runtime.process.sandbox.sandboxes import attempt_id
from gpulayer.shim import notes, tree
from gpulayer.shim.shim import LISTEN_AGAIN

Json: TypeAlias = dict[str, Any]

log = structlog.get_logger()

# The same limit as in shim/channel.py.
LINE_BYTES_MAX = 4 * 1024 * 1024
READ_BYTES = 64 * 1024
REQUESTS_WAITING_MAX = 256
HELLO_SECONDS_MAX = 5.0
# The shim's event loop does nothing else, so a shim that replies more slowly is stopped or broken.
REPLY_SECONDS_MAX = 10.0
# A shim syncs a few files before it listens, and times out by itself after 20 s (shim/spawner.py).
SPAWN_SECONDS_MAX = 25.0
SPAWNER_END_SECONDS_MAX = 2.0
# How long a spare waits. The task that replaces a finished one arrives after two commits.
SPARE_SECONDS = 0.5
_PEER_CREDENTIALS = struct.Struct("3i")  # pid, uid, gid
# The shim accepts 64 descriptors per message (shim/channel.py).
FDS_MAX = 48
_RIGHTS_BYTES = socket.CMSG_SPACE(FDS_MAX * 4)


class ShimGone(Exception):
    """The connection is closed. The shim itself may still be alive."""


class ShimSilent(Exception):
    """The shim is connected but did not reply in time."""


class SpawnFailed(Exception):
    """No shim was created. `code` and the message come from the spawner."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__(message)
        self.code = code


class ShimProcess(Struct, frozen=True):
    """A shim, identified by pid and start time so that pid reuse is harmless."""

    pid: int
    start_time: int

    def is_alive(self) -> bool:
        stat = tree.process_stat(self.pid)
        if stat is None:
            # The read also fails when descriptors run out; checking the path needs none.
            return os.path.exists(f"/proc/{self.pid}")
        return stat.start_time == self.start_time and not stat.is_zombie


def living_shim(shim_json: Mapping[str, Any] | None, this_boot: str) -> ShimProcess | None:
    """Return the shim that shim.json names, if a process with that boot id, pid and start time is alive."""
    if shim_json is None or shim_json.get("boot_id") != this_boot:
        return None
    pid = shim_json.get("pid")
    start_time = shim_json.get("start_time")
    if type(pid) is not int or type(start_time) is not int or pid <= 1:
        return None
    shim = ShimProcess(pid, start_time)
    return shim if shim.is_alive() else None


class LockHolder(Struct, frozen=True):
    """A live shim, identified by its open shim.lock even if its files were deleted."""

    attempt: AttemptId
    shim: ShimProcess
    is_in_place: bool
    """Whether its sandbox still exists, so that it can be reached or asked to listen again."""
    root: Path
    """The `sandboxes` directory in which its lock is now."""


def lock_holders(sandboxes: Path) -> list[LockHolder]:
    """Return every shim that holds the shim.lock of a sandbox under `sandboxes`."""
    root = Path(os.path.realpath(sandboxes))
    return [holder for holder in all_lock_holders() if holder.root == root]


def all_lock_holders() -> list[LockHolder]:
    """Return every shim on this host that runs under this process's account.

    The process name only narrows the search. The lock is the proof, because no run inherits it.
    """
    found: dict[int, LockHolder] = {}
    parents: dict[int, int] = {}
    for stat in tree.all_processes():
        if stat.comm != "gpulayer-shim" or stat.is_zombie or not tree.is_own(stat.pid):
            continue
        for target in open_files(stat.pid):
            sandbox, file = os.path.split(target)
            root, name = os.path.split(sandbox)
            is_lock = file in ("shim.lock", "shim.lock (deleted)")
            if is_lock and (attempt := attempt_id(name)) is not None and shares_directory(stat.pid, root):
                shim = ShimProcess(stat.pid, stat.start_time)
                found[stat.pid] = LockHolder(attempt, shim, is_in_place=file == "shim.lock", root=Path(root))
                parents[stat.pid] = stat.ppid
    return [holder for pid, holder in found.items() if parents[pid] not in found]  # skips forks that await exec


def shares_directory(pid: int, path: str) -> bool:
    """Return whether a real path leads a process to the same directory as this one, or leads both to none.

    A daemon in a container may have a data directory of its own at the same path as the host's daemon.
    """
    try:
        return os.path.samefile(f"/proc/{pid}/root{path}", path)
    except OSError:
        return not os.path.exists(f"/proc/{pid}/root{path}") and not os.path.exists(path)


def open_files(pid: int) -> list[str]:
    """Return the paths that a process has open."""
    targets = []
    try:
        for name in os.listdir(f"/proc/{pid}/fd"):
            with suppress(FileNotFoundError):  # closed meanwhile
                targets.append(os.readlink(f"/proc/{pid}/fd/{name}"))
    except OSError:
        pass  # exited, or owned by another user
    return targets


def ask_to_listen(shim: ShimProcess) -> None:
    """Signal the shim to recreate its socket and shim.json, which someone has deleted."""
    stat = tree.process_stat(shim.pid)
    if stat is not None and stat.start_time == shim.start_time:
        tree.signal_process(stat, LISTEN_AGAIN)


def kill_shim_and_tree(shim: ShimProcess) -> None:
    """Kill a shim and its process tree. Blocks.

    The tree goes first: while the shim lives, even processes with a cleared environment are its descendants.
    """
    stat = tree.process_stat(shim.pid)
    if stat is not None and stat.start_time == shim.start_time:
        tree.kill_all(lambda: tree.descendants(shim.pid))
        tree.signal_process(stat, signal.SIGKILL)


class ShimLink:
    """One connection to a shim. `run` reads it; `on_event` receives the events that follow the first hello."""

    def __init__(self, connection: socket.socket, shim: ShimProcess, on_event: Callable[[Json], None]) -> None:
        """`connection` is non-blocking. A trio stream would take three more turns of the event loop per request."""
        self.shim = shim
        self._socket = connection
        self._on_event = on_event
        self._next_id = 0
        self._waiting: dict[int, Callable[[Json], None]] = {}
        self._received_fds: list[int] = []
        """Descriptors received with a reply (SCM_RIGHTS) and not yet claimed by the requester."""
        self._send_lock = trio.Lock()
        self._greeted = False
        self.ended = trio.Event()

    @classmethod
    def connect(cls, directory: Path, shim: ShimProcess, on_event: Callable[[Json], None]) -> ShimLink:
        """Connect to the shim's socket. Raises ShimGone if nothing listens there, or a different process does."""
        try:
            directory_fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        except OSError as error:
            raise ShimGone(f"{directory}: {error.strerror}") from error
        try:
            connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        except OSError as error:
            os.close(directory_fd)
            raise ShimGone(f"{directory}: {error.strerror}") from error
        try:
            # A socket path is limited to 107 bytes, and the data directory may be longer. This never waits.
            connection.connect(f"/proc/self/fd/{directory_fd}/shim.sock")
            credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER_CREDENTIALS.size)
            pid, uid, _ = _PEER_CREDENTIALS.unpack(credentials)
            if pid != shim.pid or uid not in (0, os.geteuid()) or not shim.is_alive():
                raise ShimGone(f"{directory}/shim.sock belongs to pid {pid} of uid {uid}, not to shim {shim.pid}")
            return cls(connection, shim, on_event)
        except OSError as error:
            connection.close()
            raise ShimGone(f"{directory}/shim.sock: {error}") from error
        except BaseException:
            connection.close()
            raise
        finally:
            os.close(directory_fd)

    async def run(self) -> None:
        """Dispatch messages until the shim closes the connection or violates the protocol."""
        received = bytearray()
        try:
            while part := await self._receive():
                received += part
                if b"\n" not in part:
                    if len(received) > LINE_BYTES_MAX:
                        return
                    continue
                *lines, received = received.split(b"\n")
                for line in lines:
                    if not self._take(line):
                        return
        except OSError, trio.ClosedResourceError:
            return
        finally:
            self.close()

    async def _receive(self) -> bytes:
        if self.ended.is_set():
            return b""
        await trio.lowlevel.wait_readable(self._socket)
        part, ancillary, _, _ = self._socket.recvmsg(READ_BYTES, _RIGHTS_BYTES, socket.MSG_CMSG_CLOEXEC)
        for level, kind, content in ancillary:
            if (level, kind) == (socket.SOL_SOCKET, socket.SCM_RIGHTS):
                self._received_fds += struct.unpack(f"{len(content) // 4}i", content[: len(content) // 4 * 4])
        return part

    async def hold(self, fds: Mapping[str, int], *, timeout_seconds: float) -> None:
        """Send named descriptors for the shim to keep open, so that their locks outlive the daemon."""
        try:
            # The originals may be closed, and their numbers reused, while this request waits to be sent.
            copies = _copies(fds)
        except OSError as error:
            raise ShimSilent(f"cannot send {', '.join(fds)} to shim {self.shim.pid}: {error.strerror}") from error
        try:
            for names in _batches(list(copies)):
                reply = await self.request(
                    "hold", timeout_seconds=timeout_seconds, fds=[copies[name] for name in names], names=names
                )
                if reply.get("ok") is not True:
                    raise ShimSilent(f"shim {self.shim.pid} refused to hold {', '.join(names)}: {reply.get('error')}")
        finally:
            _close_all(copies.values())

    async def held(self, names: Iterable[str], *, timeout_seconds: float) -> dict[str, int]:
        """Return copies of the named descriptors that the shim holds. The caller closes them."""
        found: dict[str, int] = {}
        taken: list[int] = []

        def take(reply: Json) -> None:  # runs in the reader, before the next reply adds descriptors
            taken[:] = self._received_fds
            self._received_fds = []

        try:
            for batch in _batches(list(names)):
                reply = await self.request("held", timeout_seconds=timeout_seconds, on_reply=take, names=batch)
                given = reply.get("names")
                if not isinstance(given, list) or len(given) != len(taken):
                    raise ShimSilent(f"shim {self.shim.pid} sent an invalid reply to 'held': {str(reply)[:200]}")
                found |= {str(name): fd for name, fd in zip(given, taken, strict=True)}
                taken.clear()
        except BaseException:
            _close_all([*found.values(), *taken])
            raise
        return found

    async def request(
        self,
        op: str,
        *,
        timeout_seconds: float,
        on_sent: Callable[[], None] | None = None,
        on_reply: Callable[[Json], None] | None = None,
        slow_seconds: float = float("inf"),
        on_slow: Callable[[], Awaitable[None]] | None = None,
        fds: Sequence[int] = (),
        extra: Json | None = None,
        **fields: Any,
    ) -> Json:
        """Send a request, with `fds` attached, and return the reply. Raises ShimGone or ShimSilent.

        `on_reply` receives the reply before any later event is delivered. If there is no reply after `slow_seconds`,
        `on_slow` is awaited and the wait continues. `extra` has the fields that are named like a parameter.
        """
        fields |= extra or {}
        if self.ended.is_set() or len(self._waiting) >= REQUESTS_WAITING_MAX:
            raise ShimGone(f"not connected to shim {self.shim.pid}")
        self._next_id += 1
        number = self._next_id
        answered = trio.Event()
        answers: list[Json] = []

        def take(reply: Json) -> None:
            answers.append(reply)
            if on_reply is not None and reply:
                on_reply(reply)
            answered.set()

        self._waiting[number] = take
        try:
            with trio.fail_after(timeout_seconds):
                await self._send(notes.compact_json({"id": number, "op": op, **fields}).encode() + b"\n", fds)
                if on_sent is not None:
                    on_sent()
                if on_slow is not None:
                    with trio.move_on_after(slow_seconds) as slow:
                        await answered.wait()
                    if slow.cancelled_caught:
                        await on_slow()
                await answered.wait()
        except trio.TooSlowError:
            raise ShimSilent(f"shim {self.shim.pid} did not reply to {op!r} within {timeout_seconds:g} s") from None
        except (OSError, trio.ClosedResourceError) as error:
            raise ShimGone(f"shim {self.shim.pid} closed the connection") from error
        finally:
            self._waiting.pop(number, None)
        if not answers[0]:
            raise ShimGone(f"shim {self.shim.pid} disconnected before replying to {op!r}")
        return answers[0]

    async def _send(self, line: bytes, fds: Sequence[int]) -> None:
        """Send a whole line, with `fds` attached to its first byte. Yields only if the socket is full."""
        await trio.lowlevel.checkpoint_if_cancelled()
        try:
            self._send_lock.acquire_nowait()
        except trio.WouldBlock:
            await self._send_lock.acquire()
        try:
            rights = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, struct.pack(f"{len(fds)}i", *fds))] if fds else []
            while line:
                try:
                    line = line[self._socket.sendmsg([line], rights, socket.MSG_NOSIGNAL) :]
                    rights = []
                except BlockingIOError:
                    await trio.lowlevel.wait_writable(self._socket)
        finally:
            self._send_lock.release()

    async def hello(
        self, *, timeout_seconds: float = HELLO_SECONDS_MAX, on_reply: Callable[[Json], None] | None = None
    ) -> Json:
        """Return the shim's current state. Later changes arrive as events."""

        def greet(reply: Json) -> None:
            self._greeted = True
            if on_reply is not None:
                on_reply(reply)

        return await self.request("hello", timeout_seconds=timeout_seconds, on_reply=greet)

    async def stop_run(self, signal: str, grace_seconds: float, reason: str) -> None:
        await self.request(
            "stop", timeout_seconds=REPLY_SECONDS_MAX, signal=signal, grace_seconds=grace_seconds, reason=reason
        )

    async def quit_as_spare(self) -> socket.socket | None:
        """Ask the shim to leave its sandbox and stay as a spare. Return the spare's socket, or None if it has not."""
        with suppress(OSError, ShimGone, ShimSilent):
            ours, its = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            with ours, its:
                reply = await self.request("quit", timeout_seconds=REPLY_SECONDS_MAX, fds=[its.fileno()], spare=True)
                if reply.get("spare") is True:
                    ours.setblocking(False)
                    return ours.dup()
        return None

    def close(self) -> None:
        self.ended.set()
        waiting = self._waiting
        self._waiting = {}
        for take in waiting.values():
            take({})
        _close_all(self._received_fds)
        self._received_fds = []
        if self._socket.fileno() >= 0:
            trio.lowlevel.notify_closing(self._socket)
            self._socket.close()

    def _take(self, line: bytes | bytearray) -> bool:
        """Dispatch one message. Return False if it is malformed."""
        message = notes.parse(line)
        if message is None:
            return False
        if "event" in message:
            if self._greeted:
                self._on_event(message)
        elif type(number := message.get("id")) is int and number in self._waiting:
            self._waiting.pop(number)(message)
        return True


def _batches(names: list[str]) -> list[list[str]]:
    return [names[start : start + FDS_MAX] for start in range(0, len(names), FDS_MAX)]


def _copies(fds: Mapping[str, int]) -> dict[str, int]:
    """Duplicate all descriptors, or none if OSError is raised."""
    copies: dict[str, int] = {}
    try:
        for name, fd in fds.items():
            copies[name] = os.dup(fd)
    except OSError:
        _close_all(copies.values())
        raise
    return copies


def _close_all(fds: Iterable[int]) -> None:
    for fd in fds:
        os.close(fd)


class Spawner:
    """Manages the process that forks shims. Starts it on first use, and again after it dies."""

    def __init__(self, nofile: tuple[int, int] | None = None, *, tethered: bool = False) -> None:
        """With `tethered`, the shims kill their runs and exit when this process ends, however it ends."""
        self._nofile = nofile
        # Only this process holds the write end, and it never writes.
        self._tether = os.pipe2(os.O_CLOEXEC) if tethered else None
        self._process: subprocess.Popen[bytes] | None = None
        self._socket: socket.socket | None = None
        self._lock = trio.Lock()
        self._spares: dict[socket.socket, trio.CancelScope] = {}

    @property
    def pid(self) -> int | None:
        return self._process.pid if self._process is not None else None

    async def spawn(self, directory: Path) -> ShimProcess:
        """Create a shim that listens in `directory`. Raises SpawnFailed; after `spawner_died`, a shim may exist."""
        request: Json = {"op": "spawn", "dir": str(directory)}
        if self._nofile is not None:
            request["nofile"] = list(self._nofile)
        if not (answer := await self._ask_spare(request)):
            async with self._lock:
                answer = await self._ask(request)
        if answer.get("ok") is True:
            return ShimProcess(int(answer["pid"]), int(answer["start_time"]))
        error = answer.get("error") or {}
        raise SpawnFailed(str(error.get("code", "spawn_failed")), str(error.get("message", "no reason was given")))

    async def keep_spare(self, spare: socket.socket) -> None:
        """Offer a former shim's process to `spawn` for a moment, and then make it exit by closing its socket."""
        try:
            with trio.move_on_after(SPARE_SECONDS) as self._spares[spare]:
                await trio.sleep_forever()
        finally:
            if self._spares.pop(spare, None) is not None:
                spare.close()

    async def _ask_spare(self, request: Json) -> Json:
        """Return the newest spare's reply, or {} if there is no spare or it does not reply."""
        if not self._spares:
            return {}
        spare, waiting = self._spares.popitem()
        waiting.cancel()
        with spare, suppress(OSError, ValueError, trio.TooSlowError):
            return await exchange(spare, request)
        return {}

    async def _ask(self, request: Json) -> Json:
        if self._process is not None and self._process.poll() is not None:
            log.warning("spawner.died", pid=self._process.pid, returncode=self._process.returncode)
            self.close()
        self.start()
        connection = self._socket
        assert connection is not None
        try:
            return await exchange(connection, request)
        except (OSError, ValueError, trio.TooSlowError) as error:
            if self._process is not None:
                self._process.kill()  # it may be stopped; an unacknowledged shim exits by itself
            await self.aclose()
            raise SpawnFailed("spawner_died", f"the spawner did not reply: {error or 'timed out'}") from error
        except trio.Cancelled:
            self.close()  # otherwise its reply would be matched to the next request
            raise

    def start(self) -> None:
        """Start the spawner process unless it is running."""
        if self._socket is not None:
            return
        ours, its = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with its:
            self._process = start_program(its.fileno(), tether_fd=self._tether[0] if self._tether else None)
        ours.setblocking(False)
        self._socket = ours
        log.debug("spawner.started", pid=self._process.pid)

    def close(self) -> None:
        """Close the socket, which makes the spawner exit. The shims keep running."""
        if self._socket is not None:
            trio.lowlevel.notify_closing(self._socket)
            self._socket.close()
            self._socket = None
        process = self._process
        self._process = None
        if process is not None and process.poll() is None:
            _reap_later.append(process)
        _reap_later[:] = [each for each in _reap_later if each.poll() is None]

    async def aclose(self) -> None:
        """Close the socket and wait briefly for the spawner to exit."""
        process = self._process
        self.close()
        if process is None:
            return
        with trio.CancelScope(shield=True):  # _wait has its own timeout
            await trio.to_thread.run_sync(_wait, process)


def start_program(fd: int, *arguments: str, tether_fd: int | None = None) -> subprocess.Popen[bytes]:
    """Start shim/__main__.py, which gets its requests on the socket `fd`."""
    main = Path(gpulayer.__file__).parent / "shim" / "__main__.py"
    passed = [fd]
    if tether_fd is not None:
        passed.append(tether_fd)
        arguments += ("--tether", str(tether_fd))
    return subprocess.Popen(
        [sys.executable, "-I", "-S", str(main), "--fd", str(fd), "--version", gpulayer.__version__, *arguments],
        pass_fds=passed,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        # An inherited stderr would keep the daemon's output pipe open after the daemon exits.
        stderr=subprocess.DEVNULL,
        cwd="/",
        # Pass only what the interpreter may need in order to load.
        env={key: os.environ[key] for key in ("LD_LIBRARY_PATH",) if key in os.environ},
        start_new_session=True,
    )


async def exchange(connection: socket.socket, request: Json) -> Json:
    """Send a request to the spawner or a spare, and return its reply. Raises OSError, ValueError or TooSlowError."""
    with trio.fail_after(SPAWN_SECONDS_MAX):
        connection.send(json.dumps(request).encode(), socket.MSG_NOSIGNAL)  # never full: one request at a time
        await trio.lowlevel.wait_readable(connection)
    if not (answer := connection.recv(READ_BYTES)):
        raise ConnectionResetError("connection closed")
    decoded = json.loads(answer)
    return decoded if isinstance(decoded, dict) else {}


# Spawners that had not exited when they were closed; the next close() reaps them.
_reap_later: list[subprocess.Popen[bytes]] = []


def _wait(process: subprocess.Popen[bytes]) -> None:
    try:
        process.wait(timeout=SPAWNER_END_SECONDS_MAX)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()
