"""Decide how long the processes that the command of `gpulayer run` has left in the background keep its job running.

    undecided --- they compute ---> computing --- idle for a minute -----------------> stopped
        |                               '-------- mostly asleep for five minutes ------^
        '------------------------ idle for five seconds -------------------------------^

For example, `(prepare && train) &` is awake nearly all of the time, and keeps the job until it ends. The loop
`while :; do aws s3 sync …; sleep 20; done &` is never idle for a minute, but it is mostly asleep.

The shim measures their CPU time. Only the daemon can ask a GPU's driver, so they are never stopped without a daemon.
"""

import math
import os
from collections import deque
from itertools import groupby
from typing import NamedTuple

from gpulayer.shim import tree

# In a shell, a filter such as tee finishes after its command. `gpulayer run` gives it this long before any signal.
LINGER_SECONDS = 5.0
IDLE_SECONDS_MAX = 60.0
# They compute if they use 5% of a core during one period. A server that only polls for requests uses less.
PERIOD_SECONDS = 5.0
BUSY_CPU_SECONDS = 0.25
UNDECIDED_POLL_SECONDS = 0.1
COMPUTING_POLL_SECONDS = 1.0
# How far back the question "have they mostly slept?" looks, and the shortest interval that is measured for it.
WINDOW_SECONDS = 300.0
INTERVAL_SECONDS_MIN = 1.0
# The rounds of a loop vary in length. A stretch of work that is this many times the longest one is something new.
ROUND_GROWTH_MAX = 3.0
# utime, stime, cutime and cstime in /proc/<pid>/stat, counted from the field after the name.
_CPU_FIELDS = slice(11, 15)


class _Interval(NamedTuple):
    began_at: float
    seconds: float
    is_awake: bool


class SleepRecord:
    """When the processes were awake, during the last WINDOW_SECONDS."""

    def __init__(self, now: float, cpu_seconds: float) -> None:
        self._intervals: deque[_Interval] = deque()
        self._measured_at = now
        self._cpu_seconds_before = cpu_seconds

    def sample(self, now: float, cpu_seconds: float, *, waits_for_disk: bool) -> None:
        seconds = now - self._measured_at
        if seconds < INTERVAL_SECONDS_MIN:
            return  # the kernel counts CPU time in steps of 10 ms
        is_busy = (cpu_seconds - self._cpu_seconds_before) / seconds >= BUSY_CPU_SECONDS / PERIOD_SECONDS
        self._intervals.append(_Interval(self._measured_at, seconds, is_awake=is_busy or waits_for_disk))
        self._measured_at = now
        self._cpu_seconds_before = cpu_seconds
        while self._intervals and self._intervals[0].began_at < now - WINDOW_SECONDS:
            self._intervals.popleft()

    @property
    def asleep_seconds(self) -> float:
        return sum(interval.seconds for interval in self._intervals if not interval.is_awake)

    @property
    def is_awake(self) -> bool:
        return not self._intervals or self._intervals[-1].is_awake

    @property
    def has_begun_longer_work(self) -> bool:
        """Whether they are awake for much longer than ever before, like a training that has waited for its data."""
        if not self.is_awake:
            return False
        groups = groupby(self._intervals, key=lambda interval: interval.is_awake)
        stretches = [sum(interval.seconds for interval in group) for is_awake, group in groups if is_awake]
        current = stretches.pop() if stretches else 0.0
        return current > ROUND_GROWTH_MAX * max(stretches, default=0.0)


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
        self._sleep = SleepRecord(now, cpu_seconds)
        self._may_hold_gpu_until = -math.inf

    def note_gpu(self, now: float, *, is_busy: bool) -> None:
        """Record that a process has the job's GPU open."""
        self._may_hold_gpu_until = now + WINDOW_SECONDS
        if is_busy:
            self._note_work(now)

    def _note_work(self, now: float) -> None:
        self.is_computing = True
        self._idle_at = now + IDLE_SECONDS_MAX

    def sample(self, now: float, cpu_seconds: float, *, waits_for_disk: bool, has_daemon: bool) -> None:
        is_busy = cpu_seconds - self._cpu_seconds_before >= BUSY_CPU_SECONDS
        # A program that starts from a slow disk uses little CPU. Later, such a wait may be a dead mount.
        is_loading = waits_for_disk and not self.is_computing and now >= self._idle_at
        if is_busy or is_loading:
            self._note_work(now)
        if is_busy or now >= self._period_began_at + PERIOD_SECONDS:
            self._period_began_at = now
            self._cpu_seconds_before = cpu_seconds
        self._sleep.sample(now, cpu_seconds, waits_for_disk=waits_for_disk)
        if not has_daemon:
            self._idle_at = max(self._idle_at, now + LINGER_SECONDS)
            self._may_hold_gpu_until = max(self._may_hold_gpu_until, now + LINGER_SECONDS)
        self.poll_at = now + (COMPUTING_POLL_SECONDS if self.is_computing else UNDECIDED_POLL_SECONDS)

    def why_stop(self, now: float) -> str | None:
        """Return what the processes have done that ends the job now, or None if they keep it."""
        if now >= self._idle_at:
            return f"have been idle for {IDLE_SECONDS_MAX if self.is_computing else LINGER_SECONDS:g} s"
        # Waiting for their next sleep lets an upload finish its round.
        if now - self.began_at >= WINDOW_SECONDS and not self._sleep.is_awake and not self.is_working(now):
            return f"have slept through most of {WINDOW_SECONDS:g} s"
        return None

    def is_cut_off_by(self, stop_reason: str, now: float) -> bool:
        """Return whether a stop cuts off work. If not, the command keeps its success.

        Work that mostly sleeps may be an endless loop, which would make every timeout a failure. It may also be waiting
        for an API, so a job that is preempted or drained runs again.
        """
        return self.is_working(now) if stop_reason == "timeout" else self.is_computing

    def is_working(self, now: float) -> bool:
        """Return whether they do more than wake up now and then."""
        if not self.is_computing:
            return False
        has_mostly_slept = self._sleep.asleep_seconds > min(now - self.began_at, WINDOW_SECONDS) / 2
        return not has_mostly_slept or self._sleep.has_begun_longer_work or now < self._may_hold_gpu_until


def cpu_seconds(processes: list[tree.ProcessStat]) -> float:
    """Return the CPU time of the processes, and of all that they or this process have reaped."""
    ticks = 0
    for stat in processes:
        fields = tree.read(f"/proc/{stat.pid}/stat").rpartition(b")")[2].split()
        ticks += sum(map(int, fields[_CPU_FIELDS]))
    own = os.times()
    return ticks / os.sysconf("SC_CLK_TCK") + own.children_user + own.children_system
