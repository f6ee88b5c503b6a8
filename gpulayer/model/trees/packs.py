"""Group the files of a large set into packs, so that its manifest and its transfer do not grow with their number. Pure.

A pack travels as its index, which is one line of JSON, followed by the contents of its files. The index has each file's
checksum, so the pack's digest covers only the index, and can be computed from a hub's listing. The leader and the node
that downloads compute the packs separately, so these rules are part of the wire format.
"""

import hashlib
import zlib
from collections.abc import Iterable, Iterator, Sequence

import msgspec

from gpulayer.model.errors import InvalidRequest
from gpulayer.model.trees.weights import File, Pack, directories_of, fits_a_manifest, validate_files

# A path's hash decides where a pack ends, so a new file changes only the packs around it.
_FILES_MIN, _FILES_MAX, _END_ONE_IN = 256, 2048, 512
# A pack also ends at this size, or at a power of two that keeps the number of such packs below the second.
_BYTES, _FULL_PACKS_MAX = 2**26, 1024
# The largest files stay blobs, which sets share whatever their paths.
_LARGE_BYTES, _LARGE_FILES_MAX, _LARGE_PATHS_BYTES_MAX = 2**24, 1000, 100_000
_BLOCK_BYTES = 4096
INDEX_BYTES_MAX = 2**23


def is_worth_packing(files: Sequence[File]) -> bool:
    """A file that travels by itself costs several milliseconds, for its request and its sync."""
    return sum(file.size < _LARGE_BYTES for file in files) > _FILES_MIN or not fits_a_manifest(files)


def packed(files: Sequence[File]) -> tuple[tuple[File, ...], dict[Pack, Sequence[File]]]:
    """Return the files that a manifest lists by themselves, and the packs of the others with their files."""
    large = _largest(files)
    small = sorted(set(files).difference(large), key=lambda file: file.path)
    return large, {pack_of(each): each for each in _groups(small)}


def _largest(files: Iterable[File]) -> tuple[File, ...]:
    large = sorted((file for file in files if file.size >= _LARGE_BYTES), key=lambda file: (-file.size, file.path))
    chosen = []
    paths_bytes = 0
    for file in large[:_LARGE_FILES_MAX]:
        if (paths_bytes := paths_bytes + len(file.path.encode())) <= _LARGE_PATHS_BYTES_MAX:
            chosen.append(file)
    return tuple(chosen)


def _groups(files: Sequence[File]) -> Iterator[Sequence[File]]:
    full_bytes = max(_BYTES, 1 << (sum(file.size for file in files) // _FULL_PACKS_MAX).bit_length())
    start = size = 0
    for end, file in enumerate(files, 1):
        size = size + file.size
        count = end - start
        is_chosen = count >= _FILES_MIN and zlib.crc32(file.path.encode()) % _END_ONE_IN == 0
        if is_chosen or count >= _FILES_MAX or size >= full_bytes or end == len(files):
            yield files[start:end]
            start = end
            size = 0


def index_of(files: Sequence[File]) -> bytes:
    return msgspec.json.encode(files) + b"\n"


def pack_of(files: Sequence[File]) -> Pack:
    index = index_of(files)
    blocks = sum(-(-size // _BLOCK_BYTES) for size in (len(index), *(file.size for file in files)))
    return Pack(
        path="",
        size=len(index) + sum(file.size for file in files),
        digest=digest_of(index),
        files=len(files),
        disk_bytes=(blocks + len(directories_of(files))) * _BLOCK_BYTES,
    )


def digest_of(index: bytes) -> str:
    """Not SHA-256, so that no file has the digest of a pack."""
    return hashlib.blake2b(index, digest_size=32).hexdigest()


def files_in(index: bytes, pack: Pack) -> list[File] | None:
    """Return the files of an index, or None unless it is that of the pack. Raises InvalidRequest for unusable paths."""
    if digest_of(index) != pack.digest:
        return None
    try:
        files = msgspec.json.decode(index, type=list[File])
    except ValueError, RecursionError:
        raise InvalidRequest("weights: a pack has a malformed index", hint="upload with gpulayer's client") from None
    validate_files(files, "a pack")
    return files if pack_of(files) == pack else None
