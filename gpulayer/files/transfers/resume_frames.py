"""The frames with which a copy continues: HELD lists the receiver's files, and PACKED repeats their entries.

Both are compressed, because the entry of a small file can be larger than its content.
"""

import heapq
import zlib
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from itertools import groupby
from typing import Annotated, NamedTuple

import msgspec
from msgspec import Meta, Struct

from gpulayer.model.errors import Unreachable
from gpulayer.model.jobs.replicas.session import PAYLOAD_BYTES_MAX, Frame, FrameReader, Kind, malformed

# Bounds the sender's memory. Beyond it, the smallest files are sent again.
HELD_FILES_MAX = 250_000
HELD_TREES_MAX = 1000
_FILES_PER_FRAME = 4000


class _HeldPart(Struct, omit_defaults=True):
    """The payload of a HELD frame. A part without files is the last."""

    attempt: Annotated[str, Meta(max_length=100)] = ""
    files: dict[Annotated[str, Meta(max_length=24)], Annotated[int, Meta(ge=0, le=2**62)]] = {}
    kept_in: str = ""

    def frame(self) -> Frame:
        return Frame(Kind.HELD, zlib.compress(msgspec.json.encode(self)))


class Held(NamedTuple):
    trees: Mapping[str, Mapping[str, int]]
    """By attempt and label (held_files.py), how many bytes have arrived."""
    kept_in: str = ""
    """The staging directory of an upload, if it stays after an interruption."""


def held_frames(trees: Mapping[str, Mapping[str, int]], kept_in: str = "") -> Iterator[Frame]:
    left = HELD_FILES_MAX
    for attempt in list(trees)[:HELD_TREES_MAX]:
        largest = heapq.nlargest(left, trees[attempt].items(), key=lambda each: each[1])
        left -= len(largest)
        for start in range(0, len(largest), _FILES_PER_FRAME):
            yield _HeldPart(attempt, dict(largest[start : start + _FILES_PER_FRAME])).frame()
    yield _HeldPart(kept_in=kept_in.encode(errors="replace").decode()).frame()


def read_held(frames: Iterable[Frame]) -> Held:
    """Consume the frames of `held_frames`."""
    trees = defaultdict[str, dict[str, int]](dict)
    count = 0
    for frame in frames:
        if frame.kind != Kind.HELD:
            raise malformed(f"a copy that can continue begins with HELD, not with {frame.kind.name}")
        try:
            part = msgspec.json.decode(_inflated(frame), type=_HeldPart)
        except (msgspec.DecodeError, ValueError, RecursionError) as error:
            raise malformed(f"a frame of kind HELD is invalid: {error!s:.80}") from None
        if not part.files:
            return Held(dict(trees), part.kept_in)
        trees[part.attempt].update(part.files)
        count += len(part.files)
        if count > HELD_FILES_MAX or len(trees) > HELD_TREES_MAX:
            raise malformed(f"more than {HELD_FILES_MAX} files or {HELD_TREES_MAX} attempts are held")
    raise Unreachable("the session ended before the copy began")


def batched(frames: Iterable[Frame], size_min: int = PAYLOAD_BYTES_MAX) -> Iterator[list[Frame]]:
    batch = []
    size = 0
    for frame in frames:
        batch.append(frame)
        size += frame.size
        if size >= size_min:
            yield batch
            batch = []
            size = 0
    if batch:
        yield batch


def packed(frames: Iterable[Frame]) -> Iterator[Frame]:
    """Replace each run of entries with PACKED frames."""
    for kind, run in groupby(frames, key=lambda frame: frame.kind):
        if kind != Kind.ENTRY:
            yield from run
            continue
        for batch in batched(run, PAYLOAD_BYTES_MAX // 4):
            if len(batch) == 1:
                yield batch[0]
            else:
                yield Frame(Kind.PACKED, zlib.compress(b"".join(frame.encoded() for frame in batch)))


def unpacked(frame: Frame) -> list[Frame]:
    content = _inflated(frame)
    entries = FrameReader().feed(content)
    if sum(each.size for each in entries if each.kind == Kind.ENTRY) != len(content):
        raise malformed("a frame of kind PACKED has more than whole entries")
    return entries


def _inflated(frame: Frame) -> bytes:
    inflater = zlib.decompressobj()
    try:
        content = inflater.decompress(frame.payload, PAYLOAD_BYTES_MAX)
    except zlib.error:
        raise malformed(f"a frame of kind {frame.kind.name} is not compressed with zlib") from None
    if not inflater.eof:
        raise malformed(f"a frame of kind {frame.kind.name} is incomplete or too large")
    return content
