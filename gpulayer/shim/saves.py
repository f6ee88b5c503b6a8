"""Watch whether a stopping run writes a save, which postpones its SIGKILL.

Each of these is a sign of a save. Logs never count.

- A file in the checkpoint directory changes.
- The run has such a changed file open.
- The run waits for a disk, as in fsync, after such a change or with a file of the directory open.
- An open temporary file grows fast. Lightning writes its save there, and moves it afterwards.
"""

import _thread
import math
import os
import stat
import time
from collections.abc import Iterator
from itertools import islice
from typing import NamedTuple

from gpulayer.shim import tree

POLL_SECONDS = 0.25
ENTRIES_MAX = 100_000
TEMPORARY_GROWTH_BYTES = 2**20
# The clock of file times. It is some milliseconds behind the exact one.
_CLOCK_REALTIME_COARSE = 5
# As in core/replica/checkpoint_files.py, which a shim cannot import.
_LOG_SUFFIXES = (".log", ".txt", ".csv", ".jsonl", ".out", ".err", ".wandb", ".lock")

# A device and an inode. Unlike a path, they are the same inside a container.
type _FileId = tuple[int, int]


class SaveRules(NamedTuple):
    """The key `save` of attempt.json."""

    directory: str
    seconds_max: float
    """From the stop signal on."""
    overtime_seconds: float
    """From the attempt's timeout on."""
    pause_seconds: float
    """A save is over after this long without a sign of it."""
    follows_first_rank: bool
    """The run is spared without any sign, until the daemon reports that rank 0 of its gang is gone."""


def is_log(name: str) -> bool:
    return name.endswith(_LOG_SUFFIXES) or name.startswith("events.out.tfevents")


class SaveTime:
    """The time that an attempt's last run gets beyond its grace period. Times are monotonic."""

    def __init__(self, rules: SaveRules) -> None:
        self.rules = rules
        self.follows_first_rank = rules.follows_first_rank
        self.until = math.inf
        self.watch: SaveWatch | None = None
        self.poll_at: float | None = None
        """Set from the stop signal until the run is killed or gone."""
        self.is_announced = False

    def limit(self, seconds: float) -> None:
        self.until = min(self.until, time.monotonic() + seconds)
        self.is_announced = False

    def begin(self) -> None:
        if self.watch is None:
            self.limit(self.rules.seconds_max)
            self.watch = SaveWatch(self.rules)
            self.poll_at = time.monotonic()

    def spares_run(self, now: float) -> bool:
        if self.watch is None or self.watch.is_over or now >= self.until:
            return False
        return self.follows_first_rank or self.watch.is_saving(now)

    def end(self) -> None:
        self.poll_at = None
        if self.watch is not None:
            self.watch.is_over = True


class SaveWatch:
    """Watches in a thread, because a stat on a busy network file system may block for long."""

    def __init__(self, rules: SaveRules) -> None:
        self._rules = rules
        self.pids: list[int] = []
        """The run's processes, which the shim keeps current."""
        self.is_over = False
        self._began_ns = time.clock_gettime_ns(_CLOCK_REALTIME_COARSE)
        self._seen_at: float | None = None
        self._files: dict[_FileId, tuple[int, int]] | None = None
        self._changed: set[_FileId] = set()
        self._temporary_bytes: int | None = None
        try:
            _thread.start_new_thread(self._watch, ())
        except RuntimeError:
            pass  # the host has no thread left, so the run has only its grace period

    def is_saving(self, now: float) -> bool:
        return self._seen_at is not None and now < self._seen_at + self._rules.pause_seconds

    def _watch(self) -> None:
        while not self.is_over:
            began = time.monotonic()
            if self._finds_sign():
                self._seen_at = time.monotonic()
            time.sleep(max(POLL_SECONDS, min(time.monotonic() - began, 2.0)))

    def _finds_sign(self) -> bool:
        files = _saved_files(self._rules.directory)
        if self._files is None:
            now_ns = time.time_ns()
            changed = {id for id, (_, changed_ns) in files.items() if self._began_ns <= changed_ns <= now_ns}
        else:
            changed = {id for id, version in files.items() if self._files.get(id) != version}
        self._files = files
        self._changed = (self._changed | changed) & files.keys()

        opened = {(info.st_dev, info.st_ino): (name, info.st_size) for name, info in _open_files(self.pids)}
        before = self._temporary_bytes
        self._temporary_bytes = sum(size for name, size in opened.values() if name.startswith("tmp"))
        if before is not None and self._temporary_bytes >= before + TEMPORARY_GROWTH_BYTES:
            return True
        if changed or not self._changed.isdisjoint(opened):
            return True
        may_sync = bool(self._changed) or not files.keys().isdisjoint(opened)
        return may_sync and any(map(_waits_for_disk, self.pids))


def _saved_files(directory: str) -> dict[_FileId, tuple[int, int]]:
    """Return the size and the time of the last change of each file that is no log."""
    return {
        (info.st_dev, info.st_ino): (info.st_size, info.st_ctime_ns)
        for name, info in islice(_entries(directory), ENTRIES_MAX)
        if stat.S_ISREG(info.st_mode) and not is_log(name)
    }


def _entries(top: str) -> Iterator[tuple[str, os.stat_result]]:
    directories = [top]
    for directory in directories:
        for name in _names(directory):
            try:
                info = os.lstat(f"{directory}/{name}")
            except OSError:
                continue  # just renamed or deleted
            if stat.S_ISDIR(info.st_mode):
                directories.append(f"{directory}/{name}")
            yield name, info


def _open_files(pids: list[int]) -> Iterator[tuple[str, os.stat_result]]:
    links = (f"/proc/{pid}/fd/{fd}" for pid in pids for fd in _names(f"/proc/{pid}/fd"))
    for link in islice(links, ENTRIES_MAX):
        try:
            if not is_log(name := os.path.basename(os.readlink(link))):
                yield name, os.stat(link)
        except OSError:
            continue  # just closed


def _waits_for_disk(pid: int) -> bool:
    lines = (tree.read(f"/proc/{pid}/task/{thread}/stat") for thread in _names(f"/proc/{pid}/task"))
    return any(line.rpartition(b") ")[2].startswith(b"D") for line in lines)


def _names(directory: str) -> list[str]:
    try:
        with os.scandir(directory) as entries:
            return [entry.name for entry in islice(entries, ENTRIES_MAX)]
    except OSError:
        return []
