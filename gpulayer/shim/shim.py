"""Set up a shim, run its event loop, and clean up after it.

A *shim* is the parent process of the runs of one *attempt*, which is one placement of a replica on this node. It keeps
its socket, records and logs in the attempt's directory, the *sandbox*. spawner.py forks it and calls `serve`. After
`quit`, the process may stay as a *spare*, to become another attempt's shim. The *lease* is the time until which a
--stop-after job may run unless the daemon renews it.

The daemon decides on restarts and ports, and may be killed at any time. The shim does everything that must continue
without it: reading the pipes, recording exits, enforcing the timeout and the lease, and finishing a stop.

Each turn of the loop waits in one epoll, and passes on what has happened:

    a request from the daemon               to operations.py
    output, an exit, or a time that is due  to supervision.py

The loop ends at the request `quit`, or after a termination signal once the run is gone. A *tethered* shim also holds a
pipe from the daemon, and takes its closing as such a signal. `submit --target local` uses this, because no daemon will
return.
"""

import json
import mmap
import os
import select
import signal
import time
from typing import Any

from gpulayer.shim import launch, limits, linux, requests, tree
from gpulayer.shim.channel import Channel, Connection, failure, listen
from gpulayer.shim.log_writer import LogWriter
from gpulayer.shim.operations import DISK_FULL_ERRNOS, PROTOCOL, Operations
from gpulayer.shim.output import PIPE_BYTES, Shared
from gpulayer.shim.prepared import Prepared
from gpulayer.shim.requests import BadAttempt
from gpulayer.shim.run_records import RunRecords
from gpulayer.shim.sandbox import AlreadyRunning, Sandbox
from gpulayer.shim.supervision import Supervision
from gpulayer.shim.time_limits import TimeLimits

type Json = dict[str, Any]

# Asks the shim to recreate its socket. Ignored by default, so it is harmless to an older shim.
LISTEN_AGAIN = signal.SIGURG
# epoll takes at most 24 days, and a grace period may be longer.
WAIT_SECONDS_MAX = 86400.0


def serve(
    directory: str,
    ready_fd: int,
    *,
    version: str,
    nofile: tuple[int, int] | None,
    tether_fd: int = -1,
    prepared: Prepared | None = None,
) -> int:
    """Run a shim in this process. Reports success or failure on `ready_fd` as one JSON object.

    Return the socket on which the process is to wait as a spare (spawner.py), or -1 if it is to exit.
    """
    sandbox = None
    try:
        sandbox = Sandbox(directory)
        shim = Shim(sandbox, version=version, nofile=nofile, tether_fd=tether_fd)
    except (AlreadyRunning, BadAttempt, OSError) as error:
        if sandbox is not None:
            sandbox.unlock()  # before replying, so that the daemon can retry
        _send_json(ready_fd, _setup_failure(error, directory))
        return -1
    if not _send_json(ready_fd, {"ok": True, "pid": os.getpid(), "start_time": shim.identity["start_time"]}):
        shim.leave()  # the spawner is gone, and nothing has been started
        return -1
    os.close(ready_fd)
    shim.serve(prepared)
    return shim.spare_fd


class Shim:
    def __init__(self, sandbox: Sandbox, *, version: str, nofile: tuple[int, int] | None, tether_fd: int = -1) -> None:
        self._sandbox = sandbox
        self._tether_fd = tether_fd
        """-1 if there is no tether, or it has closed."""

        # What is on disk.
        attempt = requests.read_attempt(sandbox.fd, sandbox.path)
        records = RunRecords(sandbox)
        log = LogWriter(sandbox.open_directory("logs"), max_bytes=attempt.log_max_bytes, keep=attempt.log_keep)
        self.identity = _own_identity(version)
        started_boottime = records.load(self.identity["boot_id"])

        # What the loop waits for.
        self._epoll = select.epoll()
        self._wakeup_fd = _watch_signals()
        time_limits = TimeLimits(attempt.timeout_seconds, started_boottime)
        for fd in (self._wakeup_fd, time_limits.timer_fd, tether_fd):
            if fd >= 0:
                self._epoll.register(fd, select.EPOLLIN)

        # Unlike a bytearray, these pages use no memory until there is output.
        buffer = memoryview(mmap.mmap(-1, PIPE_BYTES, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS))
        self._shared = Shared(attempt, attempt.nofile or nofile, self._epoll, log, buffer)
        self._channel = Channel(listen(sandbox.fd), self._epoll, self._answer)
        self._supervision = Supervision(sandbox.path, self._shared, self._channel, records, time_limits)
        self._operations = Operations(
            self.identity, sandbox, self._shared, self._channel, self._supervision, on_quit=self._remove_traces
        )
        sandbox.publish(self.identity)

    @property
    def spare_fd(self) -> int:
        """The socket on which this process may wait for another attempt, or -1."""
        save = self._supervision.save
        may_have_thread = save is not None and save.watch is not None  # a spare must be able to fork
        if self._supervision.is_terminating or may_have_thread:
            return -1
        return self._operations.spare_fd

    def serve(self, prepared: Prepared | None = None) -> None:
        self._operations.prepared = prepared
        while not self._supervision.is_finished:
            self._turn()
        self.leave()

    def _turn(self) -> None:
        ready = self._epoll.poll(self._seconds_to_wait())
        child_changed = False
        # Signals first: during a host shutdown, the run may die of the same SIGTERM that explains its exit.
        for fd, _ in ready:
            if fd == self._wakeup_fd:
                child_changed = self._take_signals()
        for fd, events in ready:
            if self._channel.owns(fd):
                self._channel.handle(fd, events)
            elif fd == self._tether_fd:
                self._on_tether_closed()
            else:
                self._supervision.handle(fd, events)
        if child_changed:
            self._supervision.handle_children()
        self._supervision.poll()

    def _seconds_to_wait(self) -> float | None:
        poll_at = self._supervision.next_poll_at()
        if poll_at is None:
            return None
        return min(max(poll_at - time.monotonic(), 0.0), WAIT_SECONDS_MAX)

    def _answer(self, connection: Connection, request: Json) -> Json | None:
        return self._operations.answer(connection, request)

    def _take_signals(self) -> bool:
        """Handle the signals that have arrived, and return whether SIGCHLD is among them."""
        numbers = set(os.read(self._wakeup_fd, 4096))
        if numbers & {signal.SIGTERM, signal.SIGINT, signal.SIGHUP}:
            self._supervision.terminate("the shim received a termination signal")
        if LISTEN_AGAIN in numbers:
            self._listen_again()
        return signal.SIGCHLD in numbers

    def _on_tether_closed(self) -> None:
        self._epoll.unregister(self._tether_fd)
        os.close(self._tether_fd)
        self._tether_fd = -1
        self._supervision.terminate("the daemon has exited")

    def _listen_again(self) -> None:
        """Recreate the socket and shim.json, which the daemon found to be missing."""
        try:
            if not self._sandbox.has_socket():
                self._channel.listen_on(listen(self._sandbox.fd))
            self._sandbox.publish(self.identity)
        except OSError:
            pass  # a full disk or a deleted sandbox; the daemon will ask again

    def leave(self) -> None:
        """Undo the setup, so that this process can become another shim."""
        self._remove_traces()
        self._channel.close()
        signal.set_wakeup_fd(-1)
        for number in launch.HANDLED:
            linux.raw_signal.signal(number, linux.raw_signal.SIG_DFL)
        self._epoll.close()
        self._shared.buffer.release()  # unmaps it

    def _remove_traces(self) -> None:
        """Remove the socket, shim.json, the cgroup and the lock, so that another shim can use this directory."""
        if not self._sandbox.is_locked:
            return  # `quit` has done this, and the files may be those of the next shim by now
        attempt = self._shared.attempt
        self._sandbox.unpublish()
        limits.remove(attempt.limits)
        if attempt.cgroup is not None:
            tree.remove_cgroup(attempt.cgroup)
            try:
                os.rmdir(os.path.dirname(attempt.cgroup))  # the daemon's base cgroup; the daemon may never return
            except OSError:
                pass  # still in use
        self._sandbox.unlock()


def _own_identity(version: str) -> Json:
    """Return the content of shim.json. A pid can be reused, but not with the same start time in the same boot."""
    stat = tree.process_stat(os.getpid())
    assert stat is not None, "/proc is not mounted"
    return {
        "pid": os.getpid(),
        "start_time": stat.start_time,
        "boot_id": linux.boot_id(),
        "protocol": PROTOCOL,
        "version": version,
    }


def _watch_signals() -> int:
    """Return a pipe that gets one byte for each signal, which is its number."""
    read_fd, write_fd = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
    signal.set_wakeup_fd(write_fd, warn_on_full_buffer=False)
    for number in launch.HANDLED:
        linux.raw_signal.signal(number, _wakeup_only)
    linux.raw_signal.pthread_sigmask(signal.SIG_SETMASK, [])
    return read_fd


def _wakeup_only(number: int, frame: object) -> None:
    """Do nothing. Python writes a signal to the wakeup pipe only if it has a handler."""


def _setup_failure(error: Exception, directory: str) -> Json:
    if isinstance(error, AlreadyRunning):
        return failure("already_running", str(error))
    if isinstance(error, OSError):
        code = "disk_full" if error.errno in DISK_FULL_ERRNOS else "shim_failed"
        return failure(code, f"cannot set up the shim in {directory}: {error}", error.errno)
    return failure("bad_attempt", str(error))


def _send_json(fd: int, message: Json) -> bool:
    try:
        os.write(fd, json.dumps(message).encode() + b"\n")
        return True
    except OSError:
        return False
