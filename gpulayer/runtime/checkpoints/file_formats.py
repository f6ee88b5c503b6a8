"""Tell from a file's own format whether it is complete. Blocks, and reads a bounded part of the file."""

import io
import os
import re
import struct
import zipfile
from collections.abc import Sequence
from heapq import nlargest
from typing import Literal

import msgspec

from gpulayer.core.replica.checkpoint_files import CheckpointEntry

# The end record of a ZIP archive has 22 bytes, and a comment of up to 64 KiB. A locator of 20 may precede it.
_ZIP_TAIL_BYTES = 20 + 22 + 2**16
_ZIP_START = b"PK\x03\x04"
_ZIP_END = b"PK\x05\x06"
_ZIP64_LOCATOR = b"PK\x06\x07"
JSON_BYTES_MAX = 64 * 2**20
_USUALLY_ZIP = (b".pt", b".pth", b".ckpt", b".npz")
_KNOWN_SUFFIXES = (*_USUALLY_ZIP, b".bin", b".safetensors", b".pkl", b".pickle", b".json", b".zip", b".tar", b".keras")
_NEWEST_EXAMINED = 2000
_LARGE_BYTES = 2**20
_FRAMED_PICKLES = (b"\x80\x04\x95", b"\x80\x05\x95")
# That format appends its tensors to its pickles.
_LEGACY_TORCH = (0x1950A86A20F9469CFC6C).to_bytes(10, "little")
_TORCH_BYTES_MAX = 16 * 2**20
# How torch.save's pickle refers to a tensor: its key, its device and its length, then TUPLE and BINPERSID.
_MEMO = rb"(?:q.|r....)"
_DEVICE = rb"(?:h.|j....|X.\0\0\0[a-z0-9:]{1,16}%b)" % _MEMO
_TENSOR = re.compile(rb"(?s)X.\0\0\0([0-9]{1,9})%b%b(?:K.|M..|J....)t%bQ" % (_MEMO, _DEVICE, _MEMO))


class _Tensor(msgspec.Struct):
    data_offsets: tuple[int, int]


def worth_examining(files: Sequence[CheckpointEntry]) -> set[bytes]:
    """Return the files to open. Of the many chunks of a format such as Zarr, only the newest can have been cut off."""
    newest = nlargest(_NEWEST_EXAMINED, files, key=lambda each: each.mtime_ns)
    recognized = (each for each in files if each.size >= _LARGE_BYTES or each.path.endswith(_KNOWN_SUFFIXES))
    return {each.path for each in (*newest, *recognized)}


def completeness(fd: int, path: bytes, size: int) -> Literal["whole", "cut"] | None:
    """Return None if the format is unknown. `torch.save`, Lightning and `numpy.savez` write ZIP archives."""
    start = os.pread(fd, 9, 0)
    if len(start) < 9 and path.endswith(b".safetensors"):
        return "cut"
    if _ZIP_START.startswith(start) and path.endswith(_USUALLY_ZIP):
        return "cut"
    if start.startswith(_ZIP_START):
        return "whole" if _has_zip_end(fd, size) and not _lacks_tensors(fd) else "cut"
    if path.endswith(b".safetensors") and start.endswith(b"{"):
        return _of_safetensors(fd, size, header_bytes=int.from_bytes(start[:8], "little"))
    is_pickle = path.endswith((b".pkl", b".pickle")) and (not size or start.startswith(_FRAMED_PICKLES))
    if is_pickle and _LEGACY_TORCH not in os.pread(fd, 32, 0):
        # Every pickle ends with a full stop, but so may a part of one.
        return None if size and os.pread(fd, 1, size - 1) == b"." else "cut"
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


class _BoundedFile(io.FileIO):
    def read(self, size: int | None = -1) -> bytes:
        return super().read(_TORCH_BYTES_MAX if size is None or size < 0 else min(size, _TORCH_BYTES_MAX))


def _lacks_tensors(fd: int) -> bool:
    """An exception in torch.save, such as a signal handler's exit, closes the archive without its last tensors."""
    try:
        with _BoundedFile(fd, closefd=False) as file, zipfile.ZipFile(file) as archive:
            records = {each.filename.partition("/")[2]: each for each in archive.infolist()}
            if "data.pkl" not in records:
                return "version" in records and records.keys() <= {"version", "byteorder", ".data/serialization_id"}
            if records["data.pkl"].compress_type != zipfile.ZIP_STORED or "version" not in records:
                return False
            with archive.open(records["data.pkl"]) as pickled:
                keys = _TENSOR.findall(pickled.read(_TORCH_BYTES_MAX))
    except zipfile.BadZipFile, OSError, ValueError, RuntimeError, EOFError, OverflowError, struct.error:
        return False
    return any(f"data/{key.decode()}" not in records for key in keys)


def _of_safetensors(fd: int, size: int, header_bytes: int) -> Literal["whole", "cut"] | None:
    if header_bytes > JSON_BYTES_MAX:
        return None
    if size < 8 + header_bytes:
        return "cut"
    try:
        header = msgspec.json.decode(os.pread(fd, header_bytes, 8), type=dict[str, msgspec.Raw])
        tensors = [msgspec.json.decode(raw, type=_Tensor) for name, raw in header.items() if name != "__metadata__"]
    except msgspec.DecodeError, RecursionError, UnicodeDecodeError:
        return None
    return "cut" if size < 8 + header_bytes + max((each.data_offsets[1] for each in tensors), default=0) else "whole"


def _is_closed(content: bytes) -> bool:
    # Raw checks the syntax without building the objects. Python writes NaN and Infinity, which JSON lacks.
    try:
        msgspec.json.decode(content.replace(b"NaN", b"0").replace(b"Infinity", b"0"), type=msgspec.Raw)
    except msgspec.DecodeError, RecursionError:
        return False
    return content.rstrip().endswith((b"}", b"]"))
