"""Tell from a file's own format whether it is complete. Blocks, and reads a bounded part of the file."""

from __future__ import annotations

import os
import struct
from typing import Literal

import msgspec

# The end record of a ZIP archive has 22 bytes, and a comment of up to 64 KiB. A locator of 20 may precede it.
_ZIP_TAIL_BYTES = 20 + 22 + 2**16
_ZIP_START, _ZIP_END, _ZIP64_LOCATOR = b"PK\x03\x04", b"PK\x05\x06", b"PK\x06\x07"
JSON_BYTES_MAX = 64 * 2**20
_USUALLY_ZIP = (b".pt", b".pth", b".ckpt", b".npz")


class _Tensor(msgspec.Struct):
    data_offsets: tuple[int, int]


def completeness(fd: int, path: bytes, size: int) -> Literal["whole", "cut"] | None:
    """Return None if the format is unknown. `torch.save`, Lightning and `numpy.savez` write ZIP archives."""
    start = os.pread(fd, 9, 0)
    if len(start) < 9 and path.endswith(b".safetensors"):
        return "cut"
    if _ZIP_START.startswith(start) and path.endswith(_USUALLY_ZIP):
        return "cut"
    if start.startswith(_ZIP_START):
        return "whole" if _has_zip_end(fd, size) else "cut"
    if path.endswith(b".safetensors") and start.endswith(b"{"):
        return _of_safetensors(fd, size, header_bytes=int.from_bytes(start[:8], "little"))
    if path.endswith(b".json") and size <= JSON_BYTES_MAX:
        # A syntax error is no proof, because such a file may have one document on each line.
        return "whole" if _is_closed(os.pread(fd, size, 0)) else None
    return None


def _has_zip_end(fd: int, size: int) -> bool:
    tail = os.pread(fd, _ZIP_TAIL_BYTES, max(0, size - _ZIP_TAIL_BYTES))
    at = tail.rfind(_ZIP_END, 0, max(0, len(tail) - 18))
    if at < 0:
        return False
    # Tensors may contain the signature too, so the record must agree with its own position.
    directory_bytes, directory_at, comment_bytes = struct.unpack_from("<IIH", tail, at + 12)
    follows_directory = directory_at + directory_bytes == size - len(tail) + at
    is_zip64 = tail[:at][-20:].startswith(_ZIP64_LOCATOR)
    return (follows_directory or is_zip64) and at + 22 + comment_bytes <= len(tail)


def _of_safetensors(fd: int, size: int, header_bytes: int) -> Literal["whole", "cut"] | None:
    if header_bytes > JSON_BYTES_MAX:
        return None
    if size < 8 + header_bytes:
        return "cut"
    try:
        header = msgspec.json.decode(os.pread(fd, header_bytes, 8), type=dict[str, msgspec.Raw])
        tensors = [msgspec.json.decode(raw, type=_Tensor) for name, raw in header.items() if name != "__metadata__"]
    except (msgspec.DecodeError, RecursionError, UnicodeDecodeError):
        return None
    return "cut" if size < 8 + header_bytes + max((each.data_offsets[1] for each in tensors), default=0) else "whole"


def _is_closed(content: bytes) -> bool:
    # Raw checks the syntax without building the objects. Python writes NaN and Infinity, which JSON lacks.
    try:
        msgspec.json.decode(content.replace(b"NaN", b"0").replace(b"Infinity", b"0"), type=msgspec.Raw)
    except (msgspec.DecodeError, RecursionError):
        return False
    return content.rstrip().endswith((b"}", b"]"))
