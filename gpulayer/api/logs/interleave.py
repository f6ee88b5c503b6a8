"""Merge the logs of several replicas by time, and give each line an offset from which to resume.

Nothing here waits for the network: fetch.py supplies remote lines. Callers use a worker thread, because a disk may
hang.
"""

import re
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from heapq import heapify, heappop, heappush, heapreplace
from pathlib import Path
from threading import Lock
from typing import Annotated, NotRequired, TypeAlias

from msgspec import Struct

from gpulayer.api.logs.remote import ExactnessJson, RemoteLog, exactness
from gpulayer.model.errors import InvalidRequest
from gpulayer.runtime.process.sandbox.replica_logs import (
    Cursor,
    Kind,
    LogLine,
    LogReader,
    Unavailable,
    newest_end,
    output_line,
    tail_cursor,
)
from gpulayer.wire.api.fields import shown
from gpulayer.wire.api.schema import Count, Positive, Utc, doc, one_of

# Each followed replica costs a file descriptor and a part of every offset.
REPLICAS_MAX = 100
BATCH_LINES = 1000
BATCH_CHARS = 256 * 1024
# A replica normally has at most two instances, during an update or a move. Further logs are opened in turn.
COPIES_AT_A_TIME = 2
PLACES_MAX = REPLICAS_MAX * (COPIES_AT_A_TIME + 1)
_PLACE = re.compile(r"([0-9]{1,5})\.([0-9]{1,6})\.([0-9]{1,10}\.[0-9]{1,15}\.[0-9]{1,15})")
OFFSET_PATTERN = "^(?:{0}(?:_{0})*)?$".format(re.sub("[()]", "", _PLACE.pattern))
# Marks a skipped attempt in an offset, so that a resumed request skips it too. No reader has this cursor.
PASSED = Cursor(0, 1, 0)

AttemptKey: TypeAlias = tuple[int, int]
"""A replica index and an attempt number."""
Places: TypeAlias = Mapping[AttemptKey, Cursor]
"""The read position in each log. Attempts that are newer than all those listed for their replica follow."""


class LogLineJson(ExactnessJson):
    at_utc: Utc
    replica: Count
    attempt: Positive
    revision: Annotated[Positive | None, doc("The revision that wrote the line; null if it is no longer known.")]
    run: Count
    stream: Annotated[str, one_of(("stdout", "stderr", "supervisor"))]
    kind: Kind
    unavailable: NotRequired[Annotated[Unavailable, doc("On a `gap`: why the rest of this log cannot be read.")]]
    text: str
    offset: Annotated[str, doc("Pass this as `after` to resume.")]
    unfinished_at: NotRequired[
        Annotated[
            Count, doc("With `unfinished`: this previews a line from this byte on. The whole line follows later.")
        ]
    ]


def format_place(attempt_key: AttemptKey, cursor: Cursor) -> str:
    return f"{attempt_key[0]}.{attempt_key[1]}.{cursor}"


def parse_offset(text: str) -> Places:
    """Parse an offset. Raises InvalidRequest if it is malformed."""
    places: dict[AttemptKey, Cursor] = {}
    if not text:
        return places
    parts = text.split("_")
    for part in parts if len(parts) <= PLACES_MAX else ():
        match = _PLACE.fullmatch(part)
        if match is None:
            break
        places[int(match[1]), int(match[2])] = Cursor.parse(match[3])
    if len(places) != len(parts):
        raise InvalidRequest(f"after: {shown(text)} is not a log offset", hint="pass a line's offset unchanged")
    return places


class SelectedLog(Struct, frozen=True, kw_only=True):
    """The log of one attempt that a request selects."""

    replica: int
    attempt: int
    where: Path | RemoteLog
    """A local directory, or a remote log that has not been opened."""
    run: int | None = None
    revision: int | None = None
    """None if it is no longer known."""
    has_ended: bool = False
    """The log cannot grow any more."""

    @property
    def attempt_key(self) -> AttemptKey:
        return self.replica, self.attempt


class FileLog:
    """One attempt's log on this node."""

    is_behind = False
    """Local lines need no fetching."""

    def __init__(
        self,
        directory: Path,
        *,
        since_utc: float | None,
        run: int | None,
        cursor: Cursor | None,
        end: tuple[int, int] | None = None,
    ) -> None:
        self._directory = directory
        self._reader = LogReader(directory, since_utc=since_utc, run=run, cursor=cursor)
        self._has_end = end is not None
        if end is not None:
            self._reader.stop_at(end)
        self._size = self._seen = (0, -1)
        """The newest segment and its size: before the current read, and when the log was last read to its end."""

    @property
    def cursor(self) -> Cursor:
        return self._reader.cursor

    def next_line(self) -> LogLine | None:
        found = self._reader.read_available(1)
        return found[0] if found else None

    def unfinished(self) -> list[LogLine]:
        return self._reader.unfinished()

    def has_grown(self) -> bool:
        return newest_end(self._directory) != self._seen

    def poll(self) -> None:
        """Record the size before a read, so that lines written meanwhile count as new next time."""
        self._size = newest_end(self._directory)

    def was_read(self) -> None:
        self._seen = self._size

    def stop_at_present_end(self) -> None:
        if not self._has_end:
            self._reader.stop_at_present_end()

    def go_on(self) -> None:
        self._has_end = False
        self._reader.go_on()
        self._seen = (0, -1)

    def close(self) -> None:
        self._reader.close()


type Log = FileLog | RemoteLog


@dataclass(slots=True)
class _Reading:
    """An open log. `head` is its next line, which has not been returned yet."""

    wanted: SelectedLog
    log: Log
    before: Cursor
    """The position after the last returned line."""
    head: LogLine | None = None
    after_head: Cursor | None = None
    at_utc: float = 0.0
    """The time of its newest line. It never decreases, so a clock step cannot reorder one replica's lines."""
    previewed: dict[tuple[int, str], int] = field(default_factory=dict)
    """By run and stream: the bytes of the unfinished line that were previewed since the last returned line."""

    def peek(self) -> bool:
        """Return whether there is a next line."""
        if self.head is None:
            self.head = self.log.next_line()
            if self.head is not None:
                self.after_head = self.log.cursor
                self.at_utc = max(self.at_utc, self.head.at_utc)
        return self.head is not None

    @property
    def is_behind(self) -> bool:
        return self.head is None and self.log.is_behind


def _has_grown(reading: _Reading) -> bool:
    return reading.head is not None or reading.log.has_grown()


class LogMerge:
    """Merges logs. Each call of `batch` continues where the previous one ended."""

    def __init__(self, *, since_utc: float | None, places: Places) -> None:
        self._since_utc = since_utc
        self._places = places
        self._offset_parts: dict[AttemptKey, str] = {}
        """Sorted and cached, because every line needs an offset and only one part changes."""
        self._reading: dict[AttemptKey, _Reading] = {}
        self._waiting: dict[int, deque[SelectedLog]] = {}
        """By replica: the logs to open when an earlier one has been read to its end."""
        self._is_until_now = False
        # A thread that is blocked on a disk is abandoned, and may still use the files while it holds this lock.
        self._in_use = Lock()
        self._is_closed = False
        for attempt_key, cursor in places.items():
            self._note_place(attempt_key, cursor)

    @property
    def attempt_keys(self) -> list[AttemptKey]:
        """The open logs."""
        return list(self._reading)

    def add(self, wanted: SelectedLog, *, tail: int | None = None) -> None:
        """Open a log at its position in the offset, at about its last `tail` lines, or else at its start.

        A tail ends at the log's current end, until `go_on` is called.
        """
        with self._using():
            self._add(wanted, tail)

    def add_in_turn(self, each: Iterable[SelectedLog]) -> None:
        """Queue logs, oldest first. Only a few per replica are open at a time, because many may have ended."""
        with self._using():
            for wanted in each:
                self._waiting.setdefault(wanted.replica, deque()).append(wanted)

    def pass_over(self, attempt_key: AttemptKey) -> None:
        """Skip this attempt and older ones, also in requests that resume from an offset."""
        with self._using():
            if attempt_key not in self._reading:
                self._note_place(attempt_key, PASSED)

    def drop(self, attempt_keys: Iterable[AttemptKey]) -> None:
        """Close ended logs that were read completely. A newer log of the same replica must be open."""
        with self._using():
            for attempt_key in attempt_keys:
                self._drop(attempt_key)

    def _add(self, wanted: SelectedLog, tail: int | None) -> _Reading:
        cursor = self._places.get(wanted.attempt_key)
        end = None
        if isinstance(wanted.where, RemoteLog):
            wanted.where.begin(since_utc=self._since_utc, run=wanted.run, cursor=cursor, tail=tail)
            log: Log = wanted.where
        else:
            if cursor is None and tail is not None:
                end = newest_end(wanted.where)
                cursor = tail_cursor(wanted.where, tail, wanted.run, end)
            log = FileLog(wanted.where, since_utc=self._since_utc, run=wanted.run, cursor=cursor, end=end)
        if self._is_until_now:
            log.stop_at_present_end()
        reading = self._reading[wanted.attempt_key] = _Reading(wanted, log, cursor or Cursor(0, 0, 0))
        self._note_place(wanted.attempt_key, reading.before)
        return reading

    def _drop(self, attempt_key: AttemptKey) -> None:
        self._reading.pop(attempt_key).log.close()
        self._offset_parts.pop(attempt_key, None)

    def _note_place(self, attempt_key: AttemptKey, cursor: Cursor) -> None:
        if attempt_key in self._offset_parts:
            self._offset_parts[attempt_key] = format_place(attempt_key, cursor)
            return
        # Older logs that are not open are implied.
        parts = {
            each: part
            for each, part in self._offset_parts.items()
            if each[0] != attempt_key[0] or each > attempt_key or each in self._reading or each in self._places
        }
        self._offset_parts = dict(sorted([*parts.items(), (attempt_key, format_place(attempt_key, cursor))]))

    def _begin_next(self, replica: int, queue: list[tuple[float, AttemptKey]]) -> None:
        """Open queued logs of a replica, up to the number that may have run at the same time."""
        waiting = self._waiting.get(replica)
        while waiting:
            mine = [reading for attempt_key, reading in self._reading.items() if attempt_key[0] == replica]
            at_end = [reading for reading in mine if reading.head is None and not reading.log.is_behind]
            if len(mine) - len(at_end) >= COPIES_AT_A_TIME:
                return
            reading = self._add(waiting.popleft(), None)
            for each in at_end:
                if each.wanted.has_ended:
                    self._drop(each.wanted.attempt_key)
            reading.log.poll()
            if reading.peek():
                heappush(queue, (reading.at_utc, reading.wanted.attempt_key))
        self._waiting.pop(replica, None)

    @property
    def remote(self) -> list[RemoteLog]:
        """The open logs that must be fetched from other nodes."""
        return [reading.log for reading in self._readings if isinstance(reading.log, RemoteLog)]

    def close(self) -> None:
        """Close all logs now, or when an abandoned thread has finished with them."""
        self._is_closed = True
        if self._in_use.acquire(blocking=False):
            for attempt_key in list(self._reading):
                self._drop(attempt_key)
            self._in_use.release()

    @contextmanager
    def _using(self) -> Iterator[None]:
        try:
            with self._in_use:
                yield
        finally:
            # Check after releasing the lock: a close() before this point could not acquire it.
            if self._is_closed:
                self.close()

    def until_now(self) -> None:
        """Make `batch` stop at the current end of each log, however fast replicas write, until `go_on` is called."""
        with self._using():
            self._is_until_now = True
            for reading in self._readings:
                reading.log.stop_at_present_end()

    def go_on(self) -> None:
        with self._using():
            self._is_until_now = False
            for reading in self._readings:
                reading.log.go_on()

    def news(self) -> list[LogLineJson]:
        """Like `batch`, but check file sizes first, which is cheap enough to do ten times a second."""
        with self._using():
            return self._batch() if self._waiting or any(map(_has_grown, self._readings)) else []

    @property
    def is_behind(self) -> bool:
        """Whether `batch` needs remote lines before it can return more."""
        return any(reading.is_behind for reading in self._readings)

    @property
    def _readings(self) -> Iterable[_Reading]:
        return self._reading.values()

    def batch(self) -> list[LogLineJson]:
        """Return the next lines of all logs in time order, or [] if none are available."""
        with self._using():
            return self._batch()

    def _batch(self) -> list[LogLineJson]:
        lines: list[LogLineJson] = []
        chars = 0
        for reading in self._readings:
            reading.log.poll()
        queue = [(reading.at_utc, attempt_key) for attempt_key, reading in self._reading.items() if reading.peek()]
        heapify(queue)
        for replica in list(self._waiting):
            self._begin_next(replica, queue)
        # A line that has not been fetched yet may be older than all available ones.
        is_behind = self.is_behind
        while queue and not is_behind and len(lines) < BATCH_LINES and chars < BATCH_CHARS:
            _, attempt_key = queue[0]
            reading = self._reading[attempt_key]
            assert reading.head is not None
            assert reading.after_head is not None
            line, reading.head, reading.before = reading.head, None, reading.after_head
            lines.append(self._document(reading, line))
            reading.previewed.clear()
            chars += len(line.text) + 100
            if reading.peek():
                heapreplace(queue, (reading.at_utc, attempt_key))
            else:
                heappop(queue)
                is_behind = reading.is_behind
                if not is_behind and attempt_key[0] in self._waiting:
                    self._begin_next(attempt_key[0], queue)
                    is_behind = self.is_behind
        if not queue and not is_behind:
            for reading in self._readings:
                reading.log.was_read()
        return lines

    def rest(self) -> list[LogLineJson]:
        """Return the unterminated last line of each log."""
        with self._using():
            return [
                self._document(reading, line)
                for reading in sorted(self._readings, key=lambda reading: reading.wanted.attempt_key)
                for line in reading.log.unfinished()
            ]

    def previews(self) -> list[LogLineJson]:
        """Return the new part of each unfinished line. Call this only after `batch` has returned all lines."""
        found: list[LogLineJson] = []
        with self._using():
            for reading in self._readings:
                for line in reading.log.unfinished():
                    content, start = line.content, reading.previewed.get((line.run, line.stream), 0)
                    if len(content) > start:
                        reading.previewed[line.run, line.stream] = len(content)
                        news = output_line(line.at_utc, line.stream, line.run, content[start:], True)
                        found.append(self._document(reading, news))
                        found[-1]["unfinished_at"] = start
        return found

    def _document(self, reading: _Reading, line: LogLine) -> LogLineJson:
        wanted = reading.wanted
        self._offset_parts[wanted.attempt_key] = format_place(wanted.attempt_key, reading.before)
        document: LogLineJson = {
            "at_utc": line.at_utc or reading.at_utc,
            "replica": wanted.replica,
            "attempt": wanted.attempt,
            "revision": wanted.revision,
            "run": line.run,
            "stream": line.stream,
            "kind": line.kind,
            "text": line.text,
            "offset": "_".join(self._offset_parts.values()),
        }
        document.update(exactness(line))  # type: ignore[typeddict-item]
        if line.unavailable:
            document["unavailable"] = line.unavailable
        return document
