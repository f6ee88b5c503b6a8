"""Encode and decode the POSIX (pax) tar archive of a directory.

A save adds only `comment` records, which tar ignores: a Manifest in the global header, and each file's SHA-256. An
archive from `tar -c` has neither, and is accepted too.

An archive is untrusted. The module `tarfile` would read an extended header of any size into memory, so only its
decoding of single blocks is used.
"""

import hashlib
import os
import re
import tarfile
from collections.abc import Iterable, Iterator
from typing import Annotated, Literal, NamedTuple

import msgspec
from msgspec import Meta, Struct

from gpulayer.model.errors import InvalidRequest

ENTRIES_MAX = 500_000
# With the sandbox's own path, a file must stay within the kernel's 4,096 bytes.
PATH_BYTES_MAX = 3072
DEPTH_MAX = 200
ENVIRONMENTS_MAX = 100
BLOCK_BYTES = tarfile.BLOCKSIZE
END = bytes(2 * BLOCK_BYTES)

_EXTENSION_BYTES_MAX = 2**21
_EXTENSIONS_IN_A_ROW_MAX = 8
_PIECE_BYTES = 2**20
_MANIFEST_PREFIX = "gpulayer "
_DIGEST_PREFIX = "sha256:"
_RECORD_START = re.compile(rb"([0-9]{1,8}) ([^=]{1,1024})=")
_SECONDS = re.compile(r"-?[0-9]{1,11}(\.[0-9]{1,9})?")
_COMPRESSED = (b"\x1f\x8b", b"\x28\xb5\x2f\xfd", b"\xfd7zXZ", b"BZh")

Kind = Literal["directory", "file", "link", "hard_link"]
_TYPES: dict[Kind, bytes] = {
    "directory": tarfile.DIRTYPE,
    "file": tarfile.REGTYPE,
    "link": tarfile.SYMTYPE,
    "hard_link": tarfile.LNKTYPE,
}
_KINDS: dict[bytes, Kind] = {tarfile.AREGTYPE: "file", **{code: kind for kind, code in _TYPES.items()}}


class Manifest(Struct, frozen=True, kw_only=True):
    entries: int
    bundle: Annotated[str, Meta(pattern=r"^[0-9a-f]{64}\Z")] | None = None
    """The bundle that was last applied to the directory."""
    environments: Annotated[tuple[bytes, ...], Meta(max_length=ENVIRONMENTS_MAX)] = ()
    """The environments that were left out. After a load, those that the setup has built take their places."""


class Member(NamedTuple):
    path: str
    """Relative to the directory, whose own path is ""."""
    kind: Kind
    mode: int
    mtime_ns: int
    size: int = 0
    target: str = ""
    sha256: str = ""


def is_too_long(path: str) -> bool:
    return len(os.fsencode(path)) > PATH_BYTES_MAX or path.count("/") >= DEPTH_MAX


def manifest_header(manifest: Manifest) -> bytes:
    comment = _MANIFEST_PREFIX + msgspec.json.encode(manifest).decode()
    return tarfile.TarInfo.create_pax_global_header({"comment": comment})


def member_header(member: Member) -> bytes:
    info = tarfile.TarInfo(member.path)
    info.type = _TYPES[member.kind]
    info.mode = member.mode
    info.size = member.size
    info.linkname = member.target
    seconds, nanoseconds = divmod(max(0, member.mtime_ns), 10**9)
    info.mtime = seconds
    records = {"mtime": f"{seconds}.{nanoseconds:09d}"}
    if member.sha256:
        records["comment"] = _DIGEST_PREFIX + member.sha256
    info.pax_headers = records
    return info.tobuf(tarfile.PAX_FORMAT, "utf-8", "surrogateescape")


def padding(size: int) -> bytes:
    return bytes(-size % BLOCK_BYTES)


def invalid(problem: str, hint: str = "use an archive that gpulayer job files --save has written") -> InvalidRequest:
    return InvalidRequest(f"the archive cannot be loaded: {problem}", hint=hint)


class ArchiveReader:
    """Reads an archive from pieces of any size. Raises InvalidRequest."""

    def __init__(self, pieces: Iterable[bytes]) -> None:
        self.manifest: Manifest | None = None
        self._pieces = iter(pieces)
        self._left = memoryview(b"")
        self._count = 0

    def members(self) -> Iterator[Member]:
        """Yield each member. The caller must read the `content` of a file before it asks for the next member."""
        while (member := self._next_member()) is not None:
            self._count += 1
            if self._count > ENTRIES_MAX:
                raise invalid(f"it has more than {ENTRIES_MAX:,} entries")
            yield member
        # One block of zeros may also be a hole in a damaged file.
        if any(self._read(BLOCK_BYTES)):
            raise invalid("it is damaged: a header is blank")
        if self.manifest is not None and self.manifest.entries != self._count:
            raise invalid(f"it is damaged: it has {self._count} of {self.manifest.entries} entries")
        if self.manifest is None and self._count == 0:
            raise invalid("it has no entries")

    def content(self, member: Member) -> Iterator[memoryview]:
        digest = hashlib.sha256()
        for piece in self._take(member.size):
            digest.update(piece)
            yield piece
        self._read(len(padding(member.size)))
        if member.sha256 and member.sha256 != digest.hexdigest():
            raise invalid(f"it is damaged: {member.path!r:.200} does not match its checksum")

    def _next_member(self) -> Member | None:
        records: dict[str, str] = {}
        for _ in range(_EXTENSIONS_IN_A_ROW_MAX):
            block = self._read(BLOCK_BYTES)
            if not any(block):
                return None
            info = self._decoded(block)
            if info.type == tarfile.XGLTYPE:
                self._note_manifest(_records_in(self._extension(info)).get("comment", ""))
            elif info.type == tarfile.XHDTYPE:
                records |= _records_in(self._extension(info))
            elif info.type == tarfile.GNUTYPE_LONGNAME:
                records["path"] = _text(self._extension(info).rstrip(b"\0"))
            elif info.type == tarfile.GNUTYPE_LONGLINK:
                records["linkpath"] = _text(self._extension(info).rstrip(b"\0"))
            else:
                return self._member(info, records)
        raise invalid("an entry has too many extended headers")

    def _decoded(self, block: bytes) -> tarfile.TarInfo:
        try:
            return tarfile.TarInfo.frombuf(block, "utf-8", "surrogateescape")
        except tarfile.HeaderError, ValueError:
            if self._count == 0 and block.startswith(_COMPRESSED):
                raise invalid("it is compressed", "decompress it first") from None
            raise invalid("it is no tar archive, or is damaged") from None

    def _extension(self, info: tarfile.TarInfo) -> bytes:
        if not 0 <= info.size <= _EXTENSION_BYTES_MAX:
            raise invalid(f"an extended header has {info.size} bytes")
        return self._read(info.size + len(padding(info.size)))[: info.size]

    def _note_manifest(self, comment: str) -> None:
        if comment.startswith(_MANIFEST_PREFIX):
            try:
                self.manifest = msgspec.json.decode(comment.removeprefix(_MANIFEST_PREFIX), type=Manifest)
            except msgspec.DecodeError, ValueError, RecursionError:
                raise invalid("it is damaged: its first header is not valid") from None

    def _member(self, info: tarfile.TarInfo, records: dict[str, str]) -> Member:
        path = _inside(records.get("path", info.name))
        kind = _KINDS.get(info.type)
        if kind is None or any(key.startswith("GNU.sparse") for key in records):
            raise invalid(f"{path!r:.200} is a device, a pipe or a sparse file")
        if not path and kind != "directory":
            raise invalid("an entry has no name")

        size = records.get("size", str(info.size))
        mtime = records.get("mtime", str(info.mtime))
        if not re.fullmatch("[0-9]{1,18}", size) or not _SECONDS.fullmatch(mtime):
            raise invalid(f"{path!r:.200} has no valid size or time")
        if kind != "file" and int(size):
            raise invalid(f"{path!r:.200} has content, but is no file")
        seconds, _, fraction = mtime.partition(".")
        mtime_ns = int(seconds) * 10**9 + int(fraction.ljust(9, "0"))

        target = records.get("linkpath", info.linkname)
        if kind == "hard_link":
            target = _inside(target)
        if "\0" in target or (kind in ("link", "hard_link") and not target):
            raise invalid(f"the link {path!r:.200} has no valid target")

        comment = records.get("comment", "")
        sha256 = comment.removeprefix(_DIGEST_PREFIX) if comment.startswith(_DIGEST_PREFIX) else ""
        if self.manifest is not None and kind == "file" and not sha256:
            raise invalid(f"it is damaged: {path!r:.200} has no checksum")
        return Member(path, kind, info.mode, mtime_ns, int(size), target, sha256)

    def _read(self, size: int) -> bytes:
        return b"".join(self._take(size))

    def _take(self, size: int) -> Iterator[memoryview]:
        while size:
            while not self._left:
                if (piece := next(self._pieces, None)) is None:
                    raise invalid("it is incomplete, or is no tar archive")
                self._left = memoryview(piece)
            taken = self._left[: min(size, _PIECE_BYTES)]
            self._left = self._left[len(taken) :]
            size -= len(taken)
            yield taken


def _records_in(content: bytes) -> dict[str, str]:
    """Parse pax records, such as "12 path=a/b\\n". The number is the length of the whole record."""
    records = {}
    at = 0
    while at < len(content):
        start = _RECORD_START.match(content, at)
        end = 0 if start is None else at + int(start[1])
        if start is None or end <= start.end() or content[end - 1 : end] != b"\n":
            raise invalid("it is damaged: an extended header is not valid")
        records[_text(start[2])] = _text(content[start.end() : end - 1])
        at = end
    return records


def _text(content: bytes) -> str:
    return content.decode("utf-8", "surrogateescape")


def _inside(path: str) -> str:
    """Return a member's path without `.` and repeated slashes."""
    names = [name for name in path.split("/") if name not in ("", ".")]
    if path.startswith("/") or ".." in names or "\0" in path:
        raise invalid(f"{path!r:.200} is outside the directory")
    if is_too_long(normal := "/".join(names)):
        raise invalid(f"the path {path!r:.200} is too long")
    return normal
