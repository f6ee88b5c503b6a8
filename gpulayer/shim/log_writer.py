"""Write a replica's output to size-limited, rotating segments in logs/.

A record is written completely or not at all. Output that cannot be written is counted, and a GAP record with the count
precedes the next successful write. Disk errors are never raised, so they do not affect the replica.
"""

import errno
import json
import os
import time

from gpulayer.shim import log_format, log_head

type Payload = bytes | memoryview

# Several times the size of the segment header plus the longest non-output record.
SEGMENT_BYTES_MIN = 16 * 1024
TEXT_BYTES_MAX = 2 * 1024
# A chunk is split to fill a segment only if at least this much room remains.
SPLIT_BYTES_MIN = 4096
# The retry interval after a write error.
RETRY_SECONDS = 0.05


class LogWriter:
    """Keeps at most `keep` segments, including the current one, of at most `max_bytes` each in `logs_fd`."""

    def __init__(self, logs_fd: int, *, max_bytes: int, keep: int) -> None:
        self.logs_fd = logs_fd
        self._max_bytes = max(max_bytes, SEGMENT_BYTES_MIN)
        self._keep = max(keep, 1)
        self._segment_fd = -1
        self._segment_bytes = 0
        self._number, self._offset = _end_of_log(logs_fd)
        has_rotated = self._number > self._keep
        self._head_has_room = not has_rotated and self._max_bytes <= log_head.SEGMENT_BYTES_MAX
        self._retry_at = 0.0
        self._gap_bytes = 0
        self._gap_lines = 0
        self._gap_reason = ""
        self.lost_bytes = 0
        self.lost_lines = 0

    def output(self, stream: int, run: int, chunk: memoryview) -> None:
        at_utc_ns = time.time_ns()
        while chunk:
            room = self._max_bytes - self._segment_bytes - log_format.RECORD_HEADER.size - self._gap_room()
            if self._segment_fd < 0 or room < min(len(chunk), SPLIT_BYTES_MIN):
                if not self._open_next():
                    self._lose(chunk)
                    return
                continue
            if not self._append(log_format.OUTPUT, stream, run, at_utc_ns, chunk[:room]):
                self._lose(chunk)
                return
            chunk = chunk[room:]

    def note(self, kind: int, run: int, text: str) -> None:
        """Write a non-output record, even during the retry delay after a write error."""
        payload = text.encode("utf-8", "replace")[:TEXT_BYTES_MAX]
        self._retry_at = 0.0
        needed = log_format.RECORD_HEADER.size + len(payload) + self._gap_room()
        has_room = self._segment_fd >= 0 and self._segment_bytes + needed <= self._max_bytes
        if not has_room and not self._open_next():
            return
        self._append(kind, log_format.NO_STREAM, run, time.time_ns(), payload)

    def move_to(self, logs_fd: int) -> None:
        """Continue in a new directory, because the old one was deleted."""
        self._leave_segment()
        os.close(self.logs_fd)
        self.logs_fd = logs_fd
        self._head_has_room = False

    def close(self) -> None:
        if self._segment_fd >= 0:
            os.close(self._segment_fd)
            self._segment_fd = -1

    def _append(self, kind: int, stream: int, run: int, at_utc_ns: int, payload: Payload) -> bool:
        """Write one record, preceded in the same write by a GAP record if output was lost."""
        if self._gap_bytes and time.monotonic() < self._retry_at:
            return False
        buffers: list[Payload] = []
        if self._gap_bytes:
            gap = self._gap_text()
            buffers += [log_format.pack_record_header(log_format.GAP, 0, run, len(gap), at_utc_ns), gap]
        buffers += [log_format.pack_record_header(kind, stream, run, len(payload), at_utc_ns), payload]
        total = sum(map(len, buffers))
        try:
            written = os.writev(self._segment_fd, buffers)
            if written == total:
                self._segment_bytes += total
                self._gap_bytes = self._gap_lines = 0
                return True
            self._refused("the disk is full")
        except OSError as error:
            self._refused(os.strerror(error.errno or 0))
        self._cut_back()
        return False

    def _cut_back(self) -> None:
        """Truncate a partly written record. If that fails, abandon the segment; the reader skips to the next."""
        try:
            os.ftruncate(self._segment_fd, self._segment_bytes)
        except OSError:
            self.close()

    def _open_next(self) -> bool:
        if time.monotonic() < self._retry_at:
            return False
        self._leave_segment()
        number = self._number + 1
        fd = -1
        try:
            self._make_room()  # first, so that the size limit always holds
            header = log_format.pack_segment_header(self._offset, time.time_ns())
            name = log_format.segment_name(number)
            flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_APPEND | os.O_CLOEXEC
            fd = os.open(name, flags, 0o600, dir_fd=self.logs_fd)
            if os.write(fd, header) != len(header):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        except OSError as error:
            if fd >= 0:
                os.close(fd)
                _unlink(log_format.segment_name(number), self.logs_fd)
            self._refused(os.strerror(error.errno or 0))
            return False
        self._number, self._segment_fd, self._segment_bytes = number, fd, len(header)
        return True

    def _make_room(self) -> None:
        """Remove old segments. Raises OSError."""
        numbers = log_format.segment_numbers(self.logs_fd)
        # With fewer segments, a head would take the place of the most recent output.
        first = 1 if self._keep >= 3 else 0
        surplus = max(0, len(numbers) + 1 - self._keep)
        for number in numbers[first : first + surplus]:
            if first and self._head_has_room:
                self._head_has_room = False  # also if this fails
                self._head_has_room = log_head.absorb(self.logs_fd, numbers[0], number, self._max_bytes)
            else:
                os.unlink(log_format.segment_name(number), dir_fd=self.logs_fd)

    def _leave_segment(self) -> None:
        """Close the current segment. With keep=1, it is deleted before the next one is opened."""
        self._offset += max(self._segment_bytes - log_format.SEGMENT_HEADER.size, 0)
        self._segment_bytes = 0
        self.close()

    def _refused(self, reason: str) -> None:
        self._gap_reason = reason
        self._retry_at = time.monotonic() + RETRY_SECONDS

    def _lose(self, chunk: memoryview) -> None:
        lines = bytes(chunk).count(b"\n")
        self._gap_bytes += len(chunk)
        self._gap_lines += lines
        self.lost_bytes += len(chunk)
        self.lost_lines += lines

    def _gap_text(self) -> bytes:
        gap = {"lost_bytes": self._gap_bytes, "lost_lines": self._gap_lines, "reason": self._gap_reason}
        return json.dumps(gap).encode()

    def _gap_room(self) -> int:
        return log_format.RECORD_HEADER.size + len(self._gap_text()) if self._gap_bytes else 0


def _end_of_log(logs_fd: int) -> tuple[int, int]:
    """Return the last segment's number and end offset. A new writer starts a new segment, as the old may be torn."""
    numbers = log_format.segment_numbers(logs_fd)
    if not numbers:
        return 0, 0
    try:
        fd = os.open(log_format.segment_name(numbers[-1]), os.O_RDONLY | os.O_CLOEXEC, dir_fd=logs_fd)
    except OSError:
        return numbers[-1], 0
    try:
        header_bytes = log_format.SEGMENT_HEADER.size
        offset = log_format.segment_offset(os.read(fd, header_bytes)) or 0
        return numbers[-1], offset + max(os.fstat(fd).st_size - header_bytes, 0)
    except OSError:
        return numbers[-1], 0
    finally:
        os.close(fd)


def _unlink(name: str, directory_fd: int) -> None:
    try:
        os.unlink(name, dir_fd=directory_fd)
    except OSError:
        pass  # the reader skips an empty segment
