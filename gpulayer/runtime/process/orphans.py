"""Find and kill the processes that a dead shim left behind, by cgroup, GPULAYER_RUN_ID, container and session.

Processes are never matched by name, or by pid alone, because pids are reused. All functions read /proc and block, so
the supervisor calls them in threads.
"""

import os
import signal
import time
from collections.abc import Collection
from pathlib import Path

from msgspec import Struct

from gpulayer.model.ids import AttemptId
from gpulayer.runtime.process.cgroups import CgroupBase
from gpulayer.runtime.process.sandbox.sandboxes import attempt_id
from gpulayer.runtime.process.shim_link import shares_directory
from gpulayer.shim import containers, tree

RUN_ID = "GPULAYER_RUN_ID"
KILL_SECONDS_MAX = 5.0
RUN_DIGITS_MAX = 9
_ENVIRON_PREFIX = RUN_ID.encode() + b"="


class Leftovers(Struct, frozen=True):
    """Identifies the process tree of a run whose shim is dead."""

    run_id: str
    pid: int | None = None
    start_time: int | None = None
    """The start time of the run's first process; guards against pid reuse."""
    cgroup: str | None = None


def run_ids() -> dict[str, list[tree.ProcessStat]]:
    """Group all processes by their GPULAYER_RUN_ID, in one scan of /proc."""
    found: dict[str, list[tree.ProcessStat]] = {}
    for stat in tree.all_processes():
        run_id = _run_id(stat.pid)
        if run_id and stat.pid != os.getpid():
            found.setdefault(run_id, []).append(stat)
    return found


def find(left: Leftovers, by_run_id: dict[str, list[tree.ProcessStat]] | None = None) -> list[tree.ProcessStat]:
    """Return the live processes with the run's id, cgroup or session, and their descendants."""
    if by_run_id is None:
        by_run_id = run_ids()
    roots = {stat.pid: stat for stat in by_run_id.get(left.run_id, ())}
    if left.cgroup is not None:
        for pid in tree.cgroup_pids(left.cgroup):
            stat = tree.process_stat(pid)
            if stat is not None:
                roots[pid] = stat
    first = tree.process_stat(left.pid) if left.pid else None
    if first is not None and first.start_time == left.start_time:
        roots[first.pid] = first
        # The session id cannot be reused while its leader is alive.
        roots |= {stat.pid: stat for stat in tree.all_processes() if stat.session == first.pid}
    found = dict(roots)
    for pid in roots:
        found |= {stat.pid: stat for stat in tree.descendants(pid)}
    found.pop(os.getpid(), None)
    return [stat for stat in found.values() if not stat.is_zombie]


def end(left: Leftovers, *, signal_number: int, grace_seconds: float) -> list[tree.ProcessStat]:
    """Send the stop signal, wait for the grace period, then send SIGKILL for up to 5 s. Return the survivors."""
    deadline = time.monotonic() + grace_seconds
    signalled: set[tuple[int, int]] = set()
    pause_seconds = 0.005
    while signal_number != signal.SIGKILL:
        alive = find(left)
        if not alive:
            return []
        if time.monotonic() >= deadline:
            break
        for stat in alive:
            if (stat.pid, stat.start_time) not in signalled:
                signalled.add((stat.pid, stat.start_time))
                tree.signal_process(stat, signal_number)
                tree.signal_process(stat, signal.SIGCONT)  # a stopped process must resume to handle the signal
        time.sleep(min(pause_seconds, max(deadline - time.monotonic(), 0)))
        pause_seconds = min(pause_seconds * 2, 0.2)
    return tree.kill_all(lambda: find(left), cgroup=left.cgroup, timeout_seconds=KILL_SECONDS_MAX)


def runs_below(sandboxes: Path, cgroups: Collection[CgroupBase] = ()) -> dict[AttemptId, int]:
    """Return the newest run number of each attempt that has live processes, according to their environments.

    Anyone can set these variables, so with `cgroups`, another account's process counts only in the attempt's cgroup.
    """
    found: dict[AttemptId, int] = {}
    for stat in tree.all_processes():
        attempt = attempt_of(stat.pid, sandboxes) if not stat.is_zombie else None
        if attempt is not None and (
            not cgroups
            or tree.is_own(stat.pid)
            or any(stat.pid in tree.cgroup_pids(base.attempt(str(attempt))) for base in cgroups)
        ):
            run = _run_id(stat.pid).removeprefix(f"{attempt}.").partition("-")[0][:RUN_DIGITS_MAX]
            found[attempt] = max(found.get(attempt, 1), int(run) if run.isascii() and run.isdigit() else 1)
    return found


def attempt_of(pid: int, sandboxes: Path) -> AttemptId | None:
    """Return the attempt whose sandbox is named in the process's environment."""
    named = variable(pid, b"GPULAYER_SANDBOX=")
    attempt = attempt_id(os.path.basename(named))
    if attempt is None:
        return None
    # The daemon may have been restarted with a different path to the same directory.
    root = os.path.realpath(sandboxes)
    return attempt if os.path.realpath(os.path.dirname(named)) == root and shares_directory(pid, root) else None


def _run_id(pid: int) -> str:
    """Return the id of the run that a process belongs to. A container's first process may overwrite its environment."""
    if run_id := variable(pid, _ENVIRON_PREFIX):
        return run_id
    return mark.name.removeprefix(containers.NAME_PREFIX) if (mark := containers.mark_of(pid)) else ""


def variable(pid: int, assignment: bytes) -> str:
    """Return a variable from the process's initial environment, or "" if it is unset."""
    try:
        with open(f"/proc/{pid}/environ", "rb") as file:
            environment = b"\0" + file.read()
    except OSError:
        return ""
    _, found, value = environment.partition(b"\0" + assignment)
    return os.fsdecode(value.partition(b"\0")[0]) if found else ""
