"""Turn a fork of the server into the process that a Request describes."""

import atexit
import ctypes
import fcntl
import io
import os
import resource
import runpy
import sys
import tempfile
import termios
import time
from contextlib import suppress
from pathlib import Path

from gpulayer.runtime import failpoints
from tests.forking.process import NAMESPACES

_exit_code = None


@atexit.register  # before any other handler, so it runs last
def _skip_the_teardown():
    """To free the modules, the process would first have to copy all the memory that it shares with the server."""
    if isinstance(_exit_code, int):
        with suppress(OSError, ValueError):  # the interpreter then reports it
            sys.stdout.flush()
            sys.stderr.flush()
            os._exit(_exit_code)


def run(link, request, received):
    global _exit_code
    if request.has_own_session:
        os.setsid()
    elif request.has_own_group:
        os.setpgid(0, 0)
    os.umask(request.umask)
    for name in reversed(NAMESPACES):
        _enter(name, received.pop())
    os.chdir(request.cwd)
    os.environ.clear()
    os.environ.update(request.env)
    _show_in_proc(request)
    with link:
        link.send(b"%d" % os.getpid())
    _place(received, request.descriptors)
    if request.has_terminal:
        fcntl.ioctl(0, termios.TIOCSCTTY, 1)
    for kind, limits in request.limits.items():
        resource.setrlimit(kind, limits)

    _open_streams()
    with suppress(AttributeError):  # only process.LIBRARIES have it
        ctypes.CDLL(None).read_environment()
    time.tzset()
    tempfile.tempdir = None
    failpoints._armed = failpoints.parse(os.environ.get(failpoints.VARIABLE, ""))
    sys.path[:1] = [] if request.command[1] == "-P" else [request.cwd]
    try:
        _execute(request.command)
    except SystemExit as ending:
        _exit_code = ending.code or 0
        raise
    _exit_code = 0


def _execute(command):
    sys.orig_argv = command  # a daemon restarts itself with it
    if command[1] == "-c":
        sys.argv = ["-c", *command[3:]]
        exec(command[2], {"__name__": "__main__"})
    else:
        sys.argv = command[command.index("-m") + 1 :]
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)


def _enter(name, namespace):
    is_inside = os.path.samestat(os.fstat(namespace), os.stat(f"/proc/self/ns/{name}"))
    if not is_inside and ctypes.CDLL(None, use_errno=True).setns(namespace, 0):
        raise OSError(ctypes.get_errno(), "setns failed")
    os.close(namespace)


def _show_in_proc(request):
    """Tests find processes, and look for leaked secrets, in /proc/PID/cmdline and /proc/PID/environ."""
    fields = Path("/proc/self/stat").read_text().rpartition(") ")[2].split()
    arg_start, arg_end, env_start, env_end = map(int, fields[45:49])  # proc_pid_stat(5)
    variables = [f"{name}={value}" for name, value in request.env.items()]
    for words, start, end in ((request.command, arg_start, arg_end), (variables, env_start, env_end)):
        ctypes.memmove(start, os.fsencode("\0".join(words)).ljust(end - start, b"\0"), end - start)


def _place(received, numbers):
    # A received descriptor may have the number that another one needs.
    moved = [fcntl.fcntl(each, fcntl.F_DUPFD, max(numbers) + 1) for each in received]
    for each in received:
        os.close(each)
    for each, number in zip(moved, numbers, strict=True):
        os.dup2(each, number)
        os.close(each)


def _open_streams():
    """Buffer the standard streams as the interpreter would for these descriptors."""
    is_unbuffered = bool(os.environ.get("PYTHONUNBUFFERED"))
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        old = getattr(sys, name)
        if name == "stdin":
            binary = os.fdopen(number, "rb", closefd=False)
        else:
            binary = os.fdopen(number, "wb", 0 if is_unbuffered else -1, closefd=False)
        by_line = not is_unbuffered and (name == "stderr" or os.isatty(number))
        stream = io.TextIOWrapper(binary, old.encoding, old.errors, "\n", by_line, is_unbuffered)
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)
