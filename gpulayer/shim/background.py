"""Decide how long the processes that the command of `gpulayer run` has left in the background keep its job running.

    undecided --- they compute ---> computing --- idle for a minute ---> idle
        '---------------------- idle for five seconds ---------------------^

The shim measures their CPU time. Only the daemon can ask a GPU's driver, so they are never idle without a daemon.
"""

from __future__ import annotations

import os

from gpulayer.shim import tree

# In a shell, a filter such as tee finishes after its command. `gpulayer run` gives it this long before any signal.
LINGER_SECONDS = 5.0
IDLE_SECONDS_MAX = 60.0
# They compute if they use 5% of a core during one period. A server that only polls for requests uses less.
PERIOD_SECONDS = 5.0
BUSY_CPU_SECONDS = 0.25
UNDECIDED_POLL_SECONDS = 0.1
COMPUTING_POLL_SECONDS = 1.0
# utime, stime, cutime and cstime in /proc/<pid>/stat, counted from the field after the name.
_CPU_FIELDS = slice(11, 15)


class Background:
    """Does no I/O. All times are monotonic."""

    def __init__(self, now: float, cpu_seconds: float) -> None:
        self.began_at = now
        self.poll_at = now + UNDECIDED_POLL_SECONDS
        self.is_computing = False
        """Once set, it stays set."""
        self._idle_at = now + LINGER_SECONDS
        self._period_began_at = now
        self._cpu_seconds_before = cpu_seconds

    def note_work(self, now: float) -> None:
        self.is_computing = True
        self._idle_at = now + IDLE_SECONDS_MAX

    def sample(self, now: float, cpu_seconds: float, *, waits_for_disk: bool, has_daemon: bool) -> None:
        is_busy = cpu_seconds - self._cpu_seconds_before >= BUSY_CPU_SECONDS
        # A program that starts from a slow disk uses little CPU. Later, such a wait may be a dead mount.
        is_loading = waits_for_disk and not self.is_computing and now >= self._idle_at
        if is_busy or is_loading:
            self.note_work(now)
        if is_busy or now >= self._period_began_at + PERIOD_SECONDS:
            self._period_began_at = now
            self._cpu_seconds_before = cpu_seconds
        if not has_daemon:
            self._idle_at = max(self._idle_at, now + LINGER_SECONDS)
        self.poll_at = now + (COMPUTING_POLL_SECONDS if self.is_computing else UNDECIDED_POLL_SECONDS)

    def is_idle(self, now: float) -> bool:
        return now >= self._idle_at


def cpu_seconds(processes: list[tree.ProcessStat]) -> float:
    """Return the CPU time of the processes, and of all that they or this process have reaped."""
    ticks = 0
    for stat in processes:
        fields = tree.read(f"/proc/{stat.pid}/stat").rpartition(b")")[2].split()
        ticks += sum(map(int, fields[_CPU_FIELDS]))
    own = os.times()
    return ticks / os.sysconf("SC_CLK_TCK") + own.children_user + own.children_system
