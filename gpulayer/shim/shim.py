"""Supervise the runs of one attempt: execute commands, capture output, record exits and kill leftover processes.

The daemon decides on restarts and ports, and may be killed at any time. The shim does everything that must continue
without it: reading the pipes, recording exits, enforcing the timeout and the lease, and finishing a stop.

A tethered shim holds a pipe from the daemon. When that closes, the shim stops its run and exits. `submit --target
local` uses this, because no daemon will return.

The shim is a child subreaper, so it has a child for as long as any process of the run is alive. No children and an
empty cgroup therefore prove that the run is gone. A container may run outside both; its ContainerRun tracks it.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import json
import math
import mmap
import os
import select
import signal
import time
from functools import partial
from typing import Any, TypeAlias

from gpulayer.shim import deadline, launch, limits, linux, log_format, notes, pre_stop, requests, results, saves, tree
from gpulayer.shim.background import Background
from gpulayer.shim.channel import SOCKET_NAME, Channel, Connection, failure, listen
from gpulayer.shim.container_run import ContainerRun
from gpulayer.shim.log_writer import LogWriter
from gpulayer.shim.output import PIPE_BYTES, Shared
from gpulayer.shim.pause import CannotPause, Pause
from gpulayer.shim.pre_stop import URGENT_REASONS, Stop
from gpulayer.shim.requests import BadAttempt, BadRequest
from gpulayer.shim.run import Run, names_of, signal_each
from gpulayer.shim.streams import Streams
from gpulayer.shim.terminal import Terminal

Json: TypeAlias = dict[str, Any]

PROTOCOL = 1
# Asks the shim to recreate its socket. Ignored by default, so it is harmless to an older shim.
LISTEN_AGAIN = signal.SIGURG
# The backoff between repeated kills. Exits are noticed immediately regardless.
SWEEP_PAUSE_SECONDS = (0.01, 1.0)
# Passes per sweep: enough to outrun a fork chain, without starving the socket.
SWEEP_PASSES_MAX = 64
UNKILLABLE_AFTER_SECONDS = 5.0
UNKILLABLE_AGAIN_SECONDS = 30.0
CAUSE_CHARACTERS_MAX = 200

_LIBC = ctypes.CDLL(None, use_errno=True)
# Resolved here, so that the spawner does it once for all shims.
_timerfd_create, _timerfd_settime, _TimerSetting = _LIBC.timerfd_create, _LIBC.timerfd_settime, ctypes.c_long * 4
_TIMERFD_ABSOLUTE = 1


class AlreadyRunning(Exception):
    """Another shim holds this directory's lock."""


def serve(directory: str, ready_fd: int, *, version: str, nofile: tuple[int, int] | None, tether_fd: int = -1) -> int:
    """Run a shim in this process. Reports success or failure on `ready_fd` as one JSON object.

    Return the socket on which the process is to wait as a spare (spawner.py), or -1 if it is to exit.
    """
    lock_fd = -1
    try:
        directory_fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        lock_fd = _lock(directory_fd)
        shim = Shim(directory, directory_fd, lock_fd, version=version, nofile=nofile, tether_fd=tether_fd)
    except (AlreadyRunning, BadAttempt, OSError) as error:
        if lock_fd >= 0:
            os.close(lock_fd)  # before replying, so that the daemon can retry
        _send_json(ready_fd, _setup_failure(error, directory))
        return -1
    if not _send_json(ready_fd, {"ok": True, "pid": os.getpid(), "start_time": shim.start_time}):
        shim.leave()  # the spawner is gone, and nothing has been started
        return -1
    os.close(ready_fd)
    shim.serve()
    return shim.spare_fd


class Shim:
    def __init__(
        self,
        directory: str,
        directory_fd: int,
        lock_fd: int,
        *,
        version: str,
        nofile: tuple[int, int] | None,
        tether_fd: int = -1,
    ) -> None:
        self._version = version
        self._pid = os.getpid()
        self._directory = directory
        self._directory_fd = directory_fd
        self._lock_fd = lock_fd
        self._attempt = requests.read_attempt(self._directory_fd, directory)
        self._tether_fd = tether_fd
        """-1 if there is no tether, or it has closed."""
        self._runs_fd = self._open_directory("runs")
        self._log = LogWriter(
            self._open_directory("logs"), max_bytes=self._attempt.log_max_bytes, keep=self._attempt.log_keep
        )
        self._boot_id = linux.boot_id()
        stat = tree.process_stat(self._pid)
        assert stat is not None, "/proc is not mounted"
        self.start_time = stat.start_time

        self._run: Run | None = None
        self._last_run = 0
        self._prepared: tuple[int, int] | None = None
        """The number and descriptor of the next run's preallocated file."""
        self._last_exit: Json | None = None
        self._attempt_started_boottime: float | None = None
        self._timeout_seconds = self._attempt.timeout_seconds
        self._load_previous_runs()
        self._lease_until_boottime: float | None = None
        self._held: dict[str, int] = {}
        """The device lock descriptors by name, held so that they outlive the daemon."""

        self._kill_at: float | None = None
        """The monotonic time at which the grace period ends and SIGKILL starts."""
        self._save = None if self._attempt.save is None else saves.SaveTime(self._attempt.save)
        self._pause = Pause(self._attempt.cgroup)
        self._is_killing = False
        self._sweep_at: float | None = None
        self._sweep_pause_seconds = SWEEP_PAUSE_SECONDS[0]
        self._unkillable_at: float | None = None
        self._owes_gone = False
        """A hello reported processes, which may be those of a session between two runs."""
        self._announced_background: bool | None = None
        """The value of `is_computing` that the daemon has been told."""
        self._leaving = False
        self._terminating = False
        self.spare_fd = -1

        # Unlike a bytearray, these pages use no memory until there is output.
        buffer = memoryview(mmap.mmap(-1, PIPE_BYTES, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS))
        self._epoll = select.epoll()
        self._shared = Shared(self._attempt, self._attempt.nofile or nofile, self._epoll, self._log, buffer)
        self._wakeup_fd, self._wakeup_write = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        self._watch_signals()
        self._timer_fd = _timerfd_create(linux.CLOCK_BOOTTIME, os.O_CLOEXEC | os.O_NONBLOCK)
        if self._timer_fd < 0:
            raise OSError(ctypes.get_errno(), "timerfd_create: " + os.strerror(ctypes.get_errno()))
        for fd in (self._wakeup_fd, self._timer_fd, self._tether_fd):
            if fd >= 0:
                self._epoll.register(fd, select.EPOLLIN)
        self._channel = Channel(listen(self._directory_fd), self._epoll, self._answer)
        self._publish()

    # --- event loop ---

    def serve(self) -> None:
        while not self._leaving:
            self._turn()
        self.leave()

    def leave(self) -> None:
        self._remove_traces()
        self._channel.close()
        signal.set_wakeup_fd(-1)
        for number in launch.HANDLED:
            linux.raw_signal.signal(number, linux.raw_signal.SIG_DFL)
        self._epoll.close()
        self._shared.buffer.release()  # unmaps it
        may_have_thread = self._save is not None and self._save.watch is not None  # a spare must be able to fork
        if self._terminating or may_have_thread:
            self.spare_fd = -1

    def _remove_traces(self) -> None:
        """Remove the socket, shim.json, the cgroup and the lock, so that another shim can use this directory."""
        if self._lock_fd < 0:
            return
        for name in (SOCKET_NAME, "shim.json"):
            try:
                os.unlink(name, dir_fd=self._directory_fd)
            except OSError:
                pass  # already deleted
        limits.remove(self._attempt.limits)
        if self._attempt.cgroup is not None:
            tree.remove_cgroup(self._attempt.cgroup)
            try:
                os.rmdir(os.path.dirname(self._attempt.cgroup))  # the daemon's base cgroup; the daemon may never return
            except OSError:
                pass  # still in use
        os.close(self._lock_fd)
        self._lock_fd = -1

    def _turn(self) -> None:
        ready = self._epoll.poll(self._seconds_to_wait())
        child_changed = False
        # Signals first: during a host shutdown, the run may die of the same SIGTERM that explains its exit.
        for fd, _ in ready:
            if fd == self._wakeup_fd:
                child_changed = self._take_signals()
        for fd, events in ready:
            self._on_ready(fd, events)
        if child_changed:
            self._handle_children()
        now = time.monotonic()
        if _is_due(self._pause.ends_at, now) or not self._channel.has_connection:
            self._pause.end()
        if self._run is not None and _is_due(self._run.poll_at, now):
            self._run.poll()
        self._follow_background(now)
        self._stop_if_unattended()
        if self._streams is not None:
            self._streams.poll(has_daemon=self._channel.has_connection)
        if self._save is not None and (_is_due(self._save.poll_at, now) or _is_due(self._kill_at, now)):
            self._wait_for_save(self._save, now)
        if not self._is_killing and _is_due(self._kill_at, now):
            self._begin_killing(now)
        elif _is_due(self._sweep_at, now):
            self._sweep()
        if _is_due(self._unkillable_at, now):
            self._on_unkillable(now)
        sync = self._sync
        if sync is not None and _is_due(sync.slow_at, now):
            self._on_slow_sync(sync)

    def _on_ready(self, fd: int, events: int) -> None:
        run = self._run
        if self._channel.owns(fd):
            self._channel.handle(fd, events)
        elif run is not None and fd in run.output.pipes:
            run.output.read(fd)
        elif self._terminal is not None and self._terminal.owns(fd):
            self._terminal.handle(fd, events)
        elif self._streams is not None and self._streams.owns(fd):
            self._streams.handle(fd)
        elif run is not None and fd == run.report_fd:
            run.read_report(self._not_executed)
        elif run is not None and fd == run.exit_fd:
            self._kill_within(run.outside_ended())
            self._handle_children()
        elif run is not None and run.sync is not None and fd == run.sync.done_fd:
            self._announce_exit(run.end_sync())
            self._settle()
        elif fd == self._timer_fd:
            self._on_timer()
        elif fd == self._tether_fd:
            self._on_tether_closed()

    def _stop_if_unattended(self) -> None:
        if (run := self._run) is None or self._terminal is None:
            return
        # Without a daemon, no client can attach, and no other job could use the GPUs either.
        if self._terminal.poll(lambda: self._channel.has_connection and run.is_idle()):
            self._log.note(log_format.SUPERVISOR, self._last_run, "no client is attached: stopping the run")
            stop = Stop(self._attempt.stop_signal, self._attempt.stop_grace_seconds)
            self._stop("stop:unattended", stop, "unattended")

    def _on_unkillable(self, now: float) -> None:
        self._unkillable_at = now + UNKILLABLE_AGAIN_SECONDS
        self._channel.broadcast({"event": "unkillable", "pids": [stat.pid for stat in self._tree()]})
        if self._run is not None:
            self._run.begin_sync(self._directory)  # a success does not wait for these processes

    def _on_slow_sync(self, sync: results.Sync) -> None:
        """Release the devices without waiting for the sync, unless a process is left."""
        sync.slow_at = None
        if self._is_tree_gone():
            self._release(list(self._held))
            self._channel.broadcast({"event": "syncing", "run": self._last_run})

    @property
    def _sync(self) -> results.Sync | None:
        return None if self._run is None else self._run.sync

    @property
    def _owes_exit(self) -> bool:
        """Whether the run has no recorded exit yet. To the daemon, it is still running."""
        return self._run is not None and (not self._run.has_exited or self._run.unsynced_exit is not None)

    @property
    def _background(self) -> Background | None:
        return None if self._run is None or self._run.has_exited else self._run.background

    @property
    def _terminal(self) -> Terminal | None:
        return None if self._run is None else self._run.output.terminal

    @property
    def _streams(self) -> Streams | None:
        return None if self._run is None else self._run.output.streams

    def _seconds_to_wait(self) -> float | None:
        """Return the poll timeout: None unless a start or stop is in progress, so that an idle shim never wakes."""
        poll_at = None if self._run is None else self._run.poll_at
        terminal_at = None if self._terminal is None else self._terminal.poll_at
        slow_at = None if self._sync is None else self._sync.slow_at
        streams_at = None if self._streams is None else self._streams.link.poll_at
        save_at = None if self._save is None else self._save.poll_at
        sample_at = None if self._background is None else self._background.poll_at
        wanted = (self._sweep_at, self._unkillable_at, poll_at, terminal_at, slow_at, streams_at, save_at, sample_at)
        times = [at for at in (*wanted, self._pause.ends_at) if at is not None]
        if self._kill_at is not None and not self._is_killing:
            times.append(self._kill_at)
        if not times:
            return None
        seconds = max(min(times) - time.monotonic(), 0.0)
        return min(seconds, 86400.0)  # epoll takes at most 24 days, and a grace period may be longer

    def _take_signals(self) -> bool:
        numbers = set(os.read(self._wakeup_fd, 4096))
        if numbers & {signal.SIGTERM, signal.SIGINT, signal.SIGHUP}:
            self._terminate("the shim received a termination signal")
        if LISTEN_AGAIN in numbers:
            self._listen_again()
        return signal.SIGCHLD in numbers

    def _on_tether_closed(self) -> None:
        self._epoll.unregister(self._tether_fd)
        os.close(self._tether_fd)
        self._tether_fd = -1
        self._terminate("the daemon has exited")

    def _terminate(self, why: str) -> None:
        """Stop the run with its job's signal and grace period, and exit once it is gone."""
        if self._terminating:
            return
        self._terminating = True
        self._log.note(log_format.SUPERVISOR, self._last_run, f"{why}: stopping the run")
        stop = Stop(self._attempt.stop_signal, self._attempt.stop_grace_seconds)
        self._stop("shim_terminated", stop, "shim_terminated")
        self._leaving = self._is_tree_gone() and not self._owes_exit

    def _listen_again(self) -> None:
        """Recreate the socket and shim.json, which the daemon found to be missing."""
        try:
            if not os.path.exists(f"/proc/self/fd/{self._directory_fd}/{SOCKET_NAME}"):
                self._channel.listen_on(listen(self._directory_fd))
            self._publish()
        except OSError:
            pass  # a full disk or a deleted sandbox; the daemon will ask again

    # --- requests ---

    def _answer(self, connection: Connection, request: Json) -> Json | None:
        try:
            match request.get("op"):
                case "hello":
                    return self._hello()
                case "start" | "start_as":  # an older shim refuses the second, but would ignore the key `account`
                    return self._start(connection, request)
                case "stop":
                    return self._stop_on_request(request)
                case "limit_save":
                    return self._limit_save(request)
                case "pause":
                    return self._begin_pause(request)
                case "resume":
                    return {"ok": True, "has_lasted": self._pause.end()}
                case "pids":
                    return {"ok": True, "pids": [_shown(stat) for stat in self._tree()]}
                case "log":
                    self._log.note(log_format.SUPERVISOR, self._last_run, requests.field(request, "text", str))
                    return {"ok": True}
                case "lease":
                    return self._renew_lease(request)
                case "timeout":
                    return self._change_timeout(request)
                case "attach" | "terminal":
                    return self._use_terminal(connection, request)
                case "streams":
                    return self._attach_streams(connection, request)
                case "streams_left":
                    if self._streams is not None:
                        self._streams.link.note_left()
                    return {"ok": True}
                case "gpu_busy" | "gpu_open" as report:
                    if self._background is not None:
                        self._background.note_gpu(time.monotonic(), is_busy=report == "gpu_busy")
                    return {"ok": True}
                case "hold":
                    return self._hold(connection, request)
                case "held":
                    named = requests.names(request) if "names" in request else sorted(self._held)
                    names = [name for name in named if name in self._held]
                    answer = {"ok": True, "names": names}
                    fds = [self._held[name] for name in names]
                    self._channel.reply_with_fds(connection, request.get("id"), answer, fds)
                    return None
                case "release":
                    return self._release(requests.names(request))
                case "quit":
                    return self._quit(connection, request)
                case unknown:
                    return failure("unknown_op", f"unknown operation {unknown!r:.100} (shim protocol {PROTOCOL})")
        except BadRequest as error:
            return failure("bad_request", str(error))
        except Exception as error:  # noqa: BLE001
            # A bug in one request must not kill the run's parent.
            return failure("internal", f"{type(error).__name__}: {error}")

    def _hello(self) -> Json:
        run = self._run
        self._owes_gone = self._owes_exit or not self._is_tree_gone()
        if self._sync is not None:
            self._sync.slow_at = time.monotonic()  # this daemon may have missed the event
        if self._save is not None:
            self._save.is_announced = False
        self._announced_background = None
        return {
            "ok": True,
            "protocol": PROTOCOL,
            "version": self._version,
            "pid": self._pid,
            "start_time": self.start_time,
            "boot_id": self._boot_id,
            "attempt": self._attempt.identity,
            "run": _shown_run(run, self._kill_at) if run is not None and self._owes_exit else None,
            "last_run": self._last_run,
            "last_exit": self._last_exit,
            "gone": not self._owes_gone,
            "syncing": self._sync is not None and self._is_tree_gone(),
            "pids": [_shown(stat) for stat in self._tree()],
            "held": sorted(self._held),
            "timeout_seconds": self._timeout_seconds,
            "lease_until_boottime": self._lease_until_boottime,
            "logs": {"lost_bytes": self._log.lost_bytes, "lost_lines": self._log.lost_lines},
        }

    def _start(self, connection: Connection, request: Json) -> Json | None:
        command = requests.command(request)
        pre_stop_command = requests.pre_stop(request)
        container = requests.container(request)
        terminal = requests.wanted_terminal(request, self._attempt)
        streams = requests.wanted_streams(request, self._directory)
        number = requests.field(request, "run", int)
        if self._terminating or self._leaving:
            return failure("stopping", "the shim is shutting down")
        self._pause.end()
        self._handle_children()
        if self._run is not None or not self._is_tree_gone():
            return failure("busy", f"processes of run {self._last_run} are still alive")
        if number <= self._last_run:
            return failure("stale_run", f"run {number} is not newer than the last run, {self._last_run}")
        if request.get("timeout_seconds") is not None:
            self._timeout_seconds = requests.seconds(request, "timeout_seconds")
        if _is_over(self._deadline_boottime()):
            return failure("timed_out", f"the attempt's timeout of {self._timeout_seconds:g} s has expired")
        if _is_over(self._lease_until_boottime):
            return failure("lease_expired", "the lease has expired and was not renewed")
        try:
            self._recreate_directories()
            marker, note_fd = self._mark(number, request)
        except ValueError as error:
            return failure("bad_request", str(error))
        except OSError as error:
            code = "disk_full" if error.errno in (errno.ENOSPC, errno.EDQUOT) else "spawn_failed"
            return failure(
                code,
                f"the command was not executed, because its run marker could not be written: {error.strerror}",
                error.errno,
            )
        reply = partial(self._channel.reply, connection, request.get("id"))
        if container is None:
            run = Run(self._shared, marker, note_fd, reply)
        else:
            run = ContainerRun(self._shared, marker, note_fd, reply, container)
        run.pre_stop_command, run.is_last = pre_stop_command, request.get("is_last") is True
        run.wanted_terminal = terminal
        run.wanted_streams = streams
        run.awaits_background = request.get("awaits_background") is True
        self._announced_background = None
        self._last_run = number
        self._last_exit = None
        self._run = run
        self._log.note(log_format.RUN_STARTED, number, json.dumps(_started_for_log(marker)))
        if self._timeout_seconds is not None:
            try:
                at = marker["attempt_started_boottime"] + self._timeout_seconds
                command = deadline.announce(command, self._directory, at)
            except OSError as error:
                run.output.note(f"warning: cannot write the deadline file: {error.strerror}")
        try:
            run.execute(command)
        except OSError as error:
            message = f"cannot start {launch.shown_program(command.argv[0])!r}: {error.strerror}"
            self._not_executed(run, "spawn_failed", message)
            return failure("spawn_failed", message, error.errno)
        self._attempt_started_boottime = marker["attempt_started_boottime"]
        self._set_timer()
        return None  # the run replies once its command has been executed

    def _mark(self, number: int, request: Json) -> tuple[Json, int]:
        """Write a run's marker, and return it with the descriptor of its file."""
        started_boottime = linux.boot_time()
        marker = {
            **self._attempt.identity,
            "run": number,
            "boot_id": self._boot_id,
            "port": request.get("port"),
            "cause": str(request.get("cause", ""))[:CAUSE_CHARACTERS_MAX],
            "restart_serial": request.get("restart_serial"),
            "started_at_utc": time.time(),
            "started_boottime": started_boottime,
            "note": requests.daemon_note(request),
            # The timeout counts from here. Stored in every marker, because the first may be pruned.
            "attempt_started_boottime": self._attempt_started_boottime or started_boottime,
            "pid": None,
            "start_time": None,
        }
        prepared = self._take_prepared(number)
        if prepared is None and number >= notes.RUNS_KEPT:
            notes.prune(self._runs_fd, keep=notes.RUNS_KEPT - 1)
        return marker, notes.create(self._runs_fd, number, marker, prepared)

    def _prepare_next(self) -> None:
        """Preallocate the next run's file now, so that a restart does not wait for it."""
        try:
            notes.prune(self._runs_fd)
            self._prepared = self._last_run + 1, notes.prepare(self._runs_fd, self._last_run + 1)
        except OSError:
            pass  # the next start creates it, or reports the error

    def _take_prepared(self, number: int) -> int | None:
        """Return the preallocated file's descriptor if it is for run `number`; otherwise discard the file."""
        if self._prepared is None:
            return None
        run, fd = self._prepared
        self._prepared = None
        if run == number:
            return fd
        notes.discard(self._runs_fd, run, fd)
        return None

    def _recreate_directories(self) -> None:
        """Recreate runs/ and logs/ if they were deleted. Raises OSError if the sandbox itself is gone."""
        if not self._is_in_place("runs", self._runs_fd):
            os.close(self._runs_fd)
            self._runs_fd = self._open_directory("runs")
        if not self._is_in_place("logs", self._log.logs_fd):
            self._log.move_to(self._open_directory("logs"))

    def _is_in_place(self, name: str, fd: int) -> bool:
        try:
            return os.path.samestat(os.stat(name, dir_fd=self._directory_fd), os.fstat(fd))
        except FileNotFoundError:
            return False

    def _not_executed(self, run: Run, code: str, message: str) -> None:
        if run.marker["attempt_started_boottime"] == run.marker["started_boottime"]:
            self._attempt_started_boottime = None
            run.amend(attempt_started_boottime=None)
        self._last_exit = run.not_executed(code, message)
        self._close_run(run)
        self._settle()

    def _stop_on_request(self, request: Json) -> Json:
        number = requests.signal_number(request.get("signal", self._attempt.stop_signal))
        grace = requests.seconds(request, "grace_seconds", self._attempt.stop_grace_seconds)
        reason = str(request.get("reason", "request"))[:CAUSE_CHARACTERS_MAX]
        self._stop(f"stop:{reason}", Stop(number, grace), reason)
        return {"ok": True}

    def _begin_pause(self, request: Json) -> Json:
        seconds = requests.seconds(request, "seconds")
        run = self._run
        if run is None or run.has_exited or run.stopping is not None:
            return failure("cannot_pause", "it is starting or stopping")
        is_container = isinstance(run, ContainerRun)
        processes = run.outside_processes() if is_container else self._tree()
        if not processes:
            return failure("cannot_pause", "it is starting or stopping")
        try:
            self._pause.begin(seconds, processes, is_container=is_container)
        except CannotPause as error:
            return failure("cannot_pause", str(error))
        return {"ok": True}

    def _limit_save(self, request: Json) -> Json:
        if self._save is not None:
            if request.get("seconds") is not None:
                self._save.limit(requests.seconds(request, "seconds", 0.0))
            if request.get("is_first_rank_gone") is True:
                self._save.follows_first_rank = False
        return {"ok": True}

    def _quit(self, connection: Connection, request: Json) -> Json:
        self._handle_children()
        if self._run is not None or not self._is_tree_gone():
            return failure("busy", f"processes of run {self._last_run} are still alive")
        self._leaving = True
        self._take_prepared(0)
        # Before replying, so that the daemon can start the next shim and lock the devices again.
        self._release(list(self._held))
        self._remove_traces()
        if request.get("spare") is True and connection.received_fds:
            self.spare_fd = connection.received_fds.pop()
            return {"ok": True, "spare": True}
        return {"ok": True}

    def _renew_lease(self, request: Json) -> Json:
        """Set the time at which a `--stop-after` run is stopped. Null removes the lease."""
        until = request.get("until_boottime")
        self._lease_until_boottime = None if until is None else requests.seconds(request, "until_boottime")
        self._set_timer()
        return {"ok": True}

    def _change_timeout(self, request: Json) -> Json:
        """Replace the timeout, which still counts from the first start. Null removes it."""
        is_removed = request.get("timeout_seconds", 0) is None
        self._timeout_seconds = None if is_removed else requests.seconds(request, "timeout_seconds")
        self._set_timer()
        try:
            deadline.publish(self._directory, self._deadline_boottime())
        except OSError as error:
            text = f"warning: cannot write the deadline file: {error.strerror}"
            self._log.note(log_format.SUPERVISOR, self._last_run, text)
        return {"ok": True}

    def _use_terminal(self, connection: Connection, request: Json) -> Json:
        """Resize the terminal if the request has a size. `attach` also makes the request's socket its client."""
        fd = connection.received_fds.pop(0) if request["op"] == "attach" and connection.received_fds else -1
        try:
            if self._terminal is None:
                return failure("no_terminal", "no command with a terminal is running")
            if "rows" in request:
                self._terminal.resize(*requests.terminal_size(request))
            if request["op"] != "attach":
                return {"ok": True}
            if fd < 0:
                return failure("bad_request", "attach needs a socket")
            return {"ok": True, "offset": self._terminal.attach(fd, requests.field(request, "offset", int))}
        finally:
            if fd >= 0:
                os.close(fd)

    def _attach_streams(self, connection: Connection, request: Json) -> Json:
        if not connection.received_fds:
            return failure("bad_request", "streams needs a socket")
        fd = connection.received_fds.pop(0)
        try:
            if self._streams is None:
                return failure("no_streams", "no command with a client's streams is running")
            self._streams.attach(fd, is_relayed=request.get("is_relayed") is True)
            return {"ok": True}
        finally:
            os.close(fd)

    def _hold(self, connection: Connection, request: Json) -> Json:
        """Keep the request's descriptors, one per name, until they are released or the shim exits."""
        names = requests.names(request)
        if len(connection.received_fds) < len(names):
            return failure("bad_request", f"got {len(names)} names but only {len(connection.received_fds)} descriptors")
        self._release(names)
        for name in names:
            self._held[name] = connection.received_fds.pop(0)
        return {"ok": True}

    def _release(self, names: list[str]) -> Json:
        for name in names:
            if name in self._held:
                os.close(self._held.pop(name))
        return {"ok": True}

    # --- exits ---

    def _handle_children(self) -> None:
        """Reap children, continue any kill in progress, and finish the run if its tree is gone."""
        self._reap()
        if self._is_killing and not self._is_tree_gone():
            self._sweep()
        self._settle()

    def _reap(self) -> None:
        while True:
            try:
                pid, status = os.waitpid(-1, os.WNOHANG)
            except ChildProcessError:
                break
            if pid == 0:
                break
            run = self._run
            if run is None:
                continue
            if pid == run.pid and not run.has_exited and run.background is None:
                self._main_ended(run, status)
            elif run.pre_stop is not None and pid == run.pre_stop.pid:
                run.pre_stop.reaped(status)
                self._after_pre_stop(run)
            elif status and self._background is not None and run.stopping is None:
                code = os.waitstatus_to_exitcode(status)
                ending = f"exited with {code}" if code > 0 else f"was killed by signal {-code}"
                run.output.note(f"warning: the background process {pid} {ending}")
        # A scan can miss a process that is forking, so only the lack of children proves that the work is over.
        if self._run is not None and self._background is not None and not _has_children():
            self._end_background(self._run)

    def _main_ended(self, run: Run, status: int) -> None:
        run.has_exited = True
        if run.report_fd >= 0:
            os.set_blocking(run.report_fd, True)  # EOF is certain: the dead child held the only write end
        while run.report_fd >= 0:
            run.read_report(self._not_executed)
        if self._run is not run:
            return  # the exec failed
        if run.begin_background(status):
            run.has_exited = False  # to the daemon, the timeout and a stop, the run goes on
        else:
            self._record_exit(run, status)

    def _follow_background(self, now: float) -> None:
        run = self._run
        background = self._background
        if run is None or background is None:
            return
        if _is_due(background.poll_at, now):
            run.sample_background(background, now, has_daemon=self._channel.has_connection)
            if run.stopping is None and (why := background.why_stop(now)):
                if background.is_computing:
                    run.output.note(f"the background processes {why}")
                self._end_background(run)
                self._settle()
                return
        if self._announced_background != background.is_computing:
            self._announced_background = background.is_computing
            names = names_of(run.left_processes())
            event = {"event": "background", "run": run.number, "is_computing": background.is_computing, "names": names}
            self._channel.broadcast(event)

    def _end_background(self, run: Run) -> None:
        """Record the postponed exit. Work that was stopped is no success, so it ends as if by the stop signal."""
        run.has_exited = True
        self._record_exit(run, 0 if run.stopping is None else run.stop_signal or self._attempt.stop_signal)

    def _record_exit(self, run: Run, status: int) -> None:
        self._after_pre_stop(run, kill_because="was ended, because the run has exited")
        alive = [stat for stat in self._tree() if not stat.is_zombie]
        note = run.exited(status, alive)
        if run.unsynced_exit is None:
            self._announce_exit(note)
        grace = run.stop_leftovers([] if self._is_killing else alive, is_stopping=self._kill_at is not None)
        if grace is not None:
            self._kill_within(grace)

    def _announce_exit(self, note: Json) -> None:
        self._last_exit = note
        self._channel.broadcast({"event": "exited", **note})

    def _settle(self) -> None:
        """Finish the run and any stop in progress, if the whole tree is gone."""
        if not self._is_tree_gone() or (self._run is not None and not self._run.has_exited):
            return
        was_stopping = self._kill_at is not None
        if self._save is not None:
            self._save.end()
        self._kill_at = self._sweep_at = self._unkillable_at = None
        self._is_killing = False
        self._sweep_pause_seconds = SWEEP_PAUSE_SECONDS[0]
        run = self._run
        if run is not None and run.unsynced_exit is not None:
            run.begin_sync(self._directory)
            return
        if run is not None:
            run.output.drain()
            self._close_run(run)
        if run is not None or was_stopping or self._owes_gone:
            self._owes_gone = False
            self._channel.broadcast({"event": "gone", "run": self._last_run})
        if self._terminating:
            self._leaving = True
        elif run is not None and not run.is_last:
            self._prepare_next()

    def _close_run(self, run: Run) -> None:
        run.close()
        self._run = None
        self._set_timer()

    # --- stopping ---

    def _stop(self, ended_by: str, stop: Stop, reason: str) -> None:
        """Signal the run's main process and group, and kill the tree after the grace period.

        The first stop runs the pre-stop command before the signal. A second stop can shorten the grace period, but not
        extend it.
        """
        self._pause.end()  # a frozen process cannot handle a signal
        self._reap()
        if self._run is not None and self._background is not None and not self._background.is_working(time.monotonic()):
            self._end_background(self._run)  # a leftover that only waits must not cost the command its success
        self._settle()
        run = self._run
        if run is not None and reason == "shutdown":
            run.record_before_shutdown()
        # A shutdown terminates the shim, and kills it when its own time is over. A save may use that time.
        cuts_save = reason in URGENT_REASONS and reason != "shim_terminated"
        if self._save is not None and (cuts_save or stop.signal == signal.SIGKILL):
            self._save.limit(0.0 if stop.signal == signal.SIGKILL else stop.grace_seconds)
        if self._is_tree_gone():
            return
        if run is not None and not run.has_exited:
            if run.stopping is None:
                run.ended_by = ended_by
                run.stopping = reason
                may_wait = reason not in URGENT_REASONS and not _is_over(self._lease_until_boottime)
                if may_wait and run.pre_stop_command is not None:
                    run.pre_stop = pre_stop.begin(run.pre_stop_command, run.output, stop)
                    self._set_timer()
            if reason in URGENT_REASONS:
                self._after_pre_stop(run, kill_because="was ended, because the stop cannot wait")
            if run.pre_stop is not None:
                return
        self._signal_stop(stop)

    def _after_pre_stop(self, run: Run, *, kill_because: str = "") -> None:
        """Send the stop signal that waited for the pre-stop command, if there is one."""
        command = run.pre_stop
        run.pre_stop = None
        if command is not None and kill_because:
            command.kill(kill_because)
        if command is not None and not run.has_exited:
            self._signal_stop(command.stop)

    def _signal_stop(self, stop: Stop) -> None:
        self._kill_within(0.0 if stop.signal == signal.SIGKILL else stop.grace_seconds)
        if self._run is not None and self._run.takes_signals:
            if self._save is not None and self._run.is_last:
                self._save.begin()
            self._run.note_writer(stop.signal)
            self._run.send(stop.signal)
        else:
            signal_each([stat for stat in self._tree() if not stat.is_zombie], stop.signal, self._attempt.cgroup)

    def _kill_within(self, seconds: float) -> None:
        kill_at = time.monotonic() + seconds
        self._kill_at = kill_at if self._kill_at is None else min(self._kill_at, kill_at)

    def _wait_for_save(self, save: saves.SaveTime, now: float) -> None:
        """Postpone SIGKILL by one poll if the run is writing a save, and has time left for it."""
        if save.watch is None or save.watch.is_over:
            return
        save.watch.pids = [stat.pid for stat in self._tree()]
        save.poll_at = now + saves.POLL_SECONDS
        seconds = save.until - now
        if (timeout_at := self._deadline_boottime()) is not None:
            seconds = min(seconds, timeout_at + save.rules.overtime_seconds - linux.boot_time())
        # After this time, the replica may be running elsewhere.
        lease_ends = (self._lease_until_boottime or math.inf) + self._attempt.stop_grace_seconds
        left = min(seconds, lease_ends - linux.boot_time())
        if left > 0 and save.spares_run(now):
            if _is_due(self._kill_at, now):
                self._kill_at = now + min(saves.POLL_SECONDS, left)
            if not save.is_announced:
                save.is_announced = True
                self._channel.broadcast({"event": "saving", "run": self._last_run, "seconds": seconds})
        elif _is_due(self._kill_at, now):
            why = "its time to save is over" if save.watch.is_saving(now) else "it is not writing a save"
            self._log.note(log_format.SUPERVISOR, self._last_run, f"killing the run: {why}")
            save.end()

    def _begin_killing(self, now: float) -> None:
        if self._run is not None:
            self._run.note_kill()
        if self._run is not None and (spared_seconds := self._run.kill_outside()) is not None:
            self._kill_at = now + spared_seconds
            return
        self._is_killing = True
        self._unkillable_at = now + UNKILLABLE_AFTER_SECONDS
        self._sweep()

    def _sweep(self) -> None:
        """Send SIGKILL to the whole tree, repeating a bounded number of times for new processes."""
        signalled: set[tuple[int, int]] = set()
        if self._run is not None:
            self._run.kill_outside()
        for _ in range(SWEEP_PASSES_MAX):
            if self._attempt.cgroup is not None:
                tree.kill_cgroup(self._attempt.cgroup)
            alive = [stat for stat in self._tree() if not stat.is_zombie]
            fresh = {(stat.pid, stat.start_time) for stat in alive} - signalled
            if not fresh:
                break
            tree.signal_own_tree(signal.SIGKILL, members=alive, whole_groups=True, cgroup=self._attempt.cgroup)
            signalled |= fresh
            self._reap()
        self._reap()
        self._settle()
        if self._is_killing:
            self._sweep_at = time.monotonic() + self._sweep_pause_seconds
            self._sweep_pause_seconds = min(self._sweep_pause_seconds * 2, SWEEP_PAUSE_SECONDS[1])

    def _tree(self) -> list[tree.ProcessStat]:
        found = {stat.pid: stat for stat in tree.descendants(self._pid)} if _has_children() else {}
        if self._attempt.cgroup is not None:
            for pid in tree.cgroup_pids(self._attempt.cgroup):
                stat = tree.process_stat(pid) if pid not in found and pid != self._pid else None
                if stat is not None:
                    found[pid] = stat
        if self._run is not None:
            found |= {stat.pid: stat for stat in self._run.outside_processes()}
        return list(found.values())

    def _is_tree_gone(self) -> bool:
        if self._run is not None and self._run.outside_processes():
            return False
        return not _has_children() and (self._attempt.cgroup is None or not tree.cgroup_pids(self._attempt.cgroup))

    # --- timeout and lease ---

    def _deadline_boottime(self) -> float | None:
        if self._timeout_seconds is None or self._attempt_started_boottime is None:
            return None
        return self._attempt_started_boottime + self._timeout_seconds

    def _set_timer(self) -> None:
        """Arm the timer for the next deadline. It uses CLOCK_BOOTTIME, so time spent suspended counts."""
        run = self._run
        is_running = run is not None and not run.has_exited and not run.stop_signal
        limit = self._deadline_boottime() if run is None or run.pre_stop is None else run.pre_stop.until_boottime
        deadlines = [at for at in (limit, self._lease_until_boottime) if at is not None and is_running]
        fraction, whole = math.modf(max(min(deadlines), 0.001)) if deadlines else (0.0, 0.0)
        # struct itimerspec: the interval (none), then the expiry time. All zeros disarm the timer.
        setting = _TimerSetting(0, 0, int(whole), int(fraction * 1e9))
        if _timerfd_settime(self._timer_fd, _TIMERFD_ABSOLUTE, ctypes.byref(setting), None) != 0:
            raise OSError(ctypes.get_errno(), "timerfd_settime: " + os.strerror(ctypes.get_errno()))

    def _on_timer(self) -> None:
        try:
            os.read(self._timer_fd, 8)
        except BlockingIOError:
            return  # the timer was rearmed
        run = self._run
        if run is None or run.has_exited or run.stop_signal:
            return
        grace_seconds = self._attempt.stop_grace_seconds
        running = run.pre_stop
        if running is None and _is_over(self._deadline_boottime()):
            text = f"the attempt's timeout of {self._timeout_seconds:g} s has expired"
            ended_by = "timeout"
            reason = "timeout"
        elif _is_over(self._lease_until_boottime):
            text = "the lease was not renewed in time"
            ended_by = "stop:lease_expired"
            reason = "lease_expired"
            assert self._lease_until_boottime is not None
            # The grace period counts from the lease's end: after a suspension, the replica may be running elsewhere.
            grace_seconds = max(0.0, self._lease_until_boottime + grace_seconds - linux.boot_time())
        elif running is not None and _is_over(running.until_boottime):
            self._after_pre_stop(run, kill_because=f"timed out after {running.timeout_seconds:g} s")
            return
        else:
            self._set_timer()
            return
        self._log.note(log_format.SUPERVISOR, run.number, f"{text}: stopping the run")
        self._stop(ended_by, Stop(self._attempt.stop_signal, grace_seconds), reason)

    # --- setup ---

    def _open_directory(self, name: str) -> int:
        try:
            os.mkdir(name, 0o700, dir_fd=self._directory_fd)
        except FileExistsError:
            pass
        flags = os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC
        return os.open(name, flags, dir_fd=self._directory_fd)

    def _load_previous_runs(self) -> None:
        """Resume from an earlier shim's records: run numbers continue, and so does the timeout within one boot."""
        if not notes.numbers(self._runs_fd):
            return
        notes.drop_unmarked(self._runs_fd)
        numbers = notes.numbers(self._runs_fd)
        self._last_run = numbers[-1] if numbers else 0
        for record in notes.read_all(f"/proc/self/fd/{self._runs_fd}"):
            self._last_exit = record.exit if record.run == self._last_run else None
            if record.marker.get("boot_id") == self._boot_id:
                self._attempt_started_boottime = record.marker.get("attempt_started_boottime")

    def _publish(self) -> None:
        content = {
            "pid": self._pid,
            "start_time": self.start_time,
            "boot_id": self._boot_id,
            "protocol": PROTOCOL,
            "version": self._version,
        }
        fd = os.open(
            "shim.json.new", os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600, dir_fd=self._directory_fd
        )
        try:
            os.write(fd, json.dumps(content).encode() + b"\n")
        finally:
            os.close(fd)
        os.rename("shim.json.new", "shim.json", src_dir_fd=self._directory_fd, dst_dir_fd=self._directory_fd)

    def _watch_signals(self) -> None:
        signal.set_wakeup_fd(self._wakeup_write, warn_on_full_buffer=False)
        for number in launch.HANDLED:
            linux.raw_signal.signal(number, _wakeup_only)
        linux.raw_signal.pthread_sigmask(signal.SIG_SETMASK, [])


def _lock(directory_fd: int) -> int:
    lock_fd = os.open("shim.lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600, dir_fd=directory_fd)
    try:
        fcntl.flock(lock_fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        raise AlreadyRunning("a shim is already running in this directory") from None
    return lock_fd


def _setup_failure(error: Exception, directory: str) -> Json:
    if isinstance(error, AlreadyRunning):
        return failure("already_running", str(error))
    if isinstance(error, OSError):
        code = "disk_full" if error.errno in (errno.ENOSPC, errno.EDQUOT) else "shim_failed"
        return failure(code, f"cannot set up the shim in {directory}: {error}", error.errno)
    return failure("bad_attempt", str(error))


def _shown(stat: tree.ProcessStat) -> Json:
    return {"pid": stat.pid, "start_time": stat.start_time, "comm": stat.comm, "state": stat.state}


def _shown_run(run: Run, kill_at: float | None) -> Json:
    shown = (
        "run",
        "pid",
        "start_time",
        "port",
        "cause",
        "restart_serial",
        "started_at_utc",
        "started_boottime",
        "note",
    )
    document = {**{key: run.marker[key] for key in shown}, "stopping": run.stopping}
    return document if kill_at is None else document | {"kill_in_seconds": max(0.0, kill_at - time.monotonic())}


def _started_for_log(marker: Json) -> Json:
    return {key: marker[key] for key in ("run", "cause", "port", "restart_serial")}


def _has_children() -> bool:
    try:
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return False
    return True


def _is_due(at: float | None, now: float) -> bool:
    return at is not None and now >= at


def _is_over(deadline_boottime: float | None) -> bool:
    # Allow for the rounding of the timer's deadline to nanoseconds.
    return deadline_boottime is not None and linux.boot_time() >= deadline_boottime - 1e-6


def _send_json(fd: int, message: Json) -> bool:
    try:
        os.write(fd, json.dumps(message).encode() + b"\n")
        return True
    except OSError:
        return False


def _wakeup_only(number: int, frame: object) -> None:
    """Do nothing. Python writes a signal to the wakeup pipe only if it has a handler."""
