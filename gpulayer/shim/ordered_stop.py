"""Send a stop signal in two steps: to some processes first, and to the others once those have exited.

With the stop target `top`, the first step signals the job's programs, which are found below their wrappers:

    shell      paused meanwhile, so that it neither dies nor starts its next command
    launcher   such as torchrun, which would signal each rank's whole process group. It keeps running, because it
               serves the ranks' rendezvous store.
    filter     such as tee, which a program still needs for its last output

The shim kills whatever is left at the end of the grace period.
"""

import os
import signal
from collections.abc import Iterable

from gpulayer.shim import tree
from gpulayer.shim.tree import ProcessStat

POLL_SECONDS = 0.02
# Bounds the search in a tree of shells that keeps growing.
WRAPPERS_MAX = 256

_SHELLS = frozenset(("sh", "bash", "dash", "ash", "zsh", "ksh", "mksh", "csh", "tcsh", "fish"))
_LAUNCHERS = frozenset(
    (
        *("torchrun", "torch.distributed.run", "torch.distributed.launch"),
        *("accelerate", "accelerate.commands.launch", "deepspeed", "deepspeed.launcher.launch"),
        *("time", "timeout"),
    )
)
# These pass a signal on to their program.
_FORWARDERS = frozenset(("uv", "pixi", "mpirun", "mpiexec"))
_FILTERS = frozenset(("tee", "cat", "grep", "sed", "awk", "gawk", "mawk", "tr", "cut", "tail", "ts", "logger", "gzip"))


class OrderedStop:
    def __init__(self, number: int) -> None:
        self._number = number
        self._signalled: set[tuple[int, int]] = set()
        self._awaited: list[ProcessStat] = []

    def begin_with_programs(self, main: ProcessStat) -> None:
        """Signal the programs at or below `main`."""
        self._awaited = _programs(main, [WRAPPERS_MAX]) or [main]
        self.send(self._awaited)

    def begin_with_group(self, main: ProcessStat, processes: Iterable[ProcessStat]) -> None:
        """Signal the process group of `main`. The second step waits only for `main`."""
        self._awaited = [main]
        self.send(stat for stat in processes if stat.pgrp == main.pgrp)

    def is_waiting(self) -> bool:
        return any(map(is_running, self._awaited))

    def send(self, processes: Iterable[ProcessStat]) -> None:
        """Signal the processes that have not been signalled yet, and resume them."""
        for stat in processes:
            if not stat.is_zombie and (stat.pid, stat.start_time) not in self._signalled:
                self._signalled.add((stat.pid, stat.start_time))
                tree.signal_process(stat, signal.SIGHUP if _is_prompt(stat.pid) else self._number)
                tree.signal_process(stat, signal.SIGCONT)


def is_running(stat: ProcessStat) -> bool:
    now = tree.process_stat(stat.pid)
    return now is not None and now.start_time == stat.start_time and not now.is_zombie


def is_shell(pid: int) -> bool:
    return _name(_arguments(pid)) in _SHELLS


def is_wrapper(pid: int) -> bool:
    """Return whether a process only starts a job's program, or carries its output."""
    arguments = _arguments(pid)
    is_slurm_runner = arguments[1:3] == ["-I", "-S"]  # see optional/slurm/cli/payload.py
    return is_slurm_runner or _name(arguments) in _SHELLS | _LAUNCHERS | _FORWARDERS | _FILTERS


def _programs(stat: ProcessStat, wrappers_left: list[int]) -> list[ProcessStat]:
    """Return the programs at or below a process, and pause the shells above them."""
    name = _name(_arguments(stat.pid))
    if name in _FILTERS or stat.is_zombie:
        return []
    if (name not in _SHELLS and name not in _LAUNCHERS) or not wrappers_left[0]:
        return [stat]
    wrappers_left[0] -= 1
    if name in _SHELLS:
        tree.signal_process(stat, signal.SIGSTOP)
    children = filter(None, map(tree.process_stat, tree.children(stat.pid)))
    # A shell that reads a pipe is a filter too, as in `train | while read line`.
    started = (each for each in children if not (is_shell(each.pid) and _input(each.pid).startswith("pipe:")))
    return [program for each in started for program in _programs(each, wrappers_left)] or [stat]


def _arguments(pid: int) -> list[str]:
    return os.fsdecode(tree.read(f"/proc/{pid}/cmdline")).split("\0")[:-1]


def _name(arguments: list[str]) -> str:
    """Return the name of a process's program. For Python, that is its script or module."""
    names = [os.path.basename(each) for each in arguments[:8] if not each.startswith("-")] or [""]
    return names[1] if names[1:] and (names[0].startswith("python") or names[0] == "busybox") else names[0]


def _input(pid: int) -> str:
    try:
        return os.readlink(f"/proc/{pid}/fd/0")
    except OSError:
        return ""


def _is_prompt(pid: int) -> bool:
    """Return whether a process is an interactive shell, which ignores SIGTERM and exits on SIGHUP."""
    arguments = _arguments(pid)
    has_script = any(not each.startswith("-") for each in arguments[1:])
    return _name(arguments) in _SHELLS and not has_script and _input(pid).startswith(("/dev/pts/", "/dev/console"))
