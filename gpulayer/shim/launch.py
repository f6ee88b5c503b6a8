"""Fork and exec a run's command in a clean process state, and explain why an exec failed.

The run gets its own session and cgroup, default signal handling, an empty signal mask, /dev/null or its terminal as
stdin, no descriptors above 2, oom_score_adj 0, nice 0, umask 022, and the daemon's original open-file limit. A job
from `gpulayer run` has its shell's stdin, umask and limit. The child reports failures through a close-on-exec pipe.
"""

import ctypes
import errno
import fcntl
import functools
import json
import os
import resource
import signal
import stat
import struct
from typing import Any, NamedTuple, NoReturn

from gpulayer.shim import device_filter, limits, linux, mounts, tree
from gpulayer.shim.account import Account, enter
from gpulayer.shim.device_filter import DeviceRange
from gpulayer.shim.limits import Group

type Json = dict[str, Any]

# Used if the run's environment has no PATH.
PATH_DEFAULT = "/usr/local/bin:/usr/bin:/bin"
ENV_FILE = "/dev/fd/3"
_ALL_SIGNALS = sorted(signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP})
# The signals that the shim handles. Only these are blocked across a fork.
HANDLED = (signal.SIGCHLD, signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGURG)


# Keeps the report within the capacity of its pipe.
EXEC_ERROR_CHARACTERS_MAX = 4000
_TIOCSCTTY = 0x540E  # the termios module would enlarge every shim


class Command(NamedTuple):
    argv: list[str]
    env: dict[str, str]
    cwd: str
    env_file: str | None = None
    """Text that the command can read at ENV_FILE, so that a container's variables are on neither argv nor a disk."""
    account: Account | None = None
    """None: the shim's own."""
    sandbox: str = ""
    """The sandbox that `account` may see."""
    shared: tuple[str, ...] = ()
    """Further directories below the data directory that it may see."""
    limits: tuple[Group, ...] = ()
    denied_devices: tuple[DeviceRange, ...] = ()
    """With any, the command runs in its cgroup or not at all."""
    stdin_fd: int = -1
    """-1: the parent's own."""
    work_mount: tuple[str, ...] = ()
    """The sandbox's work/, and the path at which only this command sees it too."""
    is_from_shell: bool = False
    """This and the next three are for `gpulayer run`."""
    umask: int = 0o022
    open_files: int = 0
    """The soft limit, if it is not the daemon's."""
    new_directory: str = ""
    """Created first, with the command's own rights."""


class Launched(NamedTuple):
    pid: int
    report_fd: int
    """Carries the child's report. EOF means that the command was executed or the child died."""


class Report(NamedTuple):
    """What the child reported between fork and exec."""

    cgroup_errno: int
    failed_step: str
    """Empty if the command was executed, else "limits", "mount", "account", "chdir", "mkdir", "exec" or "prepare"."""
    failed_errno: int
    exec_error: str
    """Why exec failed. The child finds that out, because it takes reading the job's files."""


def launch(
    command: Command, *, stdout_fd: int, stderr_fd: int, cgroup: str | None, nofile: tuple[int, int] | None
) -> Launched:
    """Fork the run's process. The caller closes `stdout_fd` and `stderr_fd`. On OSError there is no child."""
    limits.prepare(command.limits)
    if command.denied_devices:
        device_filter.attach(cgroup, command.denied_devices)
    report_read, report_write = os.pipe2(os.O_CLOEXEC)
    # Block signals across the fork, or the shim's handlers would run in the child and write to the shared wakeup pipe.
    mask = linux.raw_signal.pthread_sigmask(signal.SIG_BLOCK, HANDLED)
    not_default = signals_to_reset()
    paths = _paths_of(command)
    try:
        pid = _fork_into(cgroup) if cgroup is not None else None
        is_in_cgroup = pid is not None
        if pid is None:
            pid = os.fork()
        if pid == 0:
            to_join = None if is_in_cgroup else cgroup
            _run_child(command, paths, stdout_fd, stderr_fd, report_write, to_join, nofile, not_default)
    except BaseException:
        os.close(report_read)
        raise
    finally:
        linux.raw_signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        os.close(report_write)
    os.set_blocking(report_read, False)
    return Launched(pid, report_read)


# The same on every architecture, like all system calls added since Linux 5.1.
_SYS_CLONE3 = 435
_CLONE_INTO_CGROUP = 0x200000000
_CLONE_ARGS = struct.Struct("=11Q")
# PyDLL keeps the GIL, which the child must hold, as after os.fork().
_syscall = ctypes.PyDLL(None, use_errno=True).syscall
_syscall.restype = ctypes.c_long


def _fork_into(cgroup: str) -> int | None:
    """Fork directly into the cgroup with clone3 (Linux 5.7). Return None if that is not possible.

    Moving a process afterwards takes 10 to 30 ms and is serialized by the kernel. The extra work of os.fork() is
    unnecessary here, because the shim has one thread and the child only calls exec.
    """
    try:
        cgroup_fd = os.open(cgroup, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    except OSError:
        return None
    try:
        arguments = _CLONE_ARGS.pack(_CLONE_INTO_CGROUP, 0, 0, 0, signal.SIGCHLD, 0, 0, 0, 0, 0, cgroup_fd)
        pid = int(_syscall(ctypes.c_long(_SYS_CLONE3), arguments, ctypes.c_size_t(len(arguments))))
    finally:
        os.close(cgroup_fd)
    return pid if pid >= 0 else None


def parse_report(raw: bytes) -> Report:
    report: Json = {}
    for line in raw.splitlines():
        report.update(json.loads(line))
    return Report(
        cgroup_errno=report.get("cgroup_errno", 0),
        failed_step=report.get("step", ""),
        failed_errno=report.get("errno", 0),
        exec_error=report.get("exec_error", ""),
    )


def shown_program(name: str) -> str:
    """Cut a program's name at the first space or `=`. The rest may be a secret, and other users see the messages."""
    end = next((at for at, char in enumerate(name) if char.isspace() or char == "="), None)
    return name if end is None else f"{name[: end + 1]}…"


def explain(command: Command, report: Report) -> tuple[str, str]:
    """Return the error code and message for a command that was not executed."""
    name = shown_program(command.argv[0])
    why = os.strerror(report.failed_errno)
    if report.failed_step == "account" and command.account is not None:
        return "spawn_failed", f"cannot switch to the account {command.account.name}: {why}"
    if report.failed_step == "limits":
        return "spawn_failed", f"cannot join the cgroup that enforces the job's limits: {why}"
    if report.failed_step == "mount":
        return "spawn_failed", f"cannot mount the job's working directory: {why}"
    if report.failed_step == "chdir":
        who = "" if command.account is None else f" as {command.account.name}"
        return "bad_workdir", f"cannot enter the working directory {command.cwd}{who}: {why}"
    if report.failed_step == "mkdir":
        return "bad_workdir", f"cannot create the directory {command.new_directory}: {why}"
    if report.failed_step != "exec" or report.failed_errno in (errno.EAGAIN, errno.ENOMEM, errno.EMFILE, errno.ENFILE):
        return "spawn_failed", f"cannot start {name!r}: {why}"
    return "bad_command", report.exec_error


def _explain_exec(command: Command, path: str, error: int) -> str:
    name = command.argv[0]
    if not path:
        return f"command {shown_program(name)!r} was not found in PATH{_advice(name)}"
    seen_from_cwd = os.path.join(command.cwd, path)
    try:
        status = os.stat(seen_from_cwd)
    except OSError as reason:
        relative = "" if os.path.isabs(path) else f" (working directory {command.cwd})"
        return f"command {shown_program(path)!r}{relative}: {os.strerror(reason.errno or error)}{_advice(name)}"
    if stat.S_ISDIR(status.st_mode):
        return f"command {path!r} is a directory, not a program"
    if error == errno.ENOENT:
        interpreter = _interpreter(seen_from_cwd)
        if _first_line(seen_from_cwd).endswith(b"\r\n"):
            return (
                f"command {path!r} has Windows line endings, so its interpreter {interpreter} was not found; run "
                f"sed -i 's/\\r$//' {tree.printable(path)}"
            )
        if interpreter:
            gone = " (its virtual environment may have been moved or deleted)" if "/bin/python" in interpreter else ""
            return f"command {path!r} needs the interpreter {interpreter}, which does not exist{gone}"
        return f"command {path!r} needs a dynamic loader that this host lacks; it may be built for another system"
    if error == errno.EACCES:
        if not status.st_mode & 0o111:
            read_by = _interpreter(seen_from_cwd) or _INTERPRETERS.get(os.path.splitext(path)[1], "")
            also = f", or run it as {read_by} {tree.printable(path)}" if read_by else ""
            return (
                f"command {path!r} is not executable (mode {stat.S_IMODE(status.st_mode):04o}); run chmod +x on "
                f"it{also}"
            )
        interpreter = _interpreter(seen_from_cwd)
        also = f" or its interpreter {interpreter}" if interpreter else ""
        return f"cannot execute {path!r}{also}: permission denied, or the file system is mounted noexec"
    if error == errno.ENOEXEC and not _is_text(_first_line(seen_from_cwd)):
        return f"command {path!r} is not a valid executable; it may be built for another architecture"
    if error == errno.ENOEXEC:
        read_by = _INTERPRETERS.get(os.path.splitext(path)[1], "sh")
        written = f"{read_by} {tree.printable(path)}"
        return f"command {path!r} has no #! line; run it as {written}"
    if error == errno.E2BIG:
        return f"the arguments and environment of command {path!r} exceed this host's limit"
    return f"cannot execute {path!r}: {os.strerror(error)}"


# The usual interpreter of a file without a #! line.
_INTERPRETERS = {".py": "python", ".sh": "sh"}
_SHELL_BUILTINS = frozenset(("cd", "source", ".", "export", "set", "unset", "alias", "ulimit", "umask", "eval", "trap"))


def _advice(name: str) -> str:
    """Return advice for a command name that is a typical mistake, or ""."""
    if any(char.isspace() for char in name):
        return ": the name contains a space; pass each argument separately, or use sh -c '…'"
    if "=" in name:
        return ": the command is not run by a shell; set variables with --env"
    return ": it is a shell builtin; use sh -c '…'" if name in _SHELL_BUILTINS else ""


def _first_line(path: str) -> bytes:
    try:
        with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:  # it may be a FIFO
            return file.readline(256)
    except OSError:
        return b""


def _is_text(line: bytes) -> bool:
    text = line.decode("utf-8", "replace").strip()
    return tree.printable(text) == text


def _interpreter(path: str) -> str:
    first_line = _first_line(path)
    words = first_line[2:].split() if first_line.startswith(b"#!") else []
    # The result goes into one-line messages, and a script may contain any byte.
    return tree.printable(words[0].decode("utf-8", "replace")) if words else ""


def _run_child(
    command: Command,
    paths: list[str],
    stdout_fd: int,
    stderr_fd: int,
    report_fd: int,
    cgroup: str | None,
    nofile: tuple[int, int] | None,
    not_default: list[int],
) -> NoReturn:
    """Prepare the child and exec. Never returns or raises, which would leave two shims on one socket."""
    step = "prepare"
    try:
        os.setsid()
        # In a shim, 0 is /dev/null, and the pipes are above 2. A keeper may have a terminal there.
        if command.stdin_fd >= 0:
            os.dup2(command.stdin_fd, 0)
        if os.isatty(0):
            fcntl.ioctl(0, _TIOCSCTTY, 0)
        os.dup2(stdout_fd, 1)
        os.dup2(stderr_fd, 2)
        # Close the shim's lock and socket before any step that can hang on a dead file system.
        _close_all_but(report_fd)
        if command.env_file is not None:
            # 3 is the lowest free descriptor: `report_fd` is the second end of its pipe.
            with open(linux.memfd_create(b"env"), "wb", closefd=False) as file:
                file.write(os.fsencode(command.env_file))
        _reset_signals(not_default)
        if command.is_from_shell and os.isatty(0):
            # As with nohup. The command leads its session, so its exit would hang up on a tee that is still writing.
            linux.raw_signal.signal(signal.SIGHUP, linux.raw_signal.SIG_IGN)
        if cgroup is not None:
            _join(cgroup, report_fd, is_required=bool(command.denied_devices))
        _reset_priorities()
        if nofile is not None:
            _restore_nofile(nofile)
        if command.open_files:
            _restore_nofile((command.open_files, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
        os.umask(0o022)
        step = "limits"
        limits.join(command.limits)
        if command.work_mount:
            step = "mount"
            command = _with_work_mounted(command)
        if command.account is not None:
            step = "account"
            enter(command.account, command.sandbox, command.shared)
        step = "chdir"
        os.chdir(command.cwd)
        os.umask(command.umask)
        if command.new_directory:
            step = "mkdir"
            os.makedirs(command.new_directory, exist_ok=True)
        step = "exec"
        _execute(command, paths)
    except _NotExecuted as failure:
        _report(report_fd, {"step": step, "errno": failure.errno})
        text = _explain_exec(command, failure.path, failure.errno)
        _report(report_fd, {"exec_error": text[:EXEC_ERROR_CHARACTERS_MAX]})
    except OSError as error:
        _report(report_fd, {"step": step, "errno": error.errno or 0})
    except BaseException:  # noqa: BLE001
        _report(report_fd, {"step": step, "errno": 0})
    finally:
        os._exit(127)


def _with_work_mounted(command: Command) -> Command:
    work, target = command.work_mount
    mounts.unshare_mounts()
    os.makedirs(target, exist_ok=True)
    mounts.bind(work, target)
    return command._replace(cwd=target) if command.cwd == work else command


class _NotExecuted(Exception):
    def __init__(self, path: str, errno_: int) -> None:
        super().__init__(path)
        self.path = path
        self.errno = errno_


def _paths_of(command: Command) -> list[str]:
    """Return the paths at which the command may be, in search order."""
    name = command.argv[0]
    if "/" in name:
        return [name]
    directories = command.env.get("PATH", PATH_DEFAULT).split(":")
    return [f"{(directory or '.').rstrip('/')}/{name}" for directory in directories if name]


def _execute(command: Command, paths: list[str]) -> NoReturn:
    name = command.argv[0]
    refused = _NotExecuted(name if "/" in name else "", errno.ENOENT)
    for candidate in paths:
        if "/" not in name and not os.access(candidate, os.F_OK, effective_ids=True):
            continue  # much cheaper than a failing execve
        try:
            os.execve(candidate, command.argv, command.env)
        except OSError as error:
            if error.errno == errno.ENOEXEC and command.is_from_shell and _is_text(_first_line(candidate)):
                shell = "/bin/bash" if os.path.exists("/bin/bash") else "/bin/sh"
                os.execve(shell, [shell, candidate, *command.argv[1:]], command.env)
            if error.errno in (errno.ENOENT, errno.ENOTDIR, errno.EACCES):
                # Keep searching, but remember the first file that exists and cannot be executed.
                is_there = not refused.path and os.path.exists(candidate) and not os.path.isdir(candidate)
                if is_there or "/" in name:
                    refused = _NotExecuted(candidate, error.errno)
                continue
            refused = _NotExecuted(candidate, error.errno or 0)
            break
    raise refused


def _close_all_but(kept_fd: int) -> None:
    for name in os.listdir("/proc/self/fd"):
        fd = int(name)
        if fd > 2 and fd != kept_fd:
            try:
                os.close(fd)
            except OSError:
                pass  # listdir's own descriptor


@functools.cache
def signals_to_reset() -> list[int]:
    """Return the signals that may have a non-default disposition. Cached, because a shim changes only HANDLED."""
    return [int(each) for each in _ALL_SIGNALS if each in HANDLED or signal.getsignal(each) is not signal.SIG_DFL]


def _reset_signals(not_default: list[int]) -> None:
    signal.set_wakeup_fd(-1)
    for number in not_default:
        try:
            linux.raw_signal.signal(number, linux.raw_signal.SIG_DFL)
        except OSError, ValueError:
            pass  # reserved by the C library
    linux.raw_signal.pthread_sigmask(signal.SIG_SETMASK, [])


def _join(cgroup: str, report_fd: int, *, is_required: bool) -> None:
    try:
        fd = os.open(f"{cgroup}/cgroup.procs", os.O_WRONLY | os.O_CLOEXEC)
        try:
            os.write(fd, b"0")
        finally:
            os.close(fd)
    except OSError as error:
        _report(report_fd, {"cgroup_errno": error.errno})
        if is_required:
            raise


def _reset_priorities() -> None:
    try:
        os.setpriority(os.PRIO_PROCESS, 0, 0)
    except OSError:
        pass  # the daemon runs at a lower priority, which only root can raise
    try:
        fd = os.open("/proc/self/oom_score_adj", os.O_WRONLY | os.O_CLOEXEC)
        try:
            os.write(fd, b"0")
        finally:
            os.close(fd)
    except OSError:
        pass  # as above


def _restore_nofile(nofile: tuple[int, int]) -> None:
    soft, hard = nofile
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    except OSError, ValueError:
        hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        if hard != resource.RLIM_INFINITY:
            soft = hard if soft == resource.RLIM_INFINITY else min(soft, hard)
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def _report(report_fd: int, report: Json) -> None:
    os.write(report_fd, json.dumps(report).encode() + b"\n")
