"""Define the format of logs/NNNNNNNN.log, which the shim writes and runtime/process/sandbox/replica_logs.py reads.

    segment = segment header, record*
    segment header = magic "gpulog\\r\\n", version u16, header bytes u16, 0 u32, offset u64, opened_at_ns u64
    record = sync "GL", kind u8, stream u8, run u32, payload bytes u32, at_utc_ns u64, header crc32 u32, payload

All integers are little endian. `offset` is the total size of the records in earlier segments, so a late reader knows
how much it missed. Output is stored in the chunks in which it was read; the reader splits it into lines. The checksum
covers the first 20 bytes of the record. It detects torn writes and zeroed blocks, but not a corrupt payload.

A CONDENSED record has the offset up to which the records before it stand for the log (log_head.py).
"""

import os
import struct
from binascii import crc32
from typing import NamedTuple

MAGIC = b"gpulog\r\n"
VERSION = 1
SEGMENT_HEADER = struct.Struct("<8sHHIQQ")
RECORD_HEADER = struct.Struct("<2sBBIIQI")
SYNC = b"GL"
_UNCHECKED = struct.Struct("<2sBBIIQ")
# Hoisted out of the reader's hot loop.
_HEADER_BYTES, _UNCHECKED_BYTES, _unpack_header = RECORD_HEADER.size, _UNCHECKED.size, RECORD_HEADER.unpack_from

OUTPUT, RUN_STARTED, RUN_ENDED, SUPERVISOR, GAP, CONDENSED = range(1, 7)
STDOUT = 1
STDERR = 2
NO_STREAM = 0


class RecordHeader(NamedTuple):
    kind: int
    stream: int
    run: int
    payload_bytes: int
    at_utc_ns: int


def pack_segment_header(offset: int, opened_at_ns: int) -> bytes:
    return SEGMENT_HEADER.pack(MAGIC, VERSION, SEGMENT_HEADER.size, 0, offset, opened_at_ns)


def segment_offset(header: bytes) -> int | None:
    """Return the offset in a segment header, or None if the header is invalid or of another version."""
    if len(header) < SEGMENT_HEADER.size:
        return None
    magic, version, header_bytes, _, offset, _ = SEGMENT_HEADER.unpack_from(header)
    return int(offset) if (magic, version, header_bytes) == (MAGIC, VERSION, SEGMENT_HEADER.size) else None


def pack_record_header(kind: int, stream: int, run: int, payload_bytes: int, at_utc_ns: int) -> bytes:
    start = _UNCHECKED.pack(SYNC, kind, stream, run, payload_bytes, at_utc_ns)
    return start + crc32(start).to_bytes(4, "little")


def record_header(buffer: bytes | memoryview, position: int = 0) -> RecordHeader | None:
    """Parse a record header. Return None if it is incomplete or corrupt."""
    if len(buffer) - position < _HEADER_BYTES:
        return None
    sync, kind, stream, run, payload_bytes, at_utc_ns, checksum = _unpack_header(buffer, position)
    if sync != SYNC or crc32(buffer[position : position + _UNCHECKED_BYTES]) != checksum:
        return None
    return RecordHeader(kind, stream, run, payload_bytes, at_utc_ns)


def records_of(segment: bytes) -> list[tuple[int, RecordHeader]]:
    """Return the position and header of each complete record."""
    found = []
    if segment_offset(segment) is None:
        return []
    position = SEGMENT_HEADER.size
    while (header := record_header(segment, position)) is not None:
        following = position + RECORD_HEADER.size + header.payload_bytes
        if following > len(segment):
            break
        found.append((position, header))
        position = following
    return found


def segment_name(number: int) -> str:
    return f"{number:08d}.log"


def segment_numbers(directory: str | int | os.PathLike[str]) -> list[int]:
    """Return the sorted segment numbers in a directory (a path or descriptor), or [] if it does not exist."""
    try:
        names = os.listdir(directory)
    except FileNotFoundError, NotADirectoryError:
        return []
    return sorted(int(name[:-4]) for name in names if name.endswith(".log") and name[:-4].isdigit())
