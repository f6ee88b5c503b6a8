"""Supervise the runs of one attempt: execute commands, capture output, record exits and kill leftover processes.

The daemon decides on restarts and ports, and may be killed at any time. The shim does everything that must continue
without it: reading the pipes, recording exits, enforcing the timeout and the lease, and finishing a stop.

A tethered shim holds a pipe from the daemon. When that closes, the shim stops its run and exits. `submit --target
local` uses this, because no daemon will return.

The shim is a child subreaper, so it has a child for as long as any process of the run is alive. No children and an
empty cgroup therefore prove that the run is gone. A container may run outside both, and is tracked by containers.py.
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
from typing import Any, TypeAlias

from gpulayer.shim import launch, limits, linux, log_format, notes, requests, tree
from gpulayer.shim.channel import SOCKET_NAME, Channel, Connection, failure, listen
from gpulayer.shim.containers import Container
from gpulayer.shim.log_writer import LogWriter
from gpulayer.shim.pre_stop import URGENT_REASONS, PreStop, RunningPreStop
from gpulayer.shim.requests import BadAttempt, BadRequest

Json: TypeAlias = dict[str, Any]

PROTOCOL = 1
# Asks the shim to recreate its socket. Ignored by default, so it is harmless to an older shim.
LISTEN_AGAIN = signal.SIGURG
# One read empties a pipe. This is a quarter of pipe-max-size, so that the pipes of dozens of replicas fit in an
# unprivileged user's pipe-user-pages-soft.
PIPE_BYTES = 256 * 1024
# Caps the grace period of the processes that remain after the main process exits by itself.
LEFTOVER_GRACE_SECONDS_MAX = 10.0
# The backoff between repeated kills. Exits are noticed immediately regardless.
SWEEP_PAUSE_SECONDS = (0.01, 1.0)
# Passes per sweep: enough to outrun a fork chain, without starving the socket.
SWEEP_PASSES_MAX = 64
UNKILLABLE_AFTER_SECONDS = 5.0
UNKILLABLE_AGAIN_SECONDS = 30.0
# The time for an engine to report the exit code and remove a container that was killed, or that exited by itself.
ENGINE_SECONDS_AFTER_KILL = 5.0
ENGINE_SECONDS_AFTER_EXIT = 60.0
LEFT_NAMES_MAX = 5
CAUSE_CHARACTERS_MAX = 200
# A character can take twelve bytes in JSON, and the exit note must fit in notes.HALF_BYTES.
MESSAGE_CHARACTERS_MAX = 250

_LIBC = ctypes.CDLL(None, use_errno=True)
# Resolved here, so that the spawner does it once for all shims.
_timerfd_create, _timerfd_settime, _TimerSetting = _LIBC.timerfd_create, _LIBC.timerfd_settime, ctypes.c_long * 4
_TIMERFD_ABSOLUTE = 1


class AlreadyRunning(Exception):
    """Another shim holds this directory's lock."""


class Run:
    """One run, from its marker until its whole process tree is gone."""

    def __init__(self, number: int, marker: Json, note_fd: int) -> None:
        self.number = number
        self.marker = marker
        self.note_fd = note_fd
        self.pid = 0
        self.start_time = 0
        self.pipes: dict[int, int] = {}
        """Read end -> stream."""
        self.report_fd = -1
        """Open until the command has been executed."""
        self.report = b""
        self.requester: tuple[Connection, object] | None = None
        self.command: launch.Command | None = None
        self.ended_by = "itself"
        self.stopping: str | None = None
        self.stop_signal = 0
        """0 until the stop signal has been sent."""
        self.pre_stop: PreStop | None = None
        self.running_pre_stop: RunningPreStop | None = None
        self.container: Container | None = None
        self.container_fd = -1
        """Readable when the container has ended."""
        self.deferred_reply: Json | None = None
        """The reply to `start`, until the container runs."""
        self.memory = limits.MemoryWatch(())
        self.has_exited = False
        self.is_last = False
        """Whether the daemon expects no further run."""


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
        self._directory_fd = directory_fd
        self._lock_fd = lock_fd
        self._attempt = requests.read_attempt(self._directory_fd, directory)
        self._nofile = self._attempt.nofile or nofile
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
        self._is_killing = False
        self._sweep_at: float | None = None
        self._sweep_pause_seconds = SWEEP_PAUSE_SECONDS[0]
        self._unkillable_at: float | None = None
        self._owes_gone = False
        """A hello reported processes, which may be those of a session between two runs."""
        self._leaving = False
        self._terminating = False
        self.spare_fd = -1

        # Unlike a bytearray, these pages use no memory until there is output.
        self._buffer = memoryview(mmap.mmap(-1, PIPE_BYTES, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS))
        self._epoll = select.epoll()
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
        self._buffer.release()  # unmaps it
        if self._terminating:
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
            if self._channel.owns(fd):
                self._channel.handle(fd, events)
            elif self._run is not None and fd in self._run.pipes:
                self._read_pipe(self._run, fd)
            elif self._run is not None and fd == self._run.report_fd:
                self._read_report(self._run)
            elif self._run is not None and fd == self._run.container_fd:
                self._container_ended(self._run)
            elif fd == self._timer_fd:
                self._on_timer()
            elif fd == self._tether_fd:
                self._on_tether_closed()
        if child_changed:
            self._handle_children()
        now = time.monotonic()
        if self._run is not None and (poll_at := self._container_poll_at()) is not None and now >= poll_at:
            self._poll_container(self._run)
        if self._kill_at is not None and not self._is_killing and now >= self._kill_at and not self._kill_container():
            self._is_killing = True
            self._unkillable_at = now + UNKILLABLE_AFTER_SECONDS
            self._sweep()
        elif self._sweep_at is not None and now >= self._sweep_at:
            self._sweep()
        if self._unkillable_at is not None and now >= self._unkillable_at:
            self._unkillable_at = now + UNKILLABLE_AGAIN_SECONDS
            self._channel.broadcast({"event": "unkillable", "pids": [stat.pid for stat in self._tree()]})

    def _seconds_to_wait(self) -> float | None:
        """Return the poll timeout: None unless a start or stop is in progress, so that an idle shim never wakes."""
        times = [at for at in (self._sweep_at, self._unkillable_at, self._container_poll_at()) if at is not None]
        if self._kill_at is not None and not self._is_killing:
            times.append(self._kill_at)
        return max(min(times) - time.monotonic(), 0.0) if times else None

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
        self._stop("shim_terminated", self._attempt.stop_signal, self._attempt.stop_grace_seconds, "shim_terminated")
        self._leaving = self._is_tree_gone()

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
                case "pids":
                    return {"ok": True, "pids": [_shown(stat) for stat in self._tree()]}
                case "log":
                    self._log.note(log_format.SUPERVISOR, self._last_run, requests.field(request, "text", str))
                    return {"ok": True}
                case "lease":
                    return self._renew_lease(request)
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
        self._owes_gone = not self._is_tree_gone()
        return {
            "ok": True,
            "protocol": PROTOCOL,
            "version": self._version,
            "pid": self._pid,
            "start_time": self.start_time,
            "boot_id": self._boot_id,
            "attempt": self._attempt.identity,
            "run": _shown_run(run) if run is not None and not run.has_exited else None,
            "last_run": self._last_run,
            "last_exit": self._last_exit,
            "gone": not self._owes_gone,
            "pids": [_shown(stat) for stat in self._tree()],
            "held": sorted(self._held),
            "lease_until_boottime": self._lease_until_boottime,
            "logs": {"lost_bytes": self._log.lost_bytes, "lost_lines": self._log.lost_lines},
        }

    def _start(self, connection: Connection, request: Json) -> Json | None:
        command, pre_stop = requests.command(request), requests.pre_stop(request)
        container = requests.container(request)
        number = requests.field(request, "run", int)
        if self._terminating or self._leaving:
            return failure("stopping", "the shim is shutting down")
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
            run = self._mark(number, request)
        except ValueError as error:
            return failure("bad_request", str(error))
        except OSError as error:
            code = "disk_full" if error.errno in (errno.ENOSPC, errno.EDQUOT) else "spawn_failed"
            return failure(
                code,
                f"the command was not executed, because its run marker could not be written: {error.strerror}",
                error.errno,
            )
        self._last_run, self._last_exit, self._run = number, None, run
        run.command, run.requester = command, (connection, request.get("id"))
        run.pre_stop, run.container, run.is_last = pre_stop, container, request.get("is_last") is True
        self._log.note(log_format.RUN_STARTED, number, json.dumps(_started_for_log(run.marker)))
        return self._execute(run, command)

    def _mark(self, number: int, request: Json) -> Run:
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
        return Run(number, marker, notes.create(self._runs_fd, number, marker, prepared))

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

    def _launch(self, run: Run, command: launch.Command) -> launch.Launched:
        """Fork a command whose output goes to the run's log. Raises OSError."""
        pipes: list[int] = []
        try:
            stdout_read, stdout_write = _pipe(pipes)
            stderr_read, stderr_write = _pipe(pipes)
            launched = launch.launch(
                command._replace(limits=self._attempt.limits),
                stdout_fd=stdout_write,
                stderr_fd=stderr_write,
                cgroup=self._attempt.cgroup,
                nofile=self._nofile,
            )
        except OSError:
            for fd in pipes:
                os.close(fd)
            raise
        os.close(stdout_write)
        os.close(stderr_write)
        for fd, stream in ((stdout_read, log_format.STDOUT), (stderr_read, log_format.STDERR)):
            run.pipes[fd] = stream
            self._epoll.register(fd, select.EPOLLIN)
        return launched

    def _execute(self, run: Run, command: launch.Command) -> Json | None:
        try:
            if self._attempt.cgroup is not None and run.number > 1:  # the daemon made a new one for the first run
                tree.renew_cgroup(self._attempt.cgroup)
            run.memory = limits.MemoryWatch.of_new_run(self._attempt.limits)
            run.pid, run.report_fd = self._launch(run, command)
        except OSError as error:
            message = f"cannot start {command.argv[0]!r}: {error.strerror}"
            self._not_executed(run, "spawn_failed", message)
            return failure("spawn_failed", message, error.errno)
        self._epoll.register(run.report_fd, select.EPOLLIN)
        stat = tree.process_stat(run.pid)
        run.start_time = stat.start_time if stat is not None else 0
        run.marker.update(pid=run.pid, start_time=run.start_time)
        self._amend(run)
        self._attempt_started_boottime = run.marker["attempt_started_boottime"]
        self._set_timer()
        return None  # _read_report replies once the command has been executed

    def _read_report(self, run: Run) -> None:
        """Read the child's report and, at its end, reply to `start`."""
        try:
            part = os.read(run.report_fd, 65536)
        except BlockingIOError:
            return
        if part:
            run.report += part
            return
        self._epoll.unregister(run.report_fd)
        os.close(run.report_fd)
        run.report_fd = -1
        report = launch.parse_report(run.report)
        assert run.command is not None
        if report.failed_step:
            code, message = launch.explain(run.command, report)
            answer = failure(code, message, report.failed_errno)
            if not run.has_exited:
                os.waitpid(run.pid, 0)  # it exits right after reporting
            self._not_executed(run, code, message)
        else:
            answer = {"ok": True, "pid": run.pid, "start_time": run.start_time}
        if report.cgroup_errno:
            answer["cgroup_error"] = f"{self._attempt.cgroup}: {os.strerror(report.cgroup_errno)}"
        run.command, run.deferred_reply = None, answer
        if run.container is None or report.failed_step:
            self._reply_to_start(run)

    def _reply_to_start(self, run: Run) -> None:
        if run.requester is not None and run.deferred_reply is not None:
            self._channel.reply(*run.requester, run.deferred_reply)
            run.requester = run.deferred_reply = None

    def _not_executed(self, run: Run, code: str, message: str) -> None:
        """Record a failed exec as an exit, so that its marker is not mistaken for an interrupted run."""
        if run.marker["attempt_started_boottime"] == run.marker["started_boottime"]:
            self._attempt_started_boottime = run.marker["attempt_started_boottime"] = None
            self._amend(run)
            self._set_timer()
        run.ended_by = "spawn_failed"
        self._note_exit(run, code=None, signal_number=None, core_dumped=False, left=[], not_executed=(code, message))
        self._close_run(run)
        self._settle()

    def _stop_on_request(self, request: Json) -> Json:
        number = requests.signal_number(request.get("signal", self._attempt.stop_signal))
        grace = requests.seconds(request, "grace_seconds", self._attempt.stop_grace_seconds)
        reason = str(request.get("reason", "request"))[:CAUSE_CHARACTERS_MAX]
        self._stop(f"stop:{reason}", number, grace, reason)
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

    # --- containers ---

    def _container_poll_at(self) -> float | None:
        run = self._run
        return None if run is None or run.container is None or run.deferred_reply is None else run.container.poll_at

    def _poll_container(self, run: Run) -> None:
        """Reply to `start` if the container's command runs, and deliver a stop that has waited for it."""
        container = run.container
        if container is None or run.deferred_reply is None or not container.poll():
            return
        assert container.first is not None
        assert container.main is not None
        process = {"pid": container.main.pid, "start_time": container.main.start_time}
        run.memory = limits.MemoryWatch.of_container(container.first.pid)
        run.marker.update(process)
        self._amend(run)
        run.deferred_reply.update(process)
        self._reply_to_start(run)
        try:
            run.container_fd = linux.pidfd_open(container.first.pid)
            self._epoll.register(run.container_fd, select.EPOLLIN)
        except OSError:
            pass  # it has exited, or the kernel is old; the client's exit or the grace period ends the run
        if run.stop_signal:
            container.send(run.stop_signal)

    def _container_ended(self, run: Run) -> None:
        run.memory.oom_peak_bytes()  # the engine is about to remove the cgroup
        self._unwatch_container(run)
        self._kill_within(ENGINE_SECONDS_AFTER_EXIT)
        self._handle_children()

    def _unwatch_container(self, run: Run) -> None:
        if run.container_fd >= 0:
            self._epoll.unregister(run.container_fd)
            os.close(run.container_fd)
            run.container_fd = -1

    def _kill_container(self) -> bool:
        """Kill a live container ahead of its engine's client, and return whether the client gets more time."""
        container = None if self._run is None else self._run.container
        if container is None or container.was_killed:
            return False
        container.kill()
        if container.was_killed:
            self._kill_at = time.monotonic() + ENGINE_SECONDS_AFTER_KILL
        return container.was_killed

    def _client_ended(self, run: Run, container: Container, status: int) -> None:
        """Record the exit of an engine's client as that of its container, and stop the container if it lives on."""
        self._poll_container(run)
        self._reply_to_start(run)
        self._drain(run)
        code = os.waitstatus_to_exitcode(status)
        error = container.start_error(code)
        if code < 0 and container.main is None:
            error = "the engine did not start the container in time" if run.stopping == "start_hangs" else ""
        elif container.is_alive() or (code < 0 and run.stopping is None):
            error = error or "the engine's client ended without the container's exit code"
        elif code - 128 == (signal.SIGKILL if container.was_killed else run.stop_signal) != 0:
            code = 128 - code  # engines report a signal as 128 + N, which is certain only for the one that was sent
        self._note_exit(
            run,
            code=code if code >= 0 else None,
            signal_number=-code if code < 0 else None,
            core_dumped=False,
            left=[],
            engine_error=error,
        )
        assert self._last_exit is not None
        self._channel.broadcast({"event": "exited", **self._last_exit})
        if not run.stop_signal:
            container.send(self._attempt.stop_signal)
        self._kill_within(LEFTOVER_GRACE_SECONDS_MAX)  # the engine's helpers are not signalled, as they clean up

    def _kill_within(self, seconds: float) -> None:
        kill_at = time.monotonic() + seconds
        self._kill_at = kill_at if self._kill_at is None else min(self._kill_at, kill_at)

    # --- output ---

    def _read_pipe(self, run: Run, fd: int) -> int:
        """Log one buffer of a pipe's output, and return its size. Closes the pipe at EOF."""
        try:
            size = os.readv(fd, [self._buffer])
        except BlockingIOError:
            return 0
        if size:
            self._log.output(run.pipes[fd], run.number, self._buffer[:size])
            if run.container is not None and run.pipes[fd] == log_format.STDERR:
                run.container.note_stderr(self._buffer[:size])
            return size
        self._close_pipe(run, fd)
        return 0

    def _drain(self, run: Run) -> None:
        """Log the main process's last output. Reads at most one pipe capacity, as other processes may keep writing."""
        for fd in list(run.pipes):
            unread = fcntl.fcntl(fd, linux.F_GETPIPE_SZ)
            while unread > 0 and fd in run.pipes:
                size = self._read_pipe(run, fd)
                unread = unread - size if size else 0

    def _close_pipe(self, run: Run, fd: int) -> None:
        self._epoll.unregister(fd)
        os.close(fd)
        del run.pipes[fd]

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
                return
            if pid == 0:
                return
            run = self._run
            if run is not None and pid == run.pid and not run.has_exited:
                self._main_ended(run, status)
            elif run is not None and run.running_pre_stop is not None and pid == run.running_pre_stop.launched.pid:
                self._end_pre_stop(run, run.running_pre_stop.describe_exit(status), is_reaped=True)

    def _main_ended(self, run: Run, status: int) -> None:
        run.has_exited = True
        if run.report_fd >= 0:
            os.set_blocking(run.report_fd, True)  # EOF is certain: the dead child held the only write end
        while run.report_fd >= 0:
            self._read_report(run)
        if self._run is not run:
            return  # the exec failed
        self._end_pre_stop(run, "was ended, because the run has exited")
        if run.container is not None:
            self._client_ended(run, run.container, status)
            return
        left = [stat for stat in self._tree() if not stat.is_zombie]
        self._drain(run)
        is_signal = os.WIFSIGNALED(status)
        self._note_exit(
            run,
            code=None if is_signal else os.WEXITSTATUS(status),
            signal_number=os.WTERMSIG(status) if is_signal else None,
            core_dumped=os.WCOREDUMP(status),
            left=[stat for stat in left if not tree.is_of_session(stat.pid)],
        )
        assert self._last_exit is not None
        self._channel.broadcast({"event": "exited", **self._last_exit})
        if left and not self._is_killing:
            # During a stop, the main process's group already got the signal, and a second one may force an exit.
            unsignalled = [stat for stat in left if not run.stop_signal or stat.pgrp != run.pid]
            self._send_signal(run.stop_signal or self._attempt.stop_signal, unsignalled)
            if self._kill_at is None:
                grace = min(self._attempt.stop_grace_seconds, LEFTOVER_GRACE_SECONDS_MAX)
                self._kill_at = time.monotonic() + grace

    def _note_exit(
        self,
        run: Run,
        *,
        code: int | None,
        signal_number: int | None,
        core_dumped: bool,
        left: list[tree.ProcessStat],
        not_executed: tuple[str, str] | None = None,
        engine_error: str = "",
    ) -> None:
        note = {
            "run": run.number,
            "code": code,
            "signal": signal_number,
            "ended_by": run.ended_by,
            "ended_at_utc": time.time(),
            "uptime_seconds": round(linux.boot_time() - run.marker["started_boottime"], 6),
            "left_background": len(left),
            "left_names": [stat.comm for stat in left[:LEFT_NAMES_MAX]],
            "core_dumped": core_dumped,
        }
        if (peak := run.memory.oom_peak_bytes()) is not None:
            note["oom_peak_bytes"] = peak
        if not_executed is not None:
            note["error"], note["message"] = not_executed[0], not_executed[1][:MESSAGE_CHARACTERS_MAX]
        elif engine_error:
            half = MESSAGE_CHARACTERS_MAX // 2  # engines put the cause at the end
            is_long = len(engine_error) > MESSAGE_CHARACTERS_MAX
            note["engine_error"] = (
                f"{engine_error[: half - 40]}…{engine_error[-half - 39 :]}" if is_long else engine_error
            )
        self._log.note(log_format.RUN_ENDED, run.number, json.dumps(note))
        try:
            notes.write_exit(run.note_fd, note)
        except (OSError, ValueError) as error:
            # The space is reserved, so the disk is broken. Connected clients still receive the exit.
            note["not_noted"] = str(error)
        self._last_exit = note

    def _settle(self) -> None:
        """Finish the run and any stop in progress, if the whole tree is gone."""
        if not self._is_tree_gone() or (self._run is not None and not self._run.has_exited):
            return
        was_stopping = self._kill_at is not None
        self._kill_at = self._sweep_at = self._unkillable_at = None
        self._is_killing = False
        self._sweep_pause_seconds = SWEEP_PAUSE_SECONDS[0]
        run = self._run
        if run is not None:
            self._drain(run)
            self._close_run(run)
        if run is not None or was_stopping or self._owes_gone:
            self._owes_gone = False
            self._channel.broadcast({"event": "gone", "run": self._last_run})
        if self._terminating:
            self._leaving = True
        elif run is not None and not run.is_last:
            self._prepare_next()

    def _close_run(self, run: Run) -> None:
        # A process outside the tree may still hold a pipe; its output is discarded.
        for fd in list(run.pipes):
            self._close_pipe(run, fd)
        self._unwatch_container(run)
        os.close(run.note_fd)
        self._run = None
        self._set_timer()

    # --- stopping ---

    def _stop(self, ended_by: str, signal_number: int, grace_seconds: float, reason: str) -> None:
        """Signal the run's main process and group, and kill the tree after the grace period.

        The first stop runs the pre-stop command before the signal. A second stop can shorten the grace period, but not
        extend it.
        """
        self._reap()
        self._settle()
        if self._is_tree_gone():
            return
        run = self._run
        if run is not None and not run.has_exited:
            if run.stopping is None:
                run.ended_by, run.stopping = ended_by, reason
                if reason not in URGENT_REASONS:
                    self._begin_pre_stop(run, signal_number, grace_seconds)
            if reason in URGENT_REASONS:
                self._end_pre_stop(run, "was ended, because the stop cannot wait")
            if run.running_pre_stop is not None:
                return
        self._signal_stop(signal_number, grace_seconds)

    def _begin_pre_stop(self, run: Run, signal_number: int, grace_seconds: float) -> None:
        if run.pre_stop is None or _is_over(self._lease_until_boottime):
            return
        self._log.note(log_format.SUPERVISOR, run.number, "running the pre-stop command")
        try:
            launched = self._launch(run, run.pre_stop.command)
        except OSError as error:
            self._log.note(log_format.SUPERVISOR, run.number, f"the pre-stop command failed to start: {error.strerror}")
            return
        until = linux.boot_time() + run.pre_stop.timeout_seconds
        run.running_pre_stop = RunningPreStop(run.pre_stop, launched, until, signal_number, grace_seconds)
        self._set_timer()

    def _end_pre_stop(self, run: Run, result: str, *, is_reaped: bool = False) -> None:
        """End the pre-stop command if it is running, log `result`, and send the stop signal that waited for it."""
        running, run.running_pre_stop = run.running_pre_stop, None
        if running is None:
            return
        if not is_reaped:
            running.kill()
        os.close(running.launched.report_fd)
        self._drain(run)
        self._log.note(log_format.SUPERVISOR, run.number, f"the pre-stop command {result}")
        if not run.has_exited:
            self._signal_stop(running.stop_signal, running.grace_seconds)

    def _signal_stop(self, signal_number: int, grace_seconds: float) -> None:
        self._kill_within(0.0 if signal_number == signal.SIGKILL else grace_seconds)
        run = self._run
        if run is not None and run.container is not None:
            if signal_number not in (run.stop_signal, signal.SIGKILL):
                run.container.send(signal_number)
            run.stop_signal = signal_number
            return
        if run is None or run.has_exited:
            self._send_signal(signal_number, [stat for stat in self._tree() if not stat.is_zombie])
            return
        if run.stop_signal != signal_number:
            run.stop_signal = signal_number
            _signal_group_of(run.pid, signal_number)

    def _send_signal(self, signal_number: int, to: list[tree.ProcessStat]) -> None:
        for number in (signal_number, signal.SIGCONT):
            tree.signal_own_tree(number, members=to, cgroup=self._attempt.cgroup)

    def _sweep(self) -> None:
        """Send SIGKILL to the whole tree, repeating a bounded number of times for new processes."""
        signalled: set[tuple[int, int]] = set()
        if self._run is not None and self._run.container is not None:
            self._run.container.kill()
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
        if self._run is not None and self._run.container is not None:
            found |= {stat.pid: stat for stat in self._run.container.processes()}
        return list(found.values())

    def _is_tree_gone(self) -> bool:
        if self._run is not None and self._run.container is not None and self._run.container.is_alive():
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
        pre_stop = None if run is None else run.running_pre_stop
        limit = self._deadline_boottime() if pre_stop is None else pre_stop.until_boottime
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
        grace_seconds, running = self._attempt.stop_grace_seconds, run.running_pre_stop
        if running is None and _is_over(self._deadline_boottime()):
            text, ended_by, reason = (
                f"the attempt's timeout of {self._timeout_seconds:g} s has expired",
                "timeout",
                "timeout",
            )
        elif _is_over(self._lease_until_boottime):
            text, ended_by, reason = "the lease was not renewed in time", "stop:lease_expired", "lease_expired"
            assert self._lease_until_boottime is not None
            # The grace period counts from the lease's end: after a suspension, the replica may be running elsewhere.
            grace_seconds = max(0.0, self._lease_until_boottime + grace_seconds - linux.boot_time())
        elif running is not None and _is_over(running.until_boottime):
            self._end_pre_stop(run, f"timed out after {running.pre_stop.timeout_seconds:g} s")
            return
        else:
            self._set_timer()
            return
        self._log.note(log_format.SUPERVISOR, run.number, f"{text}: stopping the run")
        self._stop(ended_by, self._attempt.stop_signal, grace_seconds, reason)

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

    def _amend(self, run: Run) -> None:
        try:
            notes.amend_marker(run.note_fd, run.marker)
        except OSError:
            pass  # the marker is already durable, and the pid is optional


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


def _shown_run(run: Run) -> Json:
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
    return {**{key: run.marker[key] for key in shown}, "stopping": run.stopping}


def _started_for_log(marker: Json) -> Json:
    return {key: marker[key] for key in ("run", "cause", "port", "restart_serial")}


def _signal_group_of(main_pid: int, signal_number: int) -> None:
    """Signal the main process and its original group once each, then send SIGCONT in case they are stopped.

    The process is an unreaped child, so neither id can have been reused.
    """
    for number in (signal_number, signal.SIGCONT):
        is_in_group = False
        try:
            is_in_group = os.getpgid(main_pid) == main_pid
            os.killpg(main_pid, number)
        except OSError:
            pass  # the group is empty, or has only other users' processes
        if not is_in_group:
            try:
                os.kill(main_pid, number)
            except OSError:
                pass  # owned by another user


def _pipe(opened: list[int]) -> tuple[int, int]:
    read_fd, write_fd = os.pipe2(os.O_CLOEXEC)
    opened += (read_fd, write_fd)
    os.set_blocking(read_fd, False)
    try:
        fcntl.fcntl(read_fd, linux.F_SETPIPE_SZ, PIPE_BYTES)
    except OSError:
        pass  # over the user's pipe limit; the default 64 KiB only costs more wakeups
    return read_fd, write_fd


def _has_children() -> bool:
    try:
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return False
    return True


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
