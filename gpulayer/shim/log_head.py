"""Keep the beginning of a log in its oldest segment, the head.

A segment that rotation removes is added to the head, without the redraws of progress bars, until the head is full.
"""

import json
import os
import re
from collections import deque
from collections.abc import Iterator

from gpulayer.shim import log_format
from gpulayer.shim.log_format import RECORD_HEADER, SEGMENT_HEADER, RecordHeader

# The shim reads whole segments, and no output meanwhile.
SEGMENT_BYTES_MAX = 64 * 2**20
_END_BYTES = RECORD_HEADER.size + 40
# What the next carriage return overwrites, or a nested bar of tqdm, which ends by moving the cursor up.
_REDRAWS = re.compile(rb"\r(?<!\r\r)[^\n]*(?=\r[^\r\n])|\n\r[^\r\n]*\x1b\[A")
_TEMPORARY = "head.new"


def absorb(logs_fd: int, head: int, following: int, max_bytes: int) -> bool:
    """Move the segment `following` into the head. Return False if not all of it had room. Raises OSError."""
    first = _read(logs_fd, head)
    second = _read(logs_fd, following)
    os.unlink(log_format.segment_name(following), dir_fd=logs_fd)  # first, so that the size limit always holds
    if log_format.segment_offset(first) is None:
        return False
    # Condensing the head only once keeps the readers' cursors valid from then on.
    is_condensed = following > head + 1
    content = bytearray(first if is_condensed else first[: SEGMENT_HEADER.size])
    end_offset = 0
    has_all = True
    for record, following_offset in (*(() if is_condensed else _condensed(first)), *_condensed(second)):
        if len(content) + len(record) + _END_BYTES > max_bytes:
            has_all = False
            break
        content += record
        end_offset = following_offset
    if end_offset <= (log_format.segment_offset(second) or 0):
        return has_all  # the head has gained nothing

    end = json.dumps({"offset": end_offset}).encode()
    content += log_format.pack_record_header(log_format.CONDENSED, log_format.NO_STREAM, 0, len(end), 0) + end
    _replace(logs_fd, head, content)
    return has_all


def _condensed(segment: bytes) -> Iterator[tuple[bytes, int]]:
    """Yield each record without its redraws, which may leave nothing, and the log's offset after it."""
    base = (log_format.segment_offset(segment) or 0) - SEGMENT_HEADER.size
    records: list[tuple[RecordHeader, bytes, int]] = []
    for position, header in log_format.records_of(segment):
        start = position + RECORD_HEADER.size
        end = start + header.payload_bytes
        records.append((header, segment[start:end], base + end))
    kept = {
        stream: _without_redraws([payload for header, payload, _ in records if header.stream == stream])
        for stream in (log_format.STDOUT, log_format.STDERR)
    }
    for header, payload, offset in records:
        rest = next(kept[header.stream]) if header.stream in kept else payload
        packed = log_format.pack_record_header(*header._replace(payload_bytes=len(rest))) + rest if rest else b""
        yield packed, offset


def _without_redraws(chunks: list[bytes]) -> Iterator[bytes]:
    """Yield what remains of each chunk of one stream. A redraw may span chunks."""
    whole = b"".join(chunks)
    redraws = deque(found.span() for found in _REDRAWS.finditer(whole))
    position = end = 0
    for chunk in chunks:
        end += len(chunk)
        parts = []
        while redraws and redraws[0][0] < end:
            start, following = redraws.popleft()
            parts.append(whole[position:start])
            position = following
        parts.append(whole[position:end])
        position = max(position, end)
        yield b"".join(parts)


def _read(logs_fd: int, number: int) -> bytes:
    with open(os.open(log_format.segment_name(number), os.O_RDONLY | os.O_CLOEXEC, dir_fd=logs_fd), "rb") as file:
        return file.read(SEGMENT_BYTES_MAX)


def _replace(logs_fd: int, number: int, content: bytearray) -> None:
    fd = os.open(_TEMPORARY, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600, dir_fd=logs_fd)
    try:
        with open(fd, "wb") as file:
            file.write(content)
        os.rename(_TEMPORARY, log_format.segment_name(number), src_dir_fd=logs_fd, dst_dir_fd=logs_fd)
    except OSError:
        os.unlink(_TEMPORARY, dir_fd=logs_fd)
        raise
