"""How busy this host is, in steps of ten percent: proc(5), statvfs(3)."""

from __future__ import annotations

import os
from pathlib import Path

from gpulayer.model.record import Load

_STEP = 10
# So far the measured is from the told before another step is told: half a step would let a load between two of them
# be told anew at every look, by every host to every other.
_FAR = 8


class LoadMeter:
    """Each look is at the time since the one before. What is told stays while the measured is near it."""

    def __init__(self, data_dir: Path) -> None:
        self._data_dir = data_dir
        self._before = _cpu_ticks()
        self._told: Load | None = None

    def look(self) -> Load:
        busy, total = _cpu_ticks()
        was_busy, was_total = self._before
        self._before = busy, total
        told = self._told
        self._told = Load(
            cpu_percent=in_steps(busy - was_busy, total - was_total, told.cpu_percent if told else None),
            memory_percent=in_steps(*_memory(), told.memory_percent if told else None),
            disk_percent=in_steps(*_disk(self._data_dir), told.disk_percent if told else None),
        )
        return self._told


class DiskRoom:
    """What replicas may ask for of the disk: what is free while none of them has asked for any. While some have, what
    they write is a part of what they hold, and nobody measures how much that is."""

    def __init__(self, free_mib: int) -> None:
        self.mib = _rounded(free_mib)

    def look(self, free_mib: int, held_mib: int) -> int:
        if held_mib:
            # After a restart of the daemon they may have written a part already; that counts twice until they end.
            self.mib = max(self.mib, held_mib)
        elif not self.mib <= free_mib < self.mib * 1.25:
            self.mib = _rounded(free_mib)
        return self.mib


def _rounded(mib: int) -> int:
    """Down, by an eighth at most: each change is an entry of the log, and nodes that are alike are judged once."""
    shift = max(0, mib.bit_length() - 4)
    return mib >> shift << shift


def disk_free_mib(directory: Path) -> int | None:
    """What its user may still write there; None where nobody knows."""
    try:
        found = os.statvfs(directory)
    except OSError:
        return None
    return found.f_bavail * found.f_frsize // 2**20


def in_steps(part: float, whole: float, told: int | None) -> int:
    """Percent: what was told while that is near, else the nearest step; 0 where nobody knows."""
    if whole <= 0:
        return 0
    percent = min(100.0, max(0.0, 100 * part / whole))
    return told if told is not None and abs(percent - told) < _FAR else round(percent / _STEP) * _STEP


def _cpu_ticks() -> tuple[int, int]:
    """(busy, all) since the start of the host."""
    try:
        fields = [int(text) for text in Path("/proc/stat").read_text().split("\n", 1)[0].split()[1:9]]
    except (OSError, ValueError):
        return 0, 0
    idle = sum(fields[3:5])  # idle and waiting for a disk
    return sum(fields) - idle, sum(fields)


def _memory() -> tuple[int, int]:
    try:
        lines = Path("/proc/meminfo").read_text().splitlines()
        kib = {name: int(rest.split()[0]) for name, _, rest in (line.partition(":") for line in lines) if rest}
        return kib["MemTotal"] - kib["MemAvailable"], kib["MemTotal"]
    except (OSError, ValueError, KeyError, IndexError):
        return 0, 0


def _disk(path: Path) -> tuple[int, int]:
    try:
        found = os.statvfs(path)
    except OSError:
        return 0, 0
    return found.f_blocks - found.f_bavail, found.f_blocks
