"""Run one command of `job exec`, and make sure that none of its processes outlives the session.

The daemon starts one keeper per session, with the command's standard streams. It sends the command as a line of JSON,
and gets one back: the exit code, or why the command could not be executed. When the command exits or the daemon closes
the socket, also by dying, the keeper ends all of its descendants, and what the command started in a container.
"""

import ctypes
import json
import os
import select
import signal
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from gpulayer.shim import containers, device_filter, launch, limits, shared_memory, tree
from gpulayer.shim.account import parse_account

_PR_SET_CHILD_SUBREAPER = 36
HANGUP_GRACE_SECONDS = 1.0
REMOVAL_SECONDS_MAX = 3.0


def serve(fd: int) -> None:
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    with socket.socket(fileno=fd) as daemon, suppress(ConnectionError):
        with daemon.makefile("rb") as lines:
            request = json.loads(lines.readline())
        try:
            result = _run(daemon, request)
        finally:
            if "exec_id" in request:
                _end_in_container(request["exec_id"], is_own=request["has_own_container"])
            _end_descendants()
            if request["shim"] is not None:
                # The shim may be waiting for its cgroup to empty, and only its own children wake it.
                with suppress(OSError):
                    os.kill(request["shim"], signal.SIGCHLD)
        daemon.sendall(json.dumps(result).encode())


def _run(daemon: socket.socket, request: dict[str, Any]) -> dict[str, object]:
    command = launch.Command(request["argv"], request["env"], request["cwd"], request.get("env_file"))
    command = command._replace(account=parse_account(request.get("account")), sandbox=request.get("sandbox", ""))
    command = command._replace(shared=tuple(request.get("shared", ())), work_mount=tuple(request.get("work_mount", ())))
    woken, wake = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    signal.set_wakeup_fd(wake, warn_on_full_buffer=False)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    denied = device_filter.parse(request.get("denied_devices", ()))
    command = command._replace(limits=limits.parse(request.get("limits", ())), denied_devices=denied)
    try:
        if request.get("private_shm") and request["shim"] is not None:
            shared_memory.enter(request["shim"])
        launched = launch.launch(command, stdout_fd=1, stderr_fd=2, cgroup=request["cgroup"], nofile=request["nofile"])
    except OSError as error:
        return {"error": f"cannot start {command.argv[0]!r}: {error.strerror}"}
    while daemon.fileno() not in select.select([daemon.fileno(), woken], [], [])[0]:
        os.read(woken, 4096)
        while (ended := os.waitpid(-1, os.WNOHANG))[0]:
            if ended[0] == launched.pid:
                report = launch.parse_report(os.read(launched.report_fd, 65536))
                if report.failed_step:
                    return {"error": launch.explain(command, report)[1]}
                code = os.waitstatus_to_exitcode(ended[1])
                return {"exit_code": code if code >= 0 else 128 - code}
    return {}


def _end_in_container(exec_id: str, *, is_own: bool) -> None:
    _hang_up(lambda: containers.processes_of_exec(exec_id))
    if is_own:  # the engine is removing the container
        tree.kill_all(_descendants, signal_number=0, timeout_seconds=REMOVAL_SECONDS_MAX)


def _end_descendants() -> None:
    _hang_up(_descendants)
    with suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass


def _descendants() -> list[tree.ProcessStat]:
    return tree.descendants(os.getpid())


def _hang_up(find: Callable[[], list[tree.ProcessStat]]) -> None:
    if found := find():
        for each in found:
            tree.signal_process(each, signal.SIGHUP)
        # Signal 0 only waits, which lets a shell save its history.
        tree.kill_all(find, signal_number=0, timeout_seconds=HANGUP_GRACE_SECONDS)
        tree.kill_all(find)
