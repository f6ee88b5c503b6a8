"""The format of a bundle: a directory tree stored as chunks that are named by their SHA-256 digest. Pure.

    root chunk ──> page chunks ──> groups: entries, and the data chunks of their concatenated contents

The bundle's digest is that of its root. A large file has a group to itself, and small files share one. Groups and pages
end at points that depend only on nearby entries, so a change to one file leaves almost all chunks as they were.
"""

import hashlib
import re
import zlib
from collections.abc import Iterable, Iterator, Sequence
from typing import Annotated, Literal, TypeAlias

import msgspec
from msgspec import Meta, Struct

from gpulayer.model.errors import InvalidRequest
from gpulayer.model.trees.tree_rules import TreeCheck

# Names the node that has the earlier parts of an upload, of a bundle or of weights.
UPLOAD_NODE_HEADER = "Gpulayer-Upload-Node"
UPLOAD_NODE_LOST = "upload_node_lost"

# One chunk fits into a request body and into a peer frame.
CHUNK_BYTES = 2**20
# Every replica gets its own copy. Models and data sets belong in a volume.
BUNDLE_BYTES_MAX = 4 * 2**30
ENTRIES_MAX = 100_000
PATH_BYTES_MAX = 1024
# Bounds the memory for a decoded manifest.
MANIFEST_BYTES_MAX = 32 * 2**20
# Averages. An entry weighs its size plus _ENTRY_WEIGHT, so that a group of empty files ends too.
_GROUP_WEIGHT, _ENTRY_WEIGHT, _PAGE_ENTRIES = 32 * 1024, 512, 128
_GROUP_ENTRIES_MAX = 128

Digest: TypeAlias = Annotated[str, Meta(pattern="^[0-9a-f]{64}$", max_length=64)]


class BundleEntry(Struct, frozen=True, array_like=True):
    path: str
    kind: Literal["file", "executable", "directory", "link"]
    size: Annotated[int, Meta(ge=0)] = 0
    target: str = ""


class Group(Struct, frozen=True, array_like=True):
    entries: tuple[BundleEntry, ...]
    chunks: tuple[Digest, ...]
    """Each has CHUNK_BYTES, except the last."""

    @property
    def size(self) -> int:
        return sum(entry.size for entry in self.entries)


class Root(Struct, frozen=True):
    format: Literal[1]
    pages: Annotated[tuple[Digest, ...], Meta(max_length=8192)]


def digest_of(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()


def checked_digest(text: str) -> str:
    if not re.fullmatch("[0-9a-f]{64}", text):
        raise InvalidRequest(f"{text[:80]!r} is not a SHA-256 digest", hint="use 64 lower-case hexadecimal digits")
    return text


def grouped(entries: Iterable[BundleEntry]) -> Iterator[tuple[BundleEntry, ...]]:
    """Split entries into the groups that share data chunks."""
    group: list[BundleEntry] = []
    for entry in entries:
        if group and (entry.size >= _GROUP_WEIGHT or len(group) == _GROUP_ENTRIES_MAX):
            yield tuple(group)
            group = []
        group.append(entry)
        if _draw(entry.path) % _GROUP_WEIGHT < entry.size + _ENTRY_WEIGHT:
            yield tuple(group)
            group = []
    if group:
        yield tuple(group)


def manifest_chunks(groups: Iterable[Group]) -> list[bytes]:
    """Return the encoded pages, followed by the root."""
    pages: list[list[bytes]] = [[]]
    size = 0
    for group in groups:
        encoded = msgspec.json.encode(group)
        if pages[-1] and size + len(encoded) > CHUNK_BYTES // 2:
            pages.append([])
            size = 0
        pages[-1].append(encoded)
        size += len(encoded) + 1
        if (_draw(group.entries[-1].path) >> 16) % _PAGE_ENTRIES < len(group.entries):
            pages.append([])
            size = 0
    chunks = [b"[" + b",".join(page) + b"]" for page in pages if page]
    return [*chunks, msgspec.json.encode(Root(1, tuple(map(digest_of, chunks))))]


def _draw(path: str) -> int:
    return zlib.crc32(path.encode())


def decoded[T](content: bytes, kind: type[T]) -> T:
    """Decode a root or a page. Raises InvalidRequest."""
    try:
        return msgspec.json.decode(content, type=kind)
    except (ValueError, RecursionError) as error:
        raise malformed(f"its manifest cannot be decoded ({error!s:.120})") from None


def validate(groups: Sequence[Group]) -> None:
    """Raise InvalidRequest unless the tree is within the limits and nothing in it can lead outside."""
    if sum(len(group.entries) for group in groups) > ENTRIES_MAX:
        raise malformed(f"it has more than {ENTRIES_MAX} entries")
    if sum(group.size for group in groups) > BUNDLE_BYTES_MAX:
        raise malformed(f"it has more than {BUNDLE_BYTES_MAX} bytes")
    check = TreeCheck()
    paths = set[str]()
    for group in groups:
        if len(group.chunks) != -(-group.size // CHUNK_BYTES):
            raise malformed(f"{len(group.chunks)} chunks do not match a stated size of {group.size} bytes")
        for entry in group.entries:
            path = entry.path
            fault = check.fault_of(entry.path, entry.kind, entry.target)
            if fault == "path" or len(path.encode()) > PATH_BYTES_MAX:
                raise malformed(f"{path[:200]!r} is not a relative path inside the bundle")
            if fault == "parent" or path in paths:
                raise malformed(f"{path[:200]!r} is listed twice, or its parent is not a directory")
            # Nothing is written through a link, and the job could create the same one itself.
            is_absolute = entry.target.startswith("/") and "\0" not in entry.target
            if (fault == "link" and not is_absolute) or (
                entry.kind == "link" and len(entry.target.encode()) > PATH_BYTES_MAX
            ):
                raise malformed(f"the link {path[:200]!r} may lead outside the bundle")
            if entry.size and entry.kind in ("link", "directory"):
                raise malformed(f"the {entry.kind} {path[:200]!r} has a size")
            paths.add(path)


def malformed(problem: str) -> InvalidRequest:
    return InvalidRequest(
        f"the bundle is malformed: {problem}", hint="see The format in docs/reference/code-and-data.md"
    )
