"""Create, join and read the cgroups that enforce a replica's limits.

The daemon decides what to write where (runtime/process/limit_groups.py). The groups are set up again before every
command, because a shim recreates them between runs.
"""

import errno
import os
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from gpulayer.shim import tree

# Absent without swap accounting.
_OPTIONAL = ("memory.swap.max", "memory.memsw.limit_in_bytes")
# memory.peak needs Linux 5.19. If a container engine has removed the cgroup, an exit is not known as out_of_memory.
_MEMORY_FILES = (("memory.events", "memory.peak"), ("memory.oom_control", "memory.max_usage_in_bytes"))  # v2, v1
_NEAR_LIMIT = 0.95


class Group(NamedTuple):
    path: str
    settings: dict[str, str]
    """The contents of its files, in the order of writing."""
    enable: list[str]
    """For cgroup v2: the controllers that its two ancestors must pass down."""


def parse(groups: Iterable[Any]) -> tuple[Group, ...]:
    return tuple(Group(str(path), dict(settings), list(enable)) for path, settings, enable in groups)


def prepare(groups: Iterable[Group]) -> None:
    """Create the groups and write their limits. Raises OSError."""
    for group in groups:
        try:
            tree.make_cgroup(group.path)
        except FileNotFoundError:  # another shim has removed the empty parent meanwhile
            tree.make_cgroup(group.path)
        base = os.path.dirname(group.path)
        for control in (f"{os.path.dirname(base)}/cgroup.subtree_control", f"{base}/cgroup.subtree_control"):
            if absent := [each for each in group.enable if each.encode() not in tree.read(control).split()]:
                _write(control, " ".join(f"+{each}" for each in absent))
        for name, value in group.settings.items():
            try:
                _write(f"{group.path}/{name}", value)
            except OSError as error:
                # Cgroup v1 refuses a CPU quota above that of an ancestor, whose lower one then applies.
                is_capped = name == "cpu.cfs_quota_us" and error.errno == errno.EINVAL
                if not is_capped and not (name in _OPTIONAL and error.errno == errno.ENOENT):
                    raise


def join(groups: Iterable[Group]) -> None:
    """Move this process into the groups. Raises OSError."""
    for group in groups:
        move(0, group.path)


def move(pid: int, path: str) -> None:
    """Move a process, with all its threads, into a cgroup. 0 means this process. Raises OSError."""
    _write(f"{path}/cgroup.procs", str(pid))


def remove(groups: Iterable[Group]) -> None:
    """Remove the groups that are empty, and their parents once no other replica needs them."""
    for group in groups:
        tree.remove_cgroup(group.path)
        try:
            os.rmdir(os.path.dirname(group.path))
        except OSError:
            pass  # in use


class MemoryWatch:
    """Notices that the kernel has killed one of a run's processes for lack of memory."""

    def __init__(self, paths: Sequence[str], kills_before: int = 0) -> None:
        self._paths = paths
        self._kills_before = kills_before
        self._peak: int | None = None
        self.is_host_short = False
        """The kill that `oom_peak_bytes` has found was not at the run's own limit."""

    @classmethod
    def of_new_run(cls, groups: Sequence[Group]) -> MemoryWatch:
        for group in groups:
            tree.remove_cgroup(group.path)  # resets the peak, unless a session is still inside
        paths = [group.path for group in groups]
        return cls(paths, _memory_use(paths)[0])

    @classmethod
    def of_container(cls, pid: int) -> MemoryWatch:
        path = _memory_group_of(pid)
        return cls([] if path is None or path == _memory_group_of(os.getpid()) else [path])

    def oom_peak_bytes(self) -> int | None:
        """Return None if there was no such kill. The result outlives the cgroup."""
        kills, peak = _memory_use(self._paths)
        if kills > self._kills_before:
            self._peak = peak
            self.is_host_short = any(_is_below_limit(path, peak) for path in self._paths)
        return self._peak


def _is_below_limit(path: str, peak: int) -> bool:
    """A group also counts kills for the host's sake. Cached files fill it, so its peak is only the second choice."""
    words = tree.read(f"{path}/memory.events").split()  # v2
    if b"oom" in words:
        return words[words.index(b"oom") + 1] == b"0"
    return 0 < peak < _NEAR_LIMIT * int(tree.read(f"{path}/memory.limit_in_bytes") or 0)


def _memory_use(paths: Iterable[str]) -> tuple[int, int]:
    """Return the number of out-of-memory kills in these cgroups, and their peak in bytes, or 0 if that is unknown."""
    for path in paths:
        for events, peak in _MEMORY_FILES:
            words = tree.read(f"{path}/{events}").split()
            if b"oom_kill" in words:
                return int(words[words.index(b"oom_kill") + 1]), int(tree.read(f"{path}/{peak}") or 0)
    return 0, 0


def _memory_group_of(pid: int) -> str | None:
    """Return the memory cgroup of a process, if it is at the usual mount point, which container engines need too."""
    found = None
    for line in os.fsdecode(tree.read(f"/proc/{pid}/cgroup")).splitlines():
        _, controllers, path = line.split(":", 2)
        if "memory" in controllers.split(","):
            return f"/sys/fs/cgroup/memory{path}"
        if not controllers:
            found = f"/sys/fs/cgroup{path}"
    return found


def _write(path: str, text: str) -> None:
    fd = os.open(path, os.O_WRONLY | os.O_CLOEXEC)
    try:
        os.write(fd, text.encode())
    except OSError as error:
        raise OSError(error.errno, error.strerror, path) from None
    finally:
        os.close(fd)
