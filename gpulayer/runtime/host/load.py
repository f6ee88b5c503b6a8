"""Measure the host's CPU, memory and disk load. See proc(5) and statvfs(3)."""

import os
from collections.abc import Iterable
from pathlib import Path

from gpulayer.model.nodes.record import Load
from gpulayer.shim import tree

_STEP = 10
# Hysteresis, in percentage points. With half a step, a load near a boundary would be gossiped again at every poll.
_HYSTERESIS = 8


class LoadMeter:
    """Measures the load since the previous call, and keeps the reported values while they are close."""

    def __init__(self, data_dir: Path) -> None:
        self._data_dir = data_dir
        self._before = _cpu_ticks()
        self._reported: Load | None = None

    def measure(self) -> Load:
        busy, total = _cpu_ticks()
        was_busy, was_total = self._before
        self._before = busy, total
        reported = self._reported
        self._reported = Load(
            cpu_percent=in_steps(busy - was_busy, total - was_total, reported.cpu_percent if reported else None),
            memory_percent=in_steps(*_memory(), reported.memory_percent if reported else None),
            disk_percent=in_steps(*_disk(self._data_dir), reported.disk_percent if reported else None),
        )
        return self._reported


class CpuMeter:
    def __init__(self) -> None:
        self._before = _cpu_ticks()

    def take(self) -> float | None:
        """Return the utilization of all CPUs since the previous call, in percent; None if it is unknown."""
        (was_busy, was_total), self._before = self._before, _cpu_ticks()
        return _percent(self._before[0] - was_busy, self._before[1] - was_total)


def memory_percent() -> float | None:
    return _percent(*_memory())


def _percent(part: float, whole: float) -> float | None:
    return min(100.0, max(0.0, 100 * part / whole)) if whole > 0 else None


class ReservableSpace:
    """The disk space that replicas may request: what is free or can be freed, measured while none of them holds any.

    While replicas hold space, their files count against their reservations and are not measured.
    """

    def __init__(self, free_mib: int) -> None:
        self.mib = _rounded(free_mib)

    def update(self, free_mib: int, held_mib: int) -> int:
        if held_mib:
            # After a daemon restart, data that they have already written counts twice until they exit.
            self.mib = max(self.mib, held_mib)
        elif not self.mib <= free_mib < self.mib * 1.25:
            self.mib = _rounded(free_mib)
        return self.mib


def _rounded(mib: int) -> int:
    """Round down by at most an eighth. Each change costs a Raft entry, and identical nodes are scored only once."""
    shift = max(0, mib.bit_length() - 4)
    return mib >> shift << shift


def disk_free_mib(directory: Path) -> int | None:
    """Return the space available to this user, or None if it is unknown."""
    try:
        found = os.statvfs(directory)
    except OSError:
        return None
    return found.f_bavail * found.f_frsize // 2**20


def in_steps(part: float, whole: float, reported: int | None) -> int:
    """Return the percentage: `reported` if that is still close, otherwise the nearest step; 0 if unknown."""
    if (percent := _percent(part, whole)) is None:
        return 0
    return (
        reported if reported is not None and abs(percent - reported) < _HYSTERESIS else round(percent / _STEP) * _STEP
    )


def _cpu_ticks() -> tuple[int, int]:
    """Return the busy and total CPU ticks since boot."""
    try:
        fields = [int(text) for text in Path("/proc/stat").read_text().split("\n", 1)[0].split()[1:9]]
    except OSError, ValueError:
        return 0, 0
    idle = sum(fields[3:5])  # idle and iowait
    return sum(fields) - idle, sum(fields)


def memory_figures() -> dict[str, int]:
    """Return the sizes in /proc/meminfo, in bytes; none if it cannot be read."""
    try:
        lines = Path("/proc/meminfo").read_text().splitlines()
        return {name: int(rest.split()[0]) * 1024 for name, _, rest in (line.partition(":") for line in lines) if rest}
    except OSError, ValueError, IndexError:
        return {}


def _memory() -> tuple[int, int]:
    figures = memory_figures()
    if "MemTotal" not in figures or "MemAvailable" not in figures:
        return 0, 0
    return (figures["MemTotal"] - figures["MemAvailable"]) // 1024, figures["MemTotal"] // 1024


def _disk(path: Path) -> tuple[int, int]:
    try:
        found = os.statvfs(path)
    except OSError:
        return 0, 0
    return found.f_blocks - found.f_bavail, found.f_blocks


def peak_memory_mib(pids: Iterable[int]) -> int:
    """Return the highest resident memory that one of these processes has had."""
    return max((tree.status_number(tree.read(f"/proc/{pid}/status"), b"VmHWM") for pid in pids), default=0) // 1024
