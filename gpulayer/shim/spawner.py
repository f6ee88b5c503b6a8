"""Fork shims on request, from one small process per daemon that has already imported all of their code.

A forked shim starts in 3 ms and shares memory with its siblings; exec would take 15 ms and twice the memory
(docs/contributing/decisions/0001). A shim never reads this package's files, so an upgrade can replace them while it
runs.

    request  {"op": "spawn", "dir": <attempt directory>, "nofile": [soft, hard]?}
    reply    {"ok": true, "pid", "start_time"} once the shim listens
             {"ok": false, "error": {"code", "message", "errno"}}

Each SEQPACKET message is one JSON object. Replies are sent in order and echo any `id`. The spawner exits when the
daemon closes the socket; untethered shims keep running.

A `quit` request may give a shim such a socket. The process then stays as a spare: it takes one request and becomes that
shim itself, which halves the cost of a short task. It exits when the daemon closes the socket instead.

The parent of a prepared process (prepared.py) is such a spare too, but the daemon starts it as a program of its own.
"""

import ctypes
import gc
import json
import os
import select
import signal
import socket
import time
from typing import Any, NamedTuple, NoReturn

from gpulayer.shim import launch, linux, shim, tree
from gpulayer.shim.channel import failure
from gpulayer.shim.prepared import Prepared

type Json = dict[str, Any]

REQUEST_BYTES_MAX = 128 * 1024
# A shim only creates a few small files before it listens, so a longer wait means a failing disk.
READY_SECONDS_MAX = 20.0
# The attempts that one process serves in turn. This bounds the effect of any leak.
ATTEMPTS_MAX = 1000
_PR_SET_NAME = 15
_PR_SET_CHILD_SUBREAPER = 36
_LIBC = ctypes.CDLL(None, use_errno=True)


class _ShimSpec(NamedTuple):
    """The parameters of a new shim."""

    directory: str
    version: str
    nofile: tuple[int, int] | None
    tether_fd: int
    """-1 for no tether."""


def serve(fd: int, *, version: str, tether_fd: int = -1) -> None:
    """Serve requests until the daemon closes the socket. Every shim inherits `tether_fd`, if given."""
    _set_name(b"gpulayer-spawn")
    daemon = socket.socket(fileno=fd)
    os.set_inheritable(fd, False)
    if tether_fd >= 0:
        os.set_inheritable(tether_fd, False)
    daemon.setblocking(True)
    _leave_terminal()
    # Fill these caches once for all shims.
    launch.signals_to_reset()
    linux.boot_id()
    # Freeze all objects, so that a shim's garbage collector does not dirty the shared pages. Collecting first would
    # leave holes, which each shim would fill and so copy.
    gc.disable()
    gc.freeze()
    while True:
        try:
            message = daemon.recv(REQUEST_BYTES_MAX)
        except ConnectionError:
            return
        if not message or _is_closed(daemon):
            return
        try:
            daemon.send(json.dumps(_answer(message, version, tether_fd)).encode())
        except OSError:
            return  # the daemon is gone; its successor finds the shim in the sandbox


def _is_closed(daemon: socket.socket | int) -> bool:
    """Return whether the daemon has disconnected since sending the request, so that a new shim would have no owner."""
    poll = select.poll()
    poll.register(daemon, 0)
    return bool(poll.poll(0))


def _answer(message: bytes, version: str, tether_fd: int) -> Json:
    try:
        request = json.loads(message)
    except ValueError, RecursionError:
        return failure("bad_request", "not a JSON object")
    if not isinstance(request, dict):
        return failure("bad_request", "not a JSON object")
    return {"id": request.get("id"), **_spawn_on_request(request, version, tether_fd)}


def _spawn_on_request(request: Json, version: str, tether_fd: int) -> Json:
    directory = request.get("dir")
    nofile = request.get("nofile")
    if request.get("op") != "spawn":
        return failure("unknown_op", f"unknown spawner operation {request.get('op')!r:.100}")
    if not isinstance(directory, str) or not directory.startswith("/") or "\0" in directory:
        return failure("bad_request", "dir must be an absolute path")
    if nofile is not None and not (
        isinstance(nofile, list) and len(nofile) == 2 and all(type(limit) is int for limit in nofile)
    ):
        return failure("bad_request", "nofile must be [soft, hard]")
    try:
        limits = None if nofile is None else (nofile[0], nofile[1])
        return _spawn(_ShimSpec(directory, version, limits, tether_fd))
    except OSError as error:
        return failure("spawn_failed", f"cannot fork a shim: {error.strerror}", error.errno)


def _spawn(spec: _ShimSpec) -> Json:
    ready_read, ready_write = os.pipe2(os.O_CLOEXEC)
    try:
        # Fork twice, so that the shim is reparented to init or the nearest subreaper.
        between = os.fork()
        if between == 0:
            _fork_shim(spec, ready_write)
    except BaseException:
        os.close(ready_read)
        raise
    finally:
        os.close(ready_write)
    try:
        os.waitpid(between, 0)
        return _wait_until_ready(ready_read)
    finally:
        os.close(ready_read)


def _wait_until_ready(ready_fd: int) -> Json:
    deadline = time.monotonic() + READY_SECONDS_MAX
    poll = select.poll()
    poll.register(ready_fd, select.POLLIN)
    reply = b""
    while not reply.endswith(b"\n"):
        if not poll.poll(max(deadline - time.monotonic(), 0) * 1000):
            return failure("timeout", f"the shim was not ready after {READY_SECONDS_MAX:g} s; check the disk")
        part = os.read(ready_fd, 65536)
        if not part:
            return failure("shim_failed", "the shim exited before it was ready; see shim.crash in its sandbox")
        reply += part
    answer: Json = json.loads(reply)
    return answer


def _fork_shim(spec: _ShimSpec, ready_fd: int) -> NoReturn:
    try:
        if os.fork() == 0:
            _become_shim(spec, ready_fd)
    except OSError as error:
        os.write(ready_fd, json.dumps(failure("spawn_failed", "cannot fork a shim", error.errno)).encode() + b"\n")
    finally:
        os._exit(0)


def _become_shim(spec: _ShimSpec, ready_fd: int) -> NoReturn:
    try:
        _detach(ready_fd, spec.tether_fd)
        for served in range(1, ATTEMPTS_MAX + 1):
            _set_name(b"gpulayer-shim")
            ready_fd = shim.serve(
                spec.directory, ready_fd, version=spec.version, nofile=spec.nofile, tether_fd=spec.tether_fd
            )
            if ready_fd < 0 or served == ATTEMPTS_MAX or not (directory := _wait_as_spare(ready_fd, spec.tether_fd)):
                break
            spec = spec._replace(directory=directory)
    except BaseException as error:  # noqa: BLE001
        _write_crash_file(spec.directory, error)
        os._exit(1)
    finally:
        os._exit(0)


def _detach(*kept_fds: int) -> None:
    os.setsid()
    gc.enable()
    _LIBC.prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    _keep_only(*kept_fds)
    os.umask(0o077)
    os.chdir("/")  # the sandbox may be deleted
    _lower_oom_score()


def serve_as_parent(fd: int, *, version: str) -> None:
    """Start the prepared process that the daemon describes, and become a shim if the daemon then sends a directory."""
    if os.fork():
        return  # a shim is not the daemon's child
    _detach(fd)
    _set_name(b"gpulayer-wake")
    os.set_blocking(fd, True)
    request = json.loads(os.read(fd, REQUEST_BYTES_MAX))
    own = tree.process_stat(os.getpid())
    assert own is not None
    os.write(fd, json.dumps({"pid": own.pid, "start_time": own.start_time}).encode())
    prepared = Prepared(request)
    try:
        if directory := prepared.wait(fd):
            _set_name(b"gpulayer-shim")
            shim.serve(directory, fd, version=version, nofile=request["nofile"], prepared=prepared)
    finally:
        prepared.discard()
        prepared.remove_link()


def _wait_as_spare(fd: int, tether_fd: int) -> str:
    """Drop all that the last attempt has open. Return the next attempt's directory, or "" if there is none."""
    _set_name(b"gpulayer-spare")
    _keep_only(fd, tether_fd)
    message = os.read(fd, REQUEST_BYTES_MAX)
    return str(json.loads(message)["dir"]) if message and not _is_closed(fd) else ""


def _keep_only(*kept: int) -> None:
    for name in os.listdir("/proc/self/fd"):
        fd = int(name)
        if fd not in kept:
            try:
                os.close(fd)
            except OSError:
                pass  # listdir's own descriptor
    # Occupy descriptors 0, 1 and 2, in order. The kept ones are above 2, because the spawner holds all three.
    for flags in (os.O_RDONLY, os.O_WRONLY, os.O_WRONLY):
        os.set_inheritable(os.open("/dev/null", flags), True)  # the run inherits 0


def _leave_terminal() -> None:
    """Ignore the terminal's signals, which are meant for the daemon, and make sure that descriptors 0 to 2 are open."""
    for number in (signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGTSTP):
        signal.signal(number, signal.SIG_IGN)
    # An inherited SIG_IGN would make waitpid fail.
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    null = os.open("/dev/null", os.O_RDWR | os.O_CLOEXEC)
    for fd in range(3):
        try:
            os.fstat(fd)
        except OSError:
            os.dup2(null, fd)
    if null > 2:
        os.close(null)


def _lower_oom_score() -> None:
    """Make the OOM killer prefer the run to the shim, which must record the exit."""
    try:
        fd = os.open("/proc/self/oom_score_adj", os.O_WRONLY | os.O_CLOEXEC)
    except OSError:
        return
    try:
        os.write(fd, b"-500")
    except OSError:
        pass  # not privileged
    finally:
        os.close(fd)


def _set_name(name: bytes) -> None:
    _LIBC.prctl(_PR_SET_NAME, name, 0, 0, 0)


def _write_crash_file(directory: str, error: BaseException) -> None:
    """Write the traceback to shim.crash, without the traceback module, which would be a late import."""
    lines = [f"{type(error).__name__}: {error}"]
    step = error.__traceback__
    while step is not None:
        lines.append(f"  {step.tb_frame.f_code.co_filename}:{step.tb_lineno} {step.tb_frame.f_code.co_name}")
        step = step.tb_next
    try:
        fd = os.open(f"{directory}/shim.crash", os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
        os.write(fd, "\n".join(lines).encode("utf-8", "replace") + b"\n")
        os.close(fd)
    except OSError:
        pass  # nowhere left to report it
