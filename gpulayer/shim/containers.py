"""Find and signal a container's processes through /proc, without asking its engine.

Docker's containers do not descend from the command that started them, and an engine may hang. Every container therefore
gets an empty mount at /.gpulayer/SHIM_PID/NAME, which its processes can neither lose nor overwrite, unlike their
environment. A container has its own pid namespace, so the end of its first process is the end of all of them.
"""

import fcntl
import os
import signal
import sys
import time
from collections.abc import Iterator
from typing import NamedTuple

from gpulayer.shim import tree
from gpulayer.shim.tree import ProcessStat

NAME_PREFIX = "gpulayer-"
# Identifies the processes of one `job exec` or check command.
EXEC_VARIABLE = "GPULAYER_EXEC_ID"
# The $0 of the shell that exports a container's secrets and then executes the command. Its errors start with it.
WRAPPER_NAME = "gpulayer-exec"
POLL_SECONDS = (0.01, 0.25)
STDERR_BYTES_MAX = 4096

_MARK_ROOT = "/.gpulayer/"
_NS_GET_OWNER_UID = 0xB704
_PF_FORKNOEXEC = 0x40  # in the flags of /proc/<pid>/stat
# Both engines exit with 125 to 127 if they cannot run the command. An init or the wrapper has only its prefix.
_ENGINE_PREFIXES = ("Error: ", "docker: ")
_AFTERWORDS = ("Run 'docker", "See 'docker", "time=", "ERRO[")
_INIT_PREFIXES = ("ERROR (catatonit", "[FATAL tini", f"{WRAPPER_NAME}: ")


class Mark(NamedTuple):
    shim_pid: int
    name: str

    def __str__(self) -> str:
        return f"{_MARK_ROOT}{self.shim_pid}/{self.name}"


def name_of_run(run_id: str) -> str:
    return NAME_PREFIX + run_id


def mark_of(pid: int) -> Mark | None:
    """Return the mark of the container that a process is in, if gpulayer started that container."""
    if _namespace(str(pid)) in ("", _namespace("self")) or _could_forge_mark(pid):
        return None
    for line in tree.read(f"/proc/{pid}/mountinfo").splitlines():
        fields = os.fsdecode(line).split(" ", 5)
        if len(fields) > 4 and fields[4].startswith(_MARK_ROOT):
            shim_pid, _, name = fields[4].removeprefix(_MARK_ROOT).partition("/")
            if shim_pid.isascii() and shim_pid.isdigit():
                return Mark(int(shim_pid), name)
    return None


def all_processes() -> Iterator[tuple[Mark, ProcessStat]]:
    """Yield every live process that is in one of gpulayer's containers."""
    marks: dict[str, Mark | None] = {"": None, _namespace("self"): None}
    for name in filter(str.isdigit, os.listdir("/proc")):
        if (namespace := _namespace(name)) not in marks:
            marks[namespace] = mark_of(int(name))
        if (mark := marks[namespace]) and (stat := tree.process_stat(int(name))) and not stat.is_zombie:
            yield mark, stat


def processes_of(name: str) -> list[ProcessStat]:
    return [stat for mark, stat in all_processes() if mark.name == name]


def processes_of_exec(exec_id: str) -> list[ProcessStat]:
    """Return the processes that one command started in a container, and their descendants."""
    entry = f"\0{EXEC_VARIABLE}={exec_id}\0".encode()
    roots = [stat for _, stat in all_processes() if entry in b"\0" + tree.read(f"/proc/{stat.pid}/environ")]
    return list({stat.pid: stat for root in roots for stat in (root, *tree.descendants(root.pid))}.values())


class Container:
    """The container of one run, as its shim sees it. The run's own process is the engine's client."""

    def __init__(self, name: str, *, has_init: bool) -> None:
        self._name = name
        self._has_init = has_init
        self._began = time.monotonic()
        self._stderr = b""
        self.first: ProcessStat | None = None
        """Pid 1 of the container."""
        self.main: ProcessStat | None = None
        """The job's command, once it has been executed."""
        self.poll_at: float | None = self._began
        """When to call `poll` next, by the monotonic clock."""
        self.was_killed = False
        self._is_paused = False

    def poll(self) -> bool:
        """Look for the container, and return whether its command has been executed."""
        before = time.monotonic()
        if self.first is None:
            found = {stat.pid: stat for stat in processes_of(self._name)}
            roots = (stat for stat in found.values() if stat.ppid not in found)
            self.first = min(roots, key=lambda stat: (stat.start_time, stat.pid), default=None)
        candidates = self.processes()[self._has_init :][:1]
        self.main = next((stat for stat in candidates if _has_executed(stat.pid)), None)
        now = time.monotonic()
        pause = min(max(POLL_SECONDS[0], 4 * (now - before), (now - self._began) / 50), POLL_SECONDS[1])
        self.poll_at = None if self.main is not None else now + pause
        return self.main is not None

    def is_alive(self) -> bool:
        now = None if self.first is None else tree.process_stat(self.first.pid)
        return (
            self.first is not None and now is not None and now.start_time == self.first.start_time and not now.is_zombie
        )

    def processes(self) -> list[ProcessStat]:
        """Return the first process and its descendants, breadth first."""
        return [self.first, *tree.descendants(self.first.pid)] if self.first is not None and self.is_alive() else []

    def job_processes(self) -> list[ProcessStat]:
        """Return the live processes other than the init, breadth first."""
        return [stat for stat in self.processes()[self._has_init :] if not stat.is_zombie]

    def prepare_stop(self, number: int) -> None:
        """Pause the init, which would end the container with the command and leave the others no grace period."""
        if self._has_init and self.first is not None:
            self._is_paused = tree.signal_process(self.first, signal.SIGSTOP)
        elif not any(_handles(stat.pid, number) for stat in self.processes()):
            self.kill()  # the kernel drops the signals that pid 1 does not handle

    def resume(self) -> bool:
        """Let a paused init exit with the command's code. Return whether it was paused."""
        was_paused = self._is_paused
        self._is_paused = False
        return was_paused and self.first is not None and tree.signal_process(self.first, signal.SIGCONT)

    def kill(self) -> None:
        if self.first is not None and tree.signal_process(self.first, signal.SIGKILL):
            self.was_killed = True

    def note_stderr(self, data: memoryview) -> None:
        if self.main is None:
            self._stderr = (self._stderr + data[-STDERR_BYTES_MAX:])[-STDERR_BYTES_MAX:]

    def start_error(self, code: int | None) -> str:
        """Return the engine's message if the client's exit `code` and output say that the command never started."""
        if self.main is not None or not code:
            return ""
        prefixes = (*_INIT_PREFIXES, *(_ENGINE_PREFIXES if code in (125, 126, 127) else ()))
        lines = self._stderr.decode("utf-8", "replace").splitlines()
        first = next((at for at in reversed(range(len(lines))) if lines[at].startswith(prefixes)), len(lines))
        # A hook's own output continues the message, and has the cause.
        return tree.printable(" ".join(line for line in lines[first:] if line and not line.startswith(_AFTERWORDS)))


def _namespace(process: str) -> str:
    try:
        return os.readlink(f"/proc/{process}/ns/pid")
    except OSError:
        return ""


def _could_forge_mark(pid: int) -> bool:
    """Return whether a process is in a user namespace of another unprivileged account, which controls its mounts."""
    try:
        if os.readlink(f"/proc/{pid}/ns/user") == os.readlink("/proc/self/ns/user"):
            return False
        with open(f"/proc/{pid}/ns/user", "rb", buffering=0) as namespace:
            owner = int.from_bytes(fcntl.ioctl(namespace, _NS_GET_OWNER_UID, bytes(4)), sys.byteorder)
    except OSError:
        return False  # it has exited, or the kernel has no user namespaces
    return owner not in (0, os.geteuid())


def _has_executed(pid: int) -> bool:
    """Return False for a process that is still a fork of the runtime or of the init process, or the wrapper."""
    name, _, rest = tree.read(f"/proc/{pid}/stat").rpartition(b")")
    if len(fields := rest.split()) <= 6 or int(fields[6]) & _PF_FORKNOEXEC:
        return False
    if not name.endswith(b"(sh"):
        return True
    arguments = tree.read(f"/proc/{pid}/cmdline")  # empty during an exec and an exit
    return bool(arguments) and arguments.split(b"\0")[3:4] != [WRAPPER_NAME.encode()]


def _handles(pid: int, number: int) -> bool:
    """Return whether a process catches, ignores or blocks a signal."""
    lines = tree.read(f"/proc/{pid}/status").splitlines()
    masks = (int(line[7:], 16) for line in lines if line.startswith((b"SigCgt:", b"SigIgn:", b"SigBlk:")))
    return any(mask >> (number - 1) & 1 for mask in masks)
