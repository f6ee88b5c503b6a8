"""Pause a replica with the cgroup freezer while the daemon copies its directory (api/sessions/saves.py).

Unlike SIGSTOP, the freezer is atomic with respect to fork(), and no process can see or undo it. The shim ends a pause
at its bound, when the daemon disconnects, and before it starts or stops a run. `resume` then reports that the pause
was cut short, so that the daemon discards its copy.
"""

import os
import time
from collections.abc import Sequence

from gpulayer.shim import tree
from gpulayer.shim.tree import ProcessStat

# A process freezes when its system call returns. The shim does nothing else meanwhile.
FREEZE_SECONDS_MAX = 5.0
_POLL_SECONDS = 0.001


class CannotPause(Exception):
    """Nothing is frozen. The message says why."""


class Pause:
    def __init__(self, cgroup: str | None) -> None:
        self._cgroup = cgroup
        self._frozen: list[str] = []
        self.ends_at: float | None = None
        """The bound of the present pause, by the monotonic clock."""
        if cgroup is not None:
            _thaw(cgroup)  # an earlier shim may have been killed during a pause

    def begin(self, seconds: float, processes: Sequence[ProcessStat], *, is_container: bool) -> None:
        """Freeze the job's `processes`. Those of a container begin with its first one. Raises CannotPause."""
        if self.ends_at is not None:
            raise CannotPause("it is paused for another save")
        if self._cgroup is None:
            raise CannotPause("its daemon has no cgroup for it")
        groups = [self._cgroup]
        if is_container and processes[0].pid not in tree.cgroup_pids(self._cgroup):
            groups.append(_group_of_container(processes[0].pid))
        if any(os.getpid() in tree.cgroup_pids(group) for group in groups):
            raise CannotPause("it shares a cgroup with its shim")
        self.ends_at = time.monotonic() + seconds
        try:
            self._freeze(groups)
            _require_members(groups, processes)
        except CannotPause:
            self.end()
            raise

    def end(self) -> bool:
        """Return whether a pause has lasted until now."""
        was_paused = self.ends_at is not None
        for group in self._frozen:
            _thaw(group)
        self._frozen = []
        self.ends_at = None
        return was_paused

    def _freeze(self, groups: Sequence[str]) -> None:
        for group in groups:
            self._frozen.append(group)
            try:
                _set_frozen(group, b"1")
            except OSError as error:
                raise CannotPause(f"its cgroup cannot be frozen: {error.strerror}") from error
        deadline = time.monotonic() + FREEZE_SECONDS_MAX
        while not all(b"frozen 1" in tree.read(f"{group}/cgroup.events") for group in groups):
            if time.monotonic() >= deadline:
                raise CannotPause(f"one of its processes has stayed in a system call for {FREEZE_SECONDS_MAX:g}s")
            time.sleep(_POLL_SECONDS)


def _require_members(groups: Sequence[str], processes: Sequence[ProcessStat]) -> None:
    frozen = {pid for group in groups for pid in tree.cgroup_pids(group)}
    for process in processes:
        if process.pid not in frozen and _is_working(process):
            raise CannotPause(f"its process {process.pid} ({process.comm}) is outside its cgroup")


def _is_working(process: ProcessStat) -> bool:
    now = tree.process_stat(process.pid)
    if now is None or now.start_time != process.start_time or now.is_zombie:
        return False
    # A process that is exiting has lost its memory before it leaves its cgroup, and only then becomes a zombie.
    return not tree.read(f"/proc/{process.pid}/statm").startswith(b"0 ")


def _group_of_container(first_pid: int) -> str:
    """Return the cgroup that the engine has made for a container. It is the one that `docker pause` freezes."""
    memberships = os.fsdecode(tree.read(f"/proc/{first_pid}/cgroup")).splitlines()
    below = next((line.removeprefix("0::") for line in memberships if line.startswith("0::")), "/")
    mounts = os.fsdecode(tree.read("/proc/self/mountinfo")).splitlines()
    root = next((line.split(" ")[4] for line in mounts if " - cgroup2 " in line), None)
    if root is not None and below != "/":
        namespaces = {_pid_namespace(pid) for pid in tree.cgroup_pids(root + below)} - {""}
        # A rootless container may share the cgroup of a login session, which must not be frozen with it.
        if namespaces == {_pid_namespace(first_pid)}:
            return root + below
    raise CannotPause("its container has no cgroup of its own")


def _pid_namespace(pid: int) -> str:
    """Return an empty text for a process that has exited."""
    try:
        return os.readlink(f"/proc/{pid}/ns/pid")
    except PermissionError:
        return f"unknown to {pid}"
    except OSError:
        return ""


def _thaw(group: str) -> None:
    try:
        _set_frozen(group, b"0")
    except OSError:
        pass  # the cgroup is gone, or the kernel has no freezer


def _set_frozen(group: str, value: bytes) -> None:
    fd = os.open(f"{group}/cgroup.freeze", os.O_WRONLY | os.O_CLOEXEC)
    try:
        os.write(fd, value)
    finally:
        os.close(fd)
