"""Answer the daemon's requests to a shim. Each is a JSON object whose key `op` names the operation.

A *shim* is the parent process of one replica's command, and keeps running while the daemon is down. A *run* is one
execution of that command. Its *marker* is the record on disk that it was started (notes.py). Its *tree* is all of its
processes, and the run is *gone* when none is left.

For example, the daemon sends these in the life of a batch job:

    hello    the shim describes itself and its run. A new daemon learns from this what has happened without it.
    hold     the shim keeps the descriptors of the GPUs' locks
    start    the shim writes the run's marker, executes its command, and only then replies
    stop     only if the job is cancelled. The events `exited` and `gone` follow, as after any exit (supervision.py).
    quit     the shim releases the locks, and exits

A response has `ok`, and else an `error` with a code. A shim outlives upgrades, so daemons of later releases send to it
too: operations, keys and codes may be added, but never changed. requests.py validates the fields.
"""

import errno
import os
import time
from collections.abc import Callable
from functools import partial
from typing import Any

from gpulayer.shim import deadline, linux, requests, tree
from gpulayer.shim.channel import Channel, Connection, failure
from gpulayer.shim.container_run import ContainerRun
from gpulayer.shim.output import Shared
from gpulayer.shim.pause import CannotPause
from gpulayer.shim.pre_stop import Stop
from gpulayer.shim.prepared import Prepared
from gpulayer.shim.requests import BadRequest
from gpulayer.shim.run import Run
from gpulayer.shim.sandbox import Sandbox
from gpulayer.shim.supervision import Supervision

type Json = dict[str, Any]

PROTOCOL = 1
CAUSE_CHARACTERS_MAX = 200
DISK_FULL_ERRNOS = (errno.ENOSPC, errno.EDQUOT)

_MARKER_KEYS_IN_HELLO = (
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


class Operations:
    def __init__(
        self,
        identity: Json,
        sandbox: Sandbox,
        shared: Shared,
        channel: Channel,
        supervision: Supervision,
        on_quit: Callable[[], None],
    ) -> None:
        """`identity` is the content of shim.json. `on_quit` frees the sandbox for another shim."""
        self._identity = identity
        self._sandbox = sandbox
        self._shared = shared
        self._channel = channel
        self._supervision = supervision
        self._on_quit = on_quit
        self.spare_fd = -1
        """The socket on which `quit` has asked this process to wait for another attempt (spawner.py)."""
        self.prepared: Prepared | None = None
        """A child that waits to become the first run."""

    def answer(self, connection: Connection, request: Json) -> Json | None:
        """Return the response, or None if the operation sends it by itself."""
        try:
            return self._perform(connection, request)
        except BadRequest as error:
            return failure("bad_request", str(error))
        except Exception as error:  # noqa: BLE001
            # A bug in one request must not kill the run's parent.
            return failure("internal", f"{type(error).__name__}: {error}")

    def _perform(self, connection: Connection, request: Json) -> Json | None:
        supervision = self._supervision
        match request.get("op"):
            case "hello":
                return self._hello()
            case "start" | "start_as":  # an older shim refuses the second, but would ignore the key `account`
                return self._start(connection, request)
            case "stop":
                return self._stop(request)
            case "limit_save":
                return self._limit_save(request)
            case "pause":
                return self._pause(request)
            case "resume":
                return {"ok": True, "has_lasted": supervision.pause.end()}
            case "pids":
                return {"ok": True, "pids": _shown(supervision.processes())}
            case "log":
                supervision.note(requests.field(request, "text", str))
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
                return self._note_client_left()
            case "gpu_busy" | "gpu_open" as report:
                return self._note_gpu(is_busy=report == "gpu_busy")
            case "hold":
                return self._hold(connection, request)
            case "held":
                self._send_held(connection, request)
                return None
            case "release":
                supervision.locks.release(requests.names(request))
                return {"ok": True}
            case "quit":
                return self._quit(connection, request)
            case unknown:
                return failure("unknown_op", f"unknown operation {unknown!r:.100} (shim protocol {PROTOCOL})")

    # --- the shim ---

    def _hello(self) -> Json:
        supervision = self._supervision
        log = self._shared.log
        owes_gone = supervision.greet()
        return {
            "ok": True,
            "protocol": PROTOCOL,
            **{key: self._identity[key] for key in ("version", "pid", "start_time", "boot_id")},
            "attempt": self._shared.attempt.identity,
            "run": self._shown_run(),
            "last_run": supervision.records.last_run,
            "last_exit": supervision.records.last_exit,
            "gone": not owes_gone,
            "syncing": supervision.sync is not None and supervision.is_tree_gone(),
            "pids": _shown(supervision.processes()),
            "held": sorted(supervision.locks.fds),
            "timeout_seconds": supervision.time_limits.timeout_seconds,
            "lease_until_boottime": supervision.time_limits.lease_until_boottime,
            "logs": {"lost_bytes": log.lost_bytes, "lost_lines": log.lost_lines},
        }

    def _shown_run(self) -> Json | None:
        run = self._supervision.run
        if run is None or not self._supervision.owes_exit:
            return None
        shown = {key: run.marker[key] for key in _MARKER_KEYS_IN_HELLO}
        shown["stopping"] = run.stopping
        if (kill_at := self._supervision.kill.kill_at) is not None:
            shown["kill_in_seconds"] = max(0.0, kill_at - time.monotonic())
        return shown

    def _quit(self, connection: Connection, request: Json) -> Json:
        supervision = self._supervision
        if self.prepared is not None:
            self.prepared.discard()
            self.prepared = None
        if busy := self._refuse_if_busy():
            return busy
        supervision.is_finished = True
        supervision.records.discard_prepared()
        # Before replying, so that the daemon can start the next shim and lock the devices again.
        supervision.locks.release_all()
        self._on_quit()
        if request.get("spare") is True and connection.received_fds:
            self.spare_fd = connection.received_fds.pop()
            return {"ok": True, "spare": True}
        return {"ok": True}

    def _refuse_if_busy(self) -> Json | None:
        supervision = self._supervision
        supervision.handle_children()  # the last process may have exited a moment ago
        if supervision.run is not None or not (self.prepared or supervision.is_tree_gone()):
            return failure("busy", f"processes of run {supervision.records.last_run} are still alive")
        return None

    # --- starting a run ---

    def _start(self, connection: Connection, request: Json) -> Json | None:
        """Return a failure, or None: the run itself replies once its command has been executed."""
        # 1. Validate the request, and check that a run may start.
        command = requests.command(request)
        pre_stop_command = requests.pre_stop(request)
        container = requests.container(request)
        terminal = requests.wanted_terminal(request, self._shared.attempt)
        streams = requests.wanted_streams(request, self._sandbox.path)
        number = requests.field(request, "run", int)
        if refusal := self._admit(number, request):
            return refusal

        # 2. Record the run. Nothing is executed without its marker, or a batch job could run twice.
        try:
            self._recreate_directories()
            marker = self._marker(number, request)
            note_fd = self._supervision.records.create(number, marker)
        except ValueError as error:
            return failure("bad_request", str(error))
        except OSError as error:
            code = "disk_full" if error.errno in DISK_FULL_ERRNOS else "spawn_failed"
            message = f"the command was not executed, because its run marker could not be written: {error.strerror}"
            return failure(code, message, error.errno)

        # 3. Execute it.
        reply = partial(self._channel.reply, connection, request.get("id"))
        if container is None:
            run = Run(self._shared, marker, note_fd, reply)
        else:
            run = ContainerRun(self._shared, marker, note_fd, reply, container)
        run.output.prepared, self.prepared = self.prepared, None
        run.pre_stop_command = pre_stop_command
        run.wanted_terminal = terminal
        run.wanted_streams = streams
        run.is_last = request.get("is_last") is True
        run.awaits_background = request.get("awaits_background") is True
        return self._supervision.begin(run, command)

    def _admit(self, number: int, request: Json) -> Json | None:
        """Take over the request's timeout, and return the failure if run `number` may not start."""
        supervision = self._supervision
        time_limits = supervision.time_limits
        if supervision.is_terminating or supervision.is_finished:
            return failure("stopping", "the shim is shutting down")
        supervision.pause.end()
        if busy := self._refuse_if_busy():
            return busy
        if number <= (last_run := supervision.records.last_run):
            return failure("stale_run", f"run {number} is not newer than the last run, {last_run}")
        if request.get("timeout_seconds") is not None:
            time_limits.timeout_seconds = requests.seconds(request, "timeout_seconds")
        if time_limits.has_timed_out():
            return failure("timed_out", time_limits.timeout_text())
        if time_limits.has_lease_expired():
            return failure("lease_expired", "the lease has expired and was not renewed")
        return None

    def _recreate_directories(self) -> None:
        """Recreate runs/ and logs/ if they were deleted. Raises OSError if the sandbox itself is gone."""
        self._supervision.records.recreate_directory()
        log = self._shared.log
        if not self._sandbox.is_in_place("logs", log.logs_fd):
            log.move_to(self._sandbox.open_directory("logs"))

    def _marker(self, number: int, request: Json) -> Json:
        started_boottime = linux.boot_time()
        return {
            **self._shared.attempt.identity,
            "run": number,
            "boot_id": self._identity["boot_id"],
            "port": request.get("port"),
            "cause": str(request.get("cause", ""))[:CAUSE_CHARACTERS_MAX],
            "restart_serial": request.get("restart_serial"),
            "started_at_utc": time.time(),
            "started_boottime": started_boottime,
            "note": requests.daemon_note(request),
            # The timeout counts from here. Stored in every marker, because the first may be pruned.
            "attempt_started_boottime": self._supervision.time_limits.started_boottime or started_boottime,
            "pid": None,
            "start_time": None,
        }

    # --- stopping and pausing it ---

    def _stop(self, request: Json) -> Json:
        attempt = self._shared.attempt
        number = requests.signal_number(request.get("signal", attempt.stop_signal))
        grace_seconds = requests.seconds(request, "grace_seconds", attempt.stop_grace_seconds)
        reason = str(request.get("reason", "request"))[:CAUSE_CHARACTERS_MAX]
        self._supervision.stop(f"stop:{reason}", Stop(number, grace_seconds), reason)
        return {"ok": True}

    def _limit_save(self, request: Json) -> Json:
        """Shorten the time that a stopping run has for writing a checkpoint."""
        if (save := self._supervision.save) is not None:
            if request.get("seconds") is not None:
                save.limit(requests.seconds(request, "seconds", 0.0))
            if request.get("is_first_rank_gone") is True:
                save.follows_first_rank = False
        return {"ok": True}

    def _pause(self, request: Json) -> Json:
        seconds = requests.seconds(request, "seconds")
        run = self._supervision.run
        if run is None or run.has_exited or run.stopping is not None:
            return failure("cannot_pause", "it is starting or stopping")
        is_container = isinstance(run, ContainerRun)
        processes = run.outside_processes() if is_container else self._supervision.processes()
        if not processes:
            return failure("cannot_pause", "it is starting or stopping")
        try:
            self._supervision.pause.begin(seconds, processes, is_container=is_container)
        except CannotPause as error:
            return failure("cannot_pause", str(error))
        return {"ok": True}

    def _renew_lease(self, request: Json) -> Json:
        """Set the time at which a `--stop-after` run is stopped. Null removes the lease."""
        is_removed = request.get("until_boottime") is None
        until_boottime = None if is_removed else requests.seconds(request, "until_boottime")
        self._supervision.time_limits.lease_until_boottime = until_boottime
        self._supervision.set_timer()
        return {"ok": True}

    def _change_timeout(self, request: Json) -> Json:
        """Replace the timeout, which still counts from the first start. Null removes it."""
        time_limits = self._supervision.time_limits
        is_removed = request.get("timeout_seconds", 0) is None
        time_limits.timeout_seconds = None if is_removed else requests.seconds(request, "timeout_seconds")
        self._supervision.set_timer()
        try:
            deadline.publish(self._sandbox.path, time_limits.timeout_at_boottime)
        except OSError as error:
            self._supervision.note(f"warning: cannot write the deadline file: {error.strerror}")
        return {"ok": True}

    # --- the run's client ---

    def _use_terminal(self, connection: Connection, request: Json) -> Json:
        """Resize the terminal if the request has a size. `attach` also makes the request's socket its client."""
        terminal = self._supervision.terminal
        fd = connection.received_fds.pop(0) if request["op"] == "attach" and connection.received_fds else -1
        try:
            if terminal is None:
                return failure("no_terminal", "no command with a terminal is running")
            if "rows" in request:
                terminal.resize(*requests.terminal_size(request))
            if request["op"] != "attach":
                return {"ok": True}
            if fd < 0:
                return failure("bad_request", "attach needs a socket")
            return {"ok": True, "offset": terminal.attach(fd, requests.field(request, "offset", int))}
        finally:
            if fd >= 0:
                os.close(fd)

    def _attach_streams(self, connection: Connection, request: Json) -> Json:
        """Connect the standard streams of a `gpulayer run` to the request's socket."""
        if not connection.received_fds:
            return failure("bad_request", "streams needs a socket")
        streams = self._supervision.streams
        fd = connection.received_fds.pop(0)
        try:
            if streams is None:
                return failure("no_streams", "no command with a client's streams is running")
            streams.attach(fd, is_relayed=request.get("is_relayed") is True)
            return {"ok": True}
        finally:
            os.close(fd)

    def _note_client_left(self) -> Json:
        if (streams := self._supervision.streams) is not None:
            streams.link.note_left()
        return {"ok": True}

    # --- devices ---

    def _note_gpu(self, *, is_busy: bool) -> Json:
        """Only the daemon can see that background processes use a GPU."""
        if (background := self._supervision.background) is not None:
            background.note_gpu(time.monotonic(), is_busy=is_busy)
        return {"ok": True}

    def _hold(self, connection: Connection, request: Json) -> Json:
        """Keep the request's descriptors, one per name, until they are released or the shim exits."""
        locks = self._supervision.locks
        names = requests.names(request)
        if len(connection.received_fds) < len(names):
            return failure("bad_request", f"got {len(names)} names but only {len(connection.received_fds)} descriptors")
        locks.release(names)
        for name in names:
            locks.fds[name] = connection.received_fds.pop(0)
        return {"ok": True}

    def _send_held(self, connection: Connection, request: Json) -> None:
        """Give a new daemon the descriptors of the locks. The shim keeps them too."""
        held = self._supervision.locks.fds
        wanted = requests.names(request) if "names" in request else sorted(held)
        names = [name for name in wanted if name in held]
        fds = [held[name] for name in names]
        self._channel.reply_with_fds(connection, request.get("id"), {"ok": True, "names": names}, fds)


def _shown(processes: list[tree.ProcessStat]) -> list[Json]:
    return [
        {"pid": each.pid, "start_time": each.start_time, "comm": each.comm, "state": each.state} for each in processes
    ]
