"""Keep log readers open between the requests of a remote node.

A new reader starts at the last record that begins a line. If writes end in mid-line, that can be the start of the log,
and reading it in pieces with new readers would take quadratic time.
"""

import time
from collections import OrderedDict
from threading import Lock
from typing import NamedTuple

import trio
import trio.lowlevel

from gpulayer.runtime.process.sandbox.replica_logs import Cursor, LogReader

# Each reader holds a file descriptor, and with it the disk space of a deleted segment.
KEPT_MAX = 64
KEPT_SECONDS = 30.0


class ReaderPosition(NamedTuple):
    """A reader's position and filter."""

    directory: str
    run: int | None
    since_utc: float | None
    cursor: Cursor


class ReaderCache:
    """A thread-safe cache. A reader that was taken belongs to its taker alone."""

    def __init__(self) -> None:
        self._kept: OrderedDict[ReaderPosition, tuple[LogReader, float]] = OrderedDict()
        """Oldest first."""
        self._lock = Lock()
        self._is_watched = False

    def take(self, place: ReaderPosition) -> LogReader | None:
        with self._lock:
            found = self._kept.pop(place, None)
        return found[0] if found is not None else None

    def keep(self, place: ReaderPosition, reader: LogReader) -> None:
        """Store a reader. The caller must not use it afterwards."""
        before = self.take(place)
        if before is not None:
            before.close()
        with self._lock:
            self._kept[place] = reader, time.monotonic()
        self._drop(KEPT_MAX, KEPT_SECONDS)

    def drop_later(self) -> None:
        """Start the task that closes expired readers. Call this in the trio thread after `keep`."""
        if self._kept and not self._is_watched:
            self._is_watched = True
            trio.lowlevel.spawn_system_task(self._watch)

    async def _watch(self) -> None:
        try:
            while self._kept:
                await trio.sleep(KEPT_SECONDS / 2)
                self._drop(KEPT_MAX, KEPT_SECONDS)
        finally:
            self._is_watched = False

    def _drop(self, count: int, seconds: float) -> None:
        """Close all but the newest `count` readers, and those older than `seconds`."""
        dropped: list[LogReader] = []
        with self._lock:
            while self._kept:
                reader, since = next(iter(self._kept.values()))
                if len(self._kept) <= count and time.monotonic() - since <= seconds:
                    break
                self._kept.popitem(last=False)
                dropped.append(reader)
        for each in dropped:
            each.close()
