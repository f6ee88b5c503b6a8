"""Read the logs that shims write (shim/log_format.py) as lines with a time, stream and run.

Reading needs no lock, because a record counts only once it is complete. To follow a log, call `read_available`
repeatedly. A slow reader never blocks the writer: it skips rotated segments and reports how much it missed. Corruption
raises no error: reading stops at the damage and resumes with the next segment.
"""

import os
import re
import signal
from collections import deque
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Literal, NamedTuple, TypeAlias

from gpulayer.shim import log_format, notes
from gpulayer.shim.log_format import RecordHeader

Stream: TypeAlias = Literal["stdout", "stderr", "supervisor"]
Kind: TypeAlias = Literal["output", "run_started", "run_ended", "supervisor", "gap", "rotated"]
Unavailable: TypeAlias = Literal["unreachable", "pruned"]

# Longer lines are split, to bound the daemon's memory.
LINE_BYTES_MAX = 64 * 1024
# The read size. A longer record is still read in full.
BLOCK_BYTES = 256 * 1024
# Anything longer is corrupt: the writer's chunks are at most 256 KiB.
RECORD_BYTES_MAX = 64 * 1024 * 1024
# Rejects Infinity and huge integers, which JSON can hold.
UPTIME_SECONDS_MAX = 1e12

_STREAMS: dict[int, Stream] = {log_format.STDOUT: "stdout", log_format.STDERR: "stderr"}


class LogLine(NamedTuple):
    """One log line. A tuple, because it is created three times faster than a dataclass."""

    at_utc: float
    """When the start of the line was read from the replica."""
    stream: Stream
    run: int
    text: str
    kind: Kind = "output"
    partial: bool = False
    """No newline: the run ended, the reader reached the end, or this is part of an overlong line."""
    lost_bytes: int = 0
    lost_lines: int = 0
    raw: bytes | None = None
    """The bytes that were written, if they are not UTF-8. `text` then has U+FFFD in their place."""
    unavailable: Unavailable | None = None
    """Set on a gap that stands for the rest of a log."""

    @property
    def content(self) -> bytes:
        return self.text.encode() if self.raw is None else self.raw


class Cursor(NamedTuple):
    """A resumable position: a record, and the number of lines already returned from it on. Valid for one `run`."""

    segment: int
    offset: int
    lines: int

    def __str__(self) -> str:
        return f"{self.segment}.{self.offset}.{self.lines}"

    @classmethod
    def parse(cls, text: str) -> Cursor:
        """Parse the result of `str`. Raises ValueError."""
        segment, offset, lines = (int(part) for part in text.split("."))
        if min(segment, offset, lines) < 0:
            raise ValueError(f"invalid log cursor: {text!r}")
        return cls(segment, offset, lines)


class LogReader:
    """Reads a log directory forward, from the oldest segment or from a cursor."""

    def __init__(
        self, directory: Path, *, since_utc: float | None = None, run: int | None = None, cursor: Cursor | None = None
    ) -> None:
        self._directory = directory
        self._since_utc = since_utc
        self._run = run
        self._fd = -1
        self._segment = 0
        self._position = 0
        """The file offset of the next record."""
        self._first_offset = 0
        """The segment's offset in the whole log; see log_format."""
        self._block = b""
        self._block_start = 0
        self._lines: deque[LogLine] = deque()
        self._unfinished: dict[tuple[int, int], tuple[bytearray, float]] = {}
        """(run, stream) -> the start of an unfinished line, and its time."""
        self._anchor = Cursor(0, 0, 0)
        """The last record before which no line was unfinished; `lines` counts the lines consumed since."""
        self._skip_lines = 0
        self._at_beginning = cursor is None
        self._end: tuple[int, int] | None = None
        """The segment and offset at which reading stops, or None to follow the writer."""
        if cursor is not None:
            self._go_to(cursor)

    @property
    def cursor(self) -> Cursor:
        return self._anchor

    def read_available(self, max_lines: int = 10_000) -> list[LogLine]:
        """Return the next lines, if any. An unterminated line is held back until it or its run ends."""
        found: list[LogLine] = []
        while len(found) < max_lines:
            if not self._lines and not self._take_record():
                break
            while self._lines and len(found) < max_lines:
                line = self._lines.popleft()
                self._anchor = self._anchor._replace(lines=self._anchor.lines + 1)
                if self._skip_lines:
                    self._skip_lines -= 1
                elif self._since_utc is None or line.at_utc >= self._since_utc:
                    found.append(line)
        return found

    def unfinished(self) -> list[LogLine]:
        """Return the lines that are still held back, for a caller that will not read further."""
        lines = [
            output_line(at_utc, _STREAMS.get(stream, "supervisor"), run, begun, True)
            for (run, stream), (begun, at_utc) in self._unfinished.items()
        ]
        return [line for line in lines if self._since_utc is None or line.at_utc >= self._since_utc]

    def stop_at_present_end(self) -> None:
        """Stop at the current end of the log, because a replica may write faster than it is read. `go_on` undoes it."""
        if self._fd < 0:
            self._open_next()  # first, or a fast writer could rotate away everything up to the end
        self._end = newest_end(self._directory)

    def stop_at(self, end: tuple[int, int]) -> None:
        """Stop at a position that `newest_end` returned earlier."""
        if self._fd < 0:
            self._open_next()  # before a fast writer rotates it away
        self._end = end

    def go_on(self) -> None:
        self._end = None

    def close(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1

    def __enter__(self) -> LogReader:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _take_record(self) -> bool:
        """Convert the next record into zero or more lines. Return False if there is no complete record."""
        if self._fd < 0 and not self._open_next():
            return False
        while self._is_at_end() or (record := self._next_record()) is None:
            if self._is_at_end():
                return False
            # Check before the final read: a segment is complete once a later one exists.
            if not self._has_later_segment():
                return False
            if (record := self._next_record(reread=True)) is not None:
                break
            if not self._open_next():
                return False
            if self._lines:
                return True
        header, payload = record
        following = self._position + log_format.RECORD_HEADER.size + header.payload_bytes
        if self._end is not None and (self._segment, following) > self._end:
            return False  # it was still being written then
        if not self._unfinished:
            self._anchor = Cursor(self._segment, self._position, 0)
        self._position = following
        if self._at_beginning:
            self._at_beginning = False
            self._note_what_came_before(header)
        if header.kind == log_format.CONDENSED:
            self._first_offset = _count(_json(payload), "offset") - (following - log_format.SEGMENT_HEADER.size)
        elif self._run is None or header.run == self._run:
            self._take(header, payload)
        return True

    def _is_at_end(self) -> bool:
        return self._end is not None and (self._segment, self._position) >= self._end

    def _next_record(self, *, reread: bool = False) -> tuple[RecordHeader, bytes] | None:
        """Return the record at the current position, if it is complete."""
        header_bytes = log_format.RECORD_HEADER.size
        start = self._position - self._block_start
        header = None
        if not reread and start >= 0:
            header = log_format.record_header(self._block, start)
        if header is None or start + header_bytes + header.payload_bytes > len(self._block):
            self._read_block(BLOCK_BYTES)
            start = 0
            header = log_format.record_header(self._block)
            if header is None or header.payload_bytes > RECORD_BYTES_MAX:
                return None
            if header_bytes + header.payload_bytes > len(self._block):
                self._read_block(header_bytes + header.payload_bytes)
                # Validate again: the writer may have truncated this record and written another.
                header = log_format.record_header(self._block)
                if header is None or header_bytes + header.payload_bytes > len(self._block):
                    return None
        payload_start = start + header_bytes
        return header, self._block[payload_start : payload_start + header.payload_bytes]

    def _read_block(self, size: int) -> None:
        self._block_start = self._position
        try:
            self._block = os.pread(self._fd, size, self._position)
        except OSError:
            self._block = b""  # treat a bad sector as the end of the segment

    def _has_later_segment(self) -> bool:
        numbers = log_format.segment_numbers(self._directory)
        return bool(numbers) and numbers[-1] > self._segment

    def _open_next(self) -> bool:
        """Open the next readable segment, and queue a notice if data was skipped."""
        expected = self._first_offset + max(self._position - log_format.SEGMENT_HEADER.size, 0)
        for number in log_format.segment_numbers(self._directory):
            if number <= self._segment:
                continue
            fd, offset = self._open(number)
            if fd < 0:
                continue
            missed = offset - expected
            if self._segment and missed > 0:
                self._note_missing(missed, is_rotated=number > self._segment + 1)
            self._enter(number, fd, offset)
            return True
        return False

    def _open(self, number: int) -> tuple[int, int]:
        """Return a segment's descriptor and offset, or (-1, 0) if it is missing or has no header."""
        try:
            fd = os.open(self._directory / log_format.segment_name(number), os.O_RDONLY | os.O_CLOEXEC)
        except OSError:
            return -1, 0
        try:
            offset = log_format.segment_offset(os.pread(fd, log_format.SEGMENT_HEADER.size, 0))
        except OSError:
            offset = None
        if offset is None:
            os.close(fd)
            return -1, 0
        return fd, offset

    def _enter(self, number: int, fd: int, offset: int) -> None:
        self.close()
        self._fd = fd
        self._segment = number
        self._first_offset = offset
        self._position = log_format.SEGMENT_HEADER.size
        self._block, self._block_start = b"", self._position
        if not self._unfinished and not self._lines:
            self._anchor = Cursor(number, self._position, 0)

    def _go_to(self, cursor: Cursor) -> None:
        if cursor.segment == 0:
            self._at_beginning = True
            return
        fd, offset = self._open(cursor.segment)
        if fd >= 0:
            self._enter(cursor.segment, fd, offset)
            self._position = max(cursor.offset, log_format.SEGMENT_HEADER.size)
            self._anchor = Cursor(cursor.segment, self._position, 0)
            self._skip_lines = cursor.lines
            return
        # The segment was rotated away, so the amount lost is unknown. Start at the oldest remaining segment.
        self._segment = cursor.segment
        numbers = [number for number in log_format.segment_numbers(self._directory) if number > cursor.segment]
        if numbers:
            self._segment = numbers[0] - 1
            fd, offset = self._open(numbers[0])
            if fd >= 0:
                self._enter(numbers[0], fd, offset)
        self._lines.append(_rotated(0.0, self._run or 0, 0))

    def _note_what_came_before(self, first: RecordHeader) -> None:
        """Queue a notice if requested output precedes the oldest remaining segment."""
        if self._first_offset == 0:
            return
        if self._run is None or (first.run == self._run and first.kind != log_format.RUN_STARTED):
            self._lines.append(_rotated(first.at_utc_ns / 1e9, first.run, self._first_offset))

    def _note_missing(self, missed_bytes: int, *, is_rotated: bool) -> None:
        self._unfinished.clear()  # their endings were lost too
        if is_rotated:
            self._lines.append(_rotated(0.0, self._run or 0, missed_bytes))
        else:
            text = f"{missed_bytes} bytes of the log are unreadable"
            self._lines.append(LogLine(0.0, "supervisor", self._run or 0, text, "gap", lost_bytes=missed_bytes))

    def _take(self, header: RecordHeader, payload: bytes) -> None:
        at_utc = header.at_utc_ns / 1e9
        match header.kind:
            case log_format.OUTPUT:
                self._take_output(header, payload, at_utc)
            case log_format.RUN_STARTED:
                text = _started_text(header.run, _json(payload))
                self._lines.append(LogLine(at_utc, "supervisor", header.run, text, "run_started"))
            case log_format.RUN_ENDED:
                for key in [key for key in self._unfinished if key[0] == header.run]:
                    begun, begun_at_utc = self._unfinished.pop(key)
                    stream = _STREAMS.get(key[1], "supervisor")
                    self._lines.append(output_line(begun_at_utc, stream, header.run, begun, True))
                text = ended_text(header.run, _json(payload))
                self._lines.append(LogLine(at_utc, "supervisor", header.run, text, "run_ended"))
            case log_format.SUPERVISOR:
                for text in _text(payload).splitlines() or [""]:
                    self._lines.append(LogLine(at_utc, "supervisor", header.run, text, "supervisor"))
            case log_format.GAP:
                self._take_gap(header.run, at_utc, _json(payload))
            case _:
                pass  # a record kind from a newer shim

    def _take_gap(self, run: int, at_utc: float, gap: dict[str, Any]) -> None:
        lost_bytes = _count(gap, "lost_bytes")
        lost_lines = _count(gap, "lost_lines")
        text = f"{lost_bytes} bytes ({lost_lines} lines) of output could not be stored: {gap.get('reason', '')}"
        for key in [key for key in self._unfinished if key[0] == run]:
            begun, begun_at_utc = self._unfinished.pop(key)  # the rest of the line was lost
            self._lines.append(output_line(begun_at_utc, _STREAMS.get(key[1], "supervisor"), run, begun, True))
        line = LogLine(at_utc, "supervisor", run, text, "gap", lost_bytes=lost_bytes, lost_lines=lost_lines)
        self._lines.append(line)

    def _take_output(self, header: RecordHeader, payload: bytes, at_utc: float) -> None:
        key = (header.run, header.stream)
        run = header.run
        stream = _STREAMS.get(header.stream, "supervisor")
        begun, begun_at_utc = self._unfinished.pop(key, (bytearray(), at_utc))
        begun += payload
        # A progress bar adds thousands of records to one line, which must not be copied for each.
        if begun and b"\n" not in payload and len(begun) <= LINE_BYTES_MAX:
            self._unfinished[key] = (begun, begun_at_utc)
            return
        *complete, rest = bytes(begun).split(b"\n")
        if self._skip_lines and not self._lines and max(map(len, complete), default=0) <= LINE_BYTES_MAX:
            # All at once, because a record can hold 100,000 lines.
            skipped = min(self._skip_lines, len(complete))
            del complete[:skipped]
            self._skip_lines -= skipped
            self._anchor = self._anchor._replace(lines=self._anchor.lines + skipped)
            begun_at_utc = at_utc if skipped else begun_at_utc
        append = self._lines.append
        for content in complete:
            if len(content) > LINE_BYTES_MAX:
                content = self._take_overlong(content, begun_at_utc, stream, run)
            append(output_line(begun_at_utc, stream, run, content, False))
            begun_at_utc = at_utc
        if rest := self._take_overlong(rest, begun_at_utc, stream, run):
            self._unfinished[key] = (bytearray(rest), begun_at_utc)

    def _take_overlong(self, content: bytes, at_utc: float, stream: Stream, run: int) -> bytes:
        """Queue pieces of a line until the rest is short enough, and return that rest. No character is split."""
        while len(content) > LINE_BYTES_MAX:
            # UTF-8 continuation bytes are 10xxxxxx, and a character has at most three.
            starts = (at for at in range(LINE_BYTES_MAX, LINE_BYTES_MAX - 4, -1) if content[at] & 0xC0 != 0x80)
            cut = next(starts, LINE_BYTES_MAX)
            self._lines.append(output_line(at_utc, stream, run, content[:cut], True))
            content = content[cut:]
        return content


def output_line(at_utc: float, stream: Stream, run: int, content: bytes | bytearray, partial: bool) -> LogLine:
    try:
        return LogLine(at_utc, stream, run, content.decode(), "output", partial)
    except UnicodeDecodeError:
        return LogLine(at_utc, stream, run, _text(bytes(content)), "output", partial, raw=bytes(content))


def read(
    directory: Path,
    *,
    since_utc: float | None = None,
    tail: int | None = None,
    run: int | None = None,
    cursor: Cursor | None = None,
) -> Iterator[LogLine]:
    """Yield the current log, from `cursor` or only the last `tail` lines, for one run or for all."""
    if tail is not None:
        yield from _last(directory, tail, since_utc=since_utc, run=run)
        return
    with LogReader(directory, since_utc=since_utc, run=run, cursor=cursor) as reader:
        reader.stop_at_present_end()
        while lines := reader.read_available():
            yield from lines
        yield from reader.unfinished()


def last_lines(directory: Path, count: int, run: int | None = None) -> list[LogLine]:
    return _last(directory, count, since_utc=None, run=run)


def newest_end(directory: Path) -> tuple[int, int]:
    """Return the newest segment's number and size, or (0, 0) if there is none."""
    try:
        numbers = log_format.segment_numbers(directory)
        return (numbers[-1], (directory / log_format.segment_name(numbers[-1])).stat().st_size) if numbers else (0, 0)
    except OSError:
        return 0, 0  # rotated concurrently


def ended_text(run: int, note: dict[str, Any]) -> str:
    """Format an exit note as a log line."""
    ended_by = note.get("ended_by", "")
    if ended_by == "spawn_failed":
        return f"run {run} could not be started: {note.get('message', 'unknown reason')}"
    text = f"run {run} " + _how_it_ended(note)
    uptime = note.get("uptime_seconds")
    if isinstance(uptime, int | float) and abs(uptime) < UPTIME_SECONDS_MAX:
        text += f" after {uptime:.1f} s"
    if isinstance(ended_by, str) and ended_by not in ("", "itself"):
        text += f" ({ended_by.removeprefix('stop:').replace('_', ' ')})"
    elif "oom_peak_bytes" in note:
        text += "; the kernel killed a process for lack of memory"
    elif note.get("left_background"):
        listed = note.get("left_names")
        names = ", ".join(map(str, listed)) if isinstance(listed, list) else ""
        left = note["left_background"]
        processes = "1 process was" if left == 1 else f"{left} processes were"
        text += f"; {processes} left in the background{f' ({names})' if names else ''}"
    return text


def _how_it_ended(note: dict[str, Any]) -> str:
    number = note.get("signal")
    if not isinstance(number, int):
        return f"exited with code {note.get('code')}"
    try:
        name = signal.Signals(number).name
    except ValueError:
        name = f"signal {number}"
    return f"was killed by {name}" + (" (core dumped)" if note.get("core_dumped") else "")


def _started_text(run: int, marker: dict[str, Any]) -> str:
    # Shorten `exit code 3 after 0.1 s; restart 2`, because the previous line already shows the exit.
    restart = re.search(r"; (restart \d+( of \d+)?)$", str(marker.get("cause", "")))
    details = [restart[1] if restart else str(marker["cause"])] if marker.get("cause") else []
    if marker.get("port") is not None:
        details.append(f"port {marker['port']}")
    return f"run {run} started" + (f" ({', '.join(details)})" if details else "")


def _last(directory: Path, count: int, *, since_utc: float | None, run: int | None) -> list[LogLine]:
    if count <= 0:
        return []
    kept: deque[LogLine] = deque(maxlen=count)
    end = newest_end(directory)
    with LogReader(directory, since_utc=since_utc, run=run, cursor=tail_cursor(directory, count, run, end)) as reader:
        reader.stop_at(end)
        while lines := reader.read_available():
            kept.extend(lines)
        kept.extend(reader.unfinished())
    return list(kept)


def tail_cursor(directory: Path, count: int, run: int | None = None, end: tuple[int, int] | None = None) -> Cursor:
    """Return a position followed by at least `count` lines, or the start of the log. Scans backwards from `end`.

    A reader that will stop must take its `end` first, or it would read all that a fast writer adds during the scan.
    """
    # Add two, because the first line of each stream may be a fragment.
    wanted = count + 2
    for number in reversed(log_format.segment_numbers(directory)):
        if end is not None and number > end[0]:
            continue
        try:
            with open(directory / log_format.segment_name(number), "rb") as file:
                content = file.read(end[1] if end is not None and number == end[0] else -1)
        except OSError:
            break
        for position, header in reversed(log_format.records_of(content)):
            if header.kind == log_format.CONDENSED or (run is not None and header.run != run):
                continue
            start = position + log_format.RECORD_HEADER.size
            is_output = header.kind == log_format.OUTPUT
            wanted -= content.count(b"\n", start, start + header.payload_bytes) if is_output else 1
            if wanted <= 0:
                return Cursor(number, position, -wanted)
    return Cursor(0, 0, 0)


def _rotated(at_utc: float, run: int, lost_bytes: int) -> LogLine:
    amount = f"{lost_bytes} bytes of older output" if lost_bytes else "some older output"
    text = f"log rotation removed {amount}"
    return LogLine(at_utc, "supervisor", run, text, "rotated", lost_bytes=lost_bytes)


def _text(content: bytes) -> str:
    return content.decode("utf-8", "replace")


def _json(payload: bytes) -> dict[str, Any]:
    return notes.parse(payload) or {}


def _count(content: dict[str, Any], key: str) -> int:
    value = content.get(key, 0)
    return value if isinstance(value, int) else 0
