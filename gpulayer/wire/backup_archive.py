"""The file format of `gpulayer cluster backup --whole`: a tar archive that is written and read as a stream.

state.json      the backup of backup.py
usage/N.json    segments of the usage records, oldest first
chunks/DIGEST   the chunks of bundles
end.json        a summary, with the SHA-256 of the names and contents of all the members before it
"""

import hashlib
import json
import tarfile
from collections.abc import Iterator
from typing import Annotated, BinaryIO, NotRequired, TypedDict

from gpulayer.model.errors import InvalidRequest
from gpulayer.wire.api.schema import Count, doc

STATE = "state.json"
USAGE = "usage/"
CHUNKS = "chunks/"
END = "end.json"
MEMBER_BYTES_MAX = 2 * 2**30


class BackupSummary(TypedDict):
    jobs: Count
    nodes: Count
    bundles: Count
    missing: Annotated[list[str], doc("The live jobs and schedules whose bundle no reachable node has.")]


class BackupPiece(TypedDict):
    data: NotRequired[Annotated[str, doc("The next bytes of the file, in Base64.")]]
    summary: NotRequired[Annotated[BackupSummary, doc("Comes last, and only if the file is complete.")]]


class ArchiveWriter:
    """Each method returns the next bytes of the file."""

    def __init__(self, made_at_utc: float) -> None:
        self._made_at_utc = made_at_utc
        self._hash = hashlib.sha256()

    def member(self, name: str, content: bytes) -> bytes:
        info = tarfile.TarInfo(name)
        info.size, info.mode, info.mtime = len(content), 0o600, int(self._made_at_utc)
        self._hash.update(f"{name} {len(content)}\n".encode() + content)
        return b"".join((info.tobuf(tarfile.USTAR_FORMAT), content, bytes(-len(content) % tarfile.BLOCKSIZE)))

    def end(self, summary: BackupSummary) -> bytes:
        content = json.dumps({**summary, "sha256": self._hash.hexdigest()}).encode()
        return self.member(END, content) + bytes(2 * tarfile.BLOCKSIZE)


def is_archive(start: bytes) -> bool:
    return start.startswith(f"{STATE}\0".encode())


def members(file: BinaryIO, name: str) -> Iterator[tuple[str, bytes]]:
    """Yield each member's name and content, and then raise InvalidRequest if the file is truncated or damaged."""
    digest = hashlib.sha256()
    problem = "it is truncated"
    try:
        while len(block := file.read(tarfile.BLOCKSIZE)) == tarfile.BLOCKSIZE:
            info = tarfile.TarInfo.frombuf(block, "utf-8", "strict")
            if not 0 <= info.size <= MEMBER_BYTES_MAX or len(content := file.read(info.size)) < info.size:
                break
            file.read(-info.size % tarfile.BLOCKSIZE)
            if info.name == END:
                if json.loads(content)["sha256"] == digest.hexdigest():
                    return
                problem = "its checksum does not match"
                break
            digest.update(f"{info.name} {info.size}\n".encode() + content)
            yield info.name, content
    except tarfile.TarError, ValueError, LookupError, TypeError, RecursionError:
        problem = "it has an invalid header"
    raise InvalidRequest(f"{name} is damaged: {problem}", hint="copy the file again, or use an earlier backup")
