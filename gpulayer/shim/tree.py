"""Find a replica's processes through /proc, and signal them without hitting unrelated processes.

Processes are never matched by name, and a pid alone is never trusted: a pidfd is opened first, and the start time and
parent are verified before it is signalled. The caller's own unreaped children are the exception, because their pids
cannot be reused. Only `kill_all` waits.
"""

import errno
import os
import signal
import time
from collections.abc import Callable, Iterable
from typing import NamedTuple

from gpulayer.shim import linux


class ProcessStat(NamedTuple):
    """A process's identity and place in the tree. A tuple, because importing dataclasses costs a shim 1.5 MiB."""

    pid: int
    ppid: int
    pgrp: int
    session: int
    state: str
    start_time: int
    """Clock ticks since boot (field 22 of /proc/<pid>/stat). With the pid, it identifies a process uniquely."""
    comm: str

    @property
    def is_zombie(self) -> bool:
        return self.state in "ZX"


SESSION_VARIABLE = "GPULAYER_SESSION"


def is_of_session(pid: int) -> bool:
    """Return whether a process was started by `job exec` or `job shell`, and not by the replica itself."""
    return f"\0{SESSION_VARIABLE}=".encode() in b"\0" + read(f"/proc/{pid}/environ")


def is_own(pid: int) -> bool:
    """Return whether a process runs under this process's account. Any account can imitate a name or an environment."""
    return read(f"/proc/{pid}/status").partition(b"\nUid:")[2].split()[:1] == [b"%d" % os.getuid()]


def status_number(status: bytes, name: bytes, base: int = 10) -> int:
    """Return a field of /proc/<pid>/status, or 0 if it is missing."""
    words = status.partition(b"\n" + name + b":")[2].split(maxsplit=1)
    return int(words[0], base) if words else 0


def parse_stat(raw: bytes) -> ProcessStat:
    """Parse /proc/<pid>/stat. The name is in parentheses and may contain any byte, including parentheses."""
    name_start = raw.index(b"(")
    name_end = raw.rindex(b")")
    fields = raw[name_end + 1 :].split()
    return ProcessStat(
        pid=int(raw[:name_start]),
        ppid=int(fields[1]),
        pgrp=int(fields[2]),
        session=int(fields[3]),
        state=fields[0].decode("ascii"),
        start_time=int(fields[19]),
        # The name goes into one-line messages.
        comm=printable(raw[name_start + 1 : name_end].decode("utf-8", "replace")),
    )


def printable(text: str) -> str:
    return text if text.isprintable() else "".join(each if each.isprintable() else "?" for each in text)


def process_stat(pid: int) -> ProcessStat | None:
    """Return a process's stat, or None if it does not exist or is not visible."""
    raw = read(f"/proc/{pid}/stat")
    return parse_stat(raw) if raw else None


def children(pid: int) -> list[int]:
    """Return the direct children of a process, including zombies."""
    if not _HAS_CHILDREN_FILES:
        return [stat.pid for stat in all_processes() if stat.ppid == pid]
    try:
        threads = os.listdir(f"/proc/{pid}/task")
    except OSError:
        return []
    found: list[int] = []
    for thread in threads:
        found.extend(map(int, read(f"/proc/{pid}/task/{thread}/children").split()))
    return found


def descendants(pid: int) -> list[ProcessStat]:
    """Return all descendants breadth first, including zombies. Concurrent forks may be missed."""
    if not _HAS_CHILDREN_FILES:
        return _descendants_by_scan(pid)
    found: dict[int, ProcessStat] = {}
    unvisited = [pid]
    for parent in unvisited:
        for child in children(parent):
            stat = process_stat(child)
            if stat is not None and child not in found and child != pid:
                found[child] = stat
                unvisited.append(child)
    return list(found.values())


def all_processes() -> Iterable[ProcessStat]:
    for name in os.listdir("/proc"):
        if name.isdigit():
            stat = process_stat(int(name))
            if stat is not None:
                yield stat


def cgroup_pids(path: str) -> list[int]:
    """Return the pids in a v2 cgroup and its descendants, or [] if it does not exist."""
    if b"populated 0" in read(f"{path}/cgroup.events"):
        return []
    pids = list(map(int, read(f"{path}/cgroup.procs").split()))
    try:
        with os.scandir(path) as entries:
            below = [entry.path for entry in entries if entry.is_dir(follow_symlinks=False)]
    except OSError:
        return pids
    for directory in below:
        pids.extend(cgroup_pids(directory))
    return [pid for pid in pids if pid != 0]  # 0 stands for a process in another pid namespace


def kill_cgroup(path: str) -> bool:
    """Kill a whole cgroup atomically (Linux 5.14). Return False if unsupported, or if the caller is in it."""
    if os.getpid() in cgroup_pids(path):
        return False
    try:
        _write(f"{path}/cgroup.kill", b"1")
    except OSError:
        return False
    return True


def remove_cgroup(path: str) -> bool:
    """Remove a cgroup and its descendants. Return False if they are not all empty."""
    try:
        os.rmdir(path)
        return True
    except OSError:
        pass  # it may have descendants
    try:
        with os.scandir(path) as entries:
            below = [entry.path for entry in entries if entry.is_dir(follow_symlinks=False)]
        for directory in below:
            remove_cgroup(directory)
        os.rmdir(path)
    except OSError:
        return False
    return True


def make_cgroup(path: str) -> None:
    """Create a cgroup and its parent. Despite the umask, a job's account can read its limits there. Raises OSError."""
    os.makedirs(path, exist_ok=True)
    for directory in (os.path.dirname(path), path):
        os.chmod(directory, 0o755)


def renew_cgroup(path: str) -> None:
    """Recreate an empty cgroup. On Linux 6.18, a process cloned into a once-killed cgroup dies (decision 0006)."""
    if remove_cgroup(path):
        try:
            make_cgroup(path)  # its empty parent may have been removed
        except OSError:
            pass  # the run will report that it has no cgroup


def signal_process(
    stat: ProcessStat, signal_number: int, *, is_still_ours: Callable[[ProcessStat], bool] | None = None
) -> bool:
    """Signal exactly this process. Return False if it is gone, is no longer ours, or may not be signalled."""
    try:
        pidfd = linux.pidfd_open(stat.pid)
    except ProcessLookupError:
        return False
    except OSError as error:
        if error.errno not in (errno.ENOSYS, errno.EPERM, errno.EMFILE, errno.ENFILE):
            return False
        pidfd = -1  # an old kernel, a seccomp filter or no free descriptor: rely on the check alone
    try:
        now = process_stat(stat.pid)
        if now is None or now.start_time != stat.start_time or (is_still_ours is not None and not is_still_ours(now)):
            return False
        if pidfd >= 0:
            linux.pidfd_send_signal(pidfd, signal_number)
        else:
            os.kill(stat.pid, signal_number)
        return True
    except OSError:
        return False
    finally:
        if pidfd >= 0:
            os.close(pidfd)


def signal_own_tree(
    signal_number: int, *, members: Iterable[ProcessStat], whole_groups: bool = False, cgroup: str | None = None
) -> None:
    """Signal `members`, which are in the cgroup or descend from the caller. The caller must not reap meanwhile.

    `whole_groups` also signals each child's process group. That is atomic with respect to fork(), so it stops a fork
    bomb.
    """
    me = os.getpid()
    known = {stat.pid for stat in members if stat.ppid != 1} | {me}

    def is_still_ours(now: ProcessStat) -> bool:
        return now.ppid in known or (cgroup is not None and now.pid in cgroup_pids(cgroup))

    own_group = os.getpgid(0)
    groups_done: set[int] = set()
    for stat in members:
        if stat.is_zombie:
            continue
        if stat.ppid != me:
            signal_process(stat, signal_number, is_still_ours=is_still_ours)
            continue
        # An unreaped child pins its pid and group id. The group has no outsiders, because the run has its own session.
        if whole_groups and stat.pgrp not in groups_done and stat.pgrp not in (0, own_group):
            groups_done.add(stat.pgrp)
            _ignore_missing(os.killpg, stat.pgrp, signal_number)
        _ignore_missing(os.kill, stat.pid, signal_number)


def kill_all(
    find: Callable[[], Iterable[ProcessStat]],
    *,
    signal_number: int = signal.SIGKILL,
    timeout_seconds: float = 5.0,
    cgroup: str | None = None,
) -> list[ProcessStat]:
    """Signal what `find` returns until only zombies remain or the timeout expires. Returns the survivors."""
    deadline = time.monotonic() + timeout_seconds
    pause_seconds = 0.002
    while True:
        if cgroup is not None and signal_number == signal.SIGKILL:
            kill_cgroup(cgroup)
        found = {stat.pid: stat for stat in find() if not stat.is_zombie and stat.pid != os.getpid()}
        for pid in cgroup_pids(cgroup) if cgroup is not None else ():
            stat = process_stat(pid)
            if stat is not None and not stat.is_zombie and pid != os.getpid():
                found[pid] = stat
        if not found or time.monotonic() >= deadline:
            return list(found.values())
        for stat in found.values():
            signal_process(stat, signal_number)
        time.sleep(pause_seconds)
        pause_seconds = min(pause_seconds * 2, 0.1)


def _descendants_by_scan(pid: int) -> list[ProcessStat]:
    below: dict[int, list[ProcessStat]] = {}
    for stat in all_processes():
        below.setdefault(stat.ppid, []).append(stat)
    found: list[ProcessStat] = []
    unvisited = [pid]
    for parent in unvisited:
        for stat in below.pop(parent, []):
            found.append(stat)
            unvisited.append(stat.pid)
    return found


def read(path: str) -> bytes:
    """Read a /proc or cgroup file. Return b"" on any error, because its process may exit at any time."""
    try:
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return b""
    try:
        parts = []
        while part := os.read(fd, 4096):
            parts.append(part)
        return b"".join(parts)
    except OSError:
        return b""
    finally:
        os.close(fd)


def _write(path: str, content: bytes) -> None:
    fd = os.open(path, os.O_WRONLY | os.O_CLOEXEC)
    try:
        os.write(fd, content)
    finally:
        os.close(fd)


def _ignore_missing(send: Callable[[int, int], None], target: int, signal_number: int) -> None:
    try:
        send(target, signal_number)
    except ProcessLookupError, PermissionError:
        pass  # exited, or setuid; the next scan shows which


# CONFIG_PROC_CHILDREN, which all distribution kernels have. Without it, all of /proc is scanned.
_HAS_CHILDREN_FILES = os.path.exists(f"/proc/self/task/{os.getpid()}/children")
