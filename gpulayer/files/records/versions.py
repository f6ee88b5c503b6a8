"""Tell a file that has been replaced from one that has only been appended to, or written again with the same bytes."""

import hashlib
import os
import stat
from typing import Literal

from msgspec import Struct

from gpulayer.files.records.listing import Stamp, is_database, stamp_from
from gpulayer.system.files import O_NOFOLLOW, O_NONBLOCK

Fate = Literal["same", "replaced", "unclear"]

_PIECES = 16
_PIECE_BYTES = 4096
_SQLITE_HEADER = b"SQLite format 3\0"


class Version(Struct, frozen=True, array_like=True):
    stamp: Stamp
    sample: str = ""
    """A digest of a small file, or of some pieces of a larger one. Empty if it is unknown, and for a database."""


def version_of(path: str, stamp: Stamp) -> Version:
    return Version(stamp, "" if is_database(path) else _sample(path, stamp[0]))


def fate_of(path: str, earlier: Version) -> Fate:
    """`unclear` covers a shared log or database, and a file of which too little is known."""
    try:
        now = stamp_from(os.lstat(path))
    except OSError:
        return "unclear"
    if now == earlier.stamp:
        return "same"
    size, earlier_size = now[0], earlier.stamp[0]
    if not earlier.sample:
        return "unclear"
    if size < earlier_size:
        return "replaced"
    sample = _sample(path, earlier_size)
    if sample != earlier.sample:
        return "replaced" if sample else "unclear"
    is_compared_whole = size == earlier_size <= _PIECES * _PIECE_BYTES
    return "same" if is_compared_whole else "unclear"


def is_appended(path: str, earlier: Version | None) -> bool:
    """Return whether a file has grown, and still begins as it did."""
    if earlier is None or not earlier.sample:
        return False
    path = os.path.realpath(path)
    size = earlier.stamp[0]
    try:
        return os.path.getsize(path) > size and _sample(path, size) == earlier.sample
    except OSError:
        return False


def _sample(path: str, size: int) -> str:
    """Digest pieces of the first `size` bytes, including the first and the last."""
    if size <= _PIECES * _PIECE_BYTES:
        places = [(0, size)]
    else:
        places = [(count * (size - _PIECE_BYTES) // (_PIECES - 1), _PIECE_BYTES) for count in range(_PIECES)]
    pieces = []
    try:
        if not stat.S_ISREG(os.lstat(path).st_mode):  # opening a device can have effects
            return ""
        with open(os.open(path, os.O_RDONLY | O_NOFOLLOW | O_NONBLOCK), "rb", buffering=0) as file:
            for start, length in places:
                file.seek(start)
                pieces.append(file.read(length))
    except OSError:
        return ""
    if pieces[0].startswith(_SQLITE_HEADER):
        return ""
    return hashlib.sha256(b"".join(pieces)).hexdigest()[:16]
