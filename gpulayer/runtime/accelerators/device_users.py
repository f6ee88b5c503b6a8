"""Classify the processes on a GPU as managed or foreign, by whether a shim has started them."""

import os
import pwd
from collections.abc import Iterable

from msgspec import Struct
from msgspec.structs import replace

from gpulayer.core.agent.gpu_health import SeenProcess
from gpulayer.model.nodes.inventory import Reading
from gpulayer.shim import containers, tree

# The inode of the host's initial pid namespace (PROC_PID_INIT_INO in include/linux/proc_ns.h).
_FIRST_PID_NAMESPACE = "pid:[4026531836]"
_BLIND = (
    "processes on the GPUs: foreign processes cannot be detected, because the driver reports host pids and "
    "gpulayer runs in its own pid namespace (a container)"
)
ANCESTORS_MAX = 64
COMMAND_CHARACTERS_MAX = 40


def sees_host_pids() -> bool:
    """Return whether this process is in the host's pid namespace, whose pids the driver reports."""
    try:
        return os.readlink("/proc/self/ns/pid") == _FIRST_PID_NAMESPACE
    except OSError:
        return False


def without_unusable_pids(reading: Reading) -> Reading:
    """Return the reading, without its process lists if their pids belong to another namespace."""
    if not reading.devices or sees_host_pids():
        return reading
    blind = tuple(replace(device, processes=None, process_count=0) for device in reading.devices)
    return replace(reading, devices=blind, notes=(*reading.notes, _BLIND))


def pids_of(reading: Reading) -> set[int]:
    return {process.pid for device in reading.devices for process in device.processes or ()}


class _Known(Struct, frozen=True):
    start_time: int
    seen: SeenProcess


class DeviceUsers:
    """Classifies processes, and caches each result while the process lives."""

    def __init__(self) -> None:
        self._known: dict[int, _Known] = {}
        self._users: dict[int, str] = {}

    def knows(self, pids: Iterable[int]) -> bool:
        """Return whether all pids are cached. Otherwise `look` resolves user names, which can be slow (LDAP)."""
        return all(pid in self._known for pid in pids)

    def identify(self, pids: Iterable[int]) -> dict[int, SeenProcess]:
        """Classify the pids. May run in a thread, one call at a time."""
        known = self._known
        now = {}
        found = {}
        for pid in pids:
            stat = tree.process_stat(pid)
            before = known.get(pid)
            if stat is None or stat.is_zombie:
                found[pid] = _without_stat(pid) if stat is None else SeenProcess(kind="gone")
                if before is not None:
                    now[pid] = before
                continue
            if before is None or before.start_time != stat.start_time:
                seen = SeenProcess(kind="managed", name=self._described(stat), is_own=_is_own(stat))
                before = _Known(stat.start_time, seen)
            # A managed process can lose its shim, but a foreign process never gains one.
            if before.seen.kind == "managed":
                shim_pid = _shim_above(stat) or _shim_of_container(pid)
                seen = replace(before.seen, kind="foreign" if shim_pid is None else "managed", shim_pid=shim_pid)
                before = replace(before, seen=seen)
            now[pid], found[pid] = before, before.seen
        self._known = now
        return found

    def was_foreign(self, pid: int) -> bool:
        """Return whether an exited process was foreign when last seen."""
        known = self._known.get(pid)
        return known is not None and known.seen.kind == "foreign"

    def _described(self, stat: tree.ProcessStat) -> str:
        """Return a description such as `python of user anna`."""
        command = stat.comm[:COMMAND_CHARACTERS_MAX]
        try:
            uid = os.stat(f"/proc/{stat.pid}").st_uid
        except OSError:
            return command
        if uid not in self._users:
            try:
                self._users[uid] = pwd.getpwuid(uid).pw_name
            except KeyError:
                self._users[uid] = str(uid)
        return f"{command} of user {self._users[uid]}"


def _is_own(stat: tree.ProcessStat) -> bool:
    """Anybody's container may run under this user's id, and an MPS server holds the memory of its clients."""
    try:
        is_same_user = os.stat(f"/proc/{stat.pid}").st_uid == os.geteuid()
        is_in_container = os.readlink(f"/proc/{stat.pid}/ns/pid") != os.readlink("/proc/self/ns/pid")
    except OSError:
        return False
    return is_same_user and not is_in_container and stat.comm != "nvidia-cuda-mps"


def _without_stat(pid: int) -> SeenProcess:
    """Classify a process with no /proc entry, which has exited or is hidden by hidepid."""
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return SeenProcess(kind="gone")
    except OSError, OverflowError:
        pass
    return SeenProcess(kind="foreign")


def _shim_above(stat: tree.ProcessStat) -> int | None:
    """Return the pid of the nearest shim among a process's ancestors. The shim may belong to another daemon."""
    ancestor: tree.ProcessStat | None = stat
    for _ in range(ANCESTORS_MAX):
        if ancestor is None or ancestor.pid <= 1:
            return None
        if ancestor.comm == "gpulayer-shim":
            return ancestor.pid
        ancestor = tree.process_stat(ancestor.ppid)
    return None


def _shim_of_container(pid: int) -> int | None:
    mark = containers.mark_of(pid)
    shim = None if mark is None else tree.process_stat(mark.shim_pid)
    return shim.pid if shim is not None and shim.comm == "gpulayer-shim" else None
