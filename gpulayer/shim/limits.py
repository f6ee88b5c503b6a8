"""Create, join and read the cgroups that enforce a replica's limits.

The daemon decides what to write where (runtime/process/limit_groups.py). The groups are set up again before every
command, because a shim recreates them between runs.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Iterable
from typing import Any, NamedTuple

from gpulayer.shim import tree

# Absent without swap accounting.
_OPTIONAL = ("memory.swap.max", "memory.memsw.limit_in_bytes")
_MEMORY_FILES = (("memory.events", "memory.peak"), ("memory.oom_control", "memory.max_usage_in_bytes"))  # v2, v1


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
            os.makedirs(group.path, 0o755, exist_ok=True)
        except FileNotFoundError:  # another shim has removed the empty parent meanwhile
            os.makedirs(group.path, 0o755, exist_ok=True)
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
        _write(f"{group.path}/cgroup.procs", "0")


def remove(groups: Iterable[Group]) -> None:
    """Remove the groups that are empty, and their parents once no other replica needs them."""
    for group in groups:
        tree.remove_cgroup(group.path)
        try:
            os.rmdir(os.path.dirname(group.path))
        except OSError:
            pass  # in use


def memory_use(paths: Iterable[str]) -> tuple[int, int]:
    """Return the number of out-of-memory kills in these cgroups, and their peak in bytes, or 0 if that is unknown."""
    for path in paths:
        for events, peak in _MEMORY_FILES:
            words = tree.read(f"{path}/{events}").split()
            if b"oom_kill" in words:
                return int(words[words.index(b"oom_kill") + 1]), int(tree.read(f"{path}/{peak}") or 0)
    return 0, 0


def memory_group_of(pid: int) -> str | None:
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
