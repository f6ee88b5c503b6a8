"""Store the chunks of bundles as `<data>/chunks/<digest>`. All methods block, and threads may share the store.

A chunk is synced before it gets its name, and verified on every read. Its modification time is that of its last use.
"""

import errno
import os
import threading
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import structlog

from gpulayer.core.disk.items import Item, Size
from gpulayer.core.disk.ranks import FOR_A_JOB
from gpulayer.files.atomic import replacing, sync_directory
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.trees import bundle
from gpulayer.model.trees.bundle import Group, Root, checked_digest, digest_of
from gpulayer.runtime.storage.room import Demand, MakeRoomInThread, fits, space_of

log = structlog.get_logger()

# How long a chunk that no live job needs stays after its last use, for reruns and for the next version of the code.
KEPT_SECONDS = 30 * 86400.0
# Protects an upload in progress, whose job has not been submitted yet.
RECENT_SECONDS = 900.0


class ChunksMissing(Exception):
    def __init__(self, digests: list[str]) -> None:
        self.digests = digests


class ChunkStore:
    def __init__(self, data_dir: Path, reserve_bytes: int = 0, make_room: MakeRoomInThread = fits) -> None:
        """`reserve_bytes` of the disk stay free for the Raft log and the replicas' output."""
        self.root = data_dir / "chunks"
        self._reserve_bytes = reserve_bytes
        self._make_room = make_room
        self._eviction = threading.Lock()

    def write(self, digest: str, content: bytes) -> None:
        """Raises InvalidRequest if the content has another digest, and OSError."""
        if digest_of(content) != digest:
            raise InvalidRequest(f"the content of chunk {digest[:12]} does not match its digest", hint="send it again")
        self.require_space(len(content))
        self.root.mkdir(mode=0o700, exist_ok=True)
        with replacing(self.root / digest) as file:
            file.write(content)

    def require_space(self, size: int, is_upload: bool = False) -> None:
        """A replica may start from the node's reserve, but a new bundle must leave it free."""
        reserve = space_of(self.root.parent, self._reserve_bytes).room_bytes if is_upload else self._reserve_bytes
        demand = Demand(path=self.root.parent, size_bytes=size, reserve_bytes=reserve, up_to=FOR_A_JOB)
        if not self._make_room(demand):
            raise OSError(errno.ENOSPC, "the disk is full, or would have less than its reserve left")

    def read(self, digest: str) -> bytes:
        """Return a verified chunk. A corrupt one is deleted. Raises ChunksMissing."""
        path = self.root / checked_digest(digest)
        try:
            with open(path, "rb") as file:
                content = file.read(bundle.CHUNK_BYTES)
            if digest_of(content) == digest:
                return content
        except FileNotFoundError:
            raise ChunksMissing([digest]) from None
        except OSError as error:
            if error.errno != errno.EIO:
                raise
        log.warning("chunk.corrupt", digest=digest)
        path.unlink(missing_ok=True)
        raise ChunksMissing([digest])

    def manifest(self, digest: str) -> tuple[tuple[str, ...], list[Group]]:
        """Return a bundle's pages and its validated groups. Raises ChunksMissing or InvalidRequest."""
        pages = bundle.decoded(self.read(digest), Root).pages
        if absent := [page for page in pages if not (self.root / page).exists()]:
            raise ChunksMissing(absent)
        groups: list[Group] = []
        size = 0
        for page in pages:
            content = self.read(page)
            if (size := size + len(content)) > bundle.MANIFEST_BYTES_MAX:
                raise bundle.malformed(f"its manifest exceeds {bundle.MANIFEST_BYTES_MAX} bytes")
            groups += bundle.decoded(content, tuple[Group, ...])
        bundle.validate(groups)
        return pages, groups

    def missing(self, digest: str, needs_space: bool = False, is_upload: bool = False) -> list[str]:
        """Return the chunks to get next: the root, pages or data. If there are none, the bundle is durable here.

        Marks the bundle's chunks as used. With `needs_space`, raises OSError unless all the missing data would fit.
        """
        try:
            sizes = self.chunks_of(digest)
        except ChunksMissing as error:
            return error.digests
        absent = [each for each in sizes if not self._touch(each)]
        if absent and needs_space:
            self.require_space(sum(sizes[each] for each in absent), is_upload)
        for directory in () if absent else (self.root, self.root.parent):
            sync_directory(directory)
        return absent

    def verify(self, digest: str) -> int:
        """Read all of a bundle, which deletes its corrupt chunks. Returns the number of chunks known to be missing."""
        try:
            chunks = self.chunks_of(digest)
        except ChunksMissing as error:
            return len(error.digests)
        missing = 0
        for each in chunks:
            try:
                self.read(each)
            except ChunksMissing:
                missing += 1
        return missing

    def chunks_of(self, digest: str) -> dict[str, int]:
        """Return a bundle's chunks with their sizes. The manifest's chunks count as 0."""
        pages, groups = self.manifest(digest)
        sizes = dict.fromkeys((digest, *pages), 0)
        for group in groups:
            for chunk, offset in zip(group.chunks, range(0, group.size, bundle.CHUNK_BYTES), strict=False):
                sizes[chunk] = min(group.size - offset, bundle.CHUNK_BYTES)
        return sizes

    def _touch(self, digest: str) -> bool:
        with self._eviction, suppress(FileNotFoundError):
            os.utime(f"{self.root}/{digest}")
            return True
        return False

    def items(self, needed: Iterable[str] | None, now_utc: float) -> list[Item]:
        """List the chunks for the disk budget. Without `needed`, a live job may need any bundle."""
        in_use: set[str] = set()
        for digest in needed or ():
            with suppress(ChunksMissing, InvalidRequest, OSError):  # this node is not one of the bundle's holders
                in_use.update(self.chunks_of(digest))
        found = []
        for path in self.root.glob("*"):
            with suppress(OSError):
                about = path.stat()
                is_recent = abs(now_utc - about.st_mtime) <= RECENT_SECONDS
                item = Item(
                    store="bundles",
                    name=path.name,
                    kind="in_use" if needed is None or path.name in in_use or is_recent else "unused_bundle",
                    size=Size(max(about.st_size, about.st_blocks * 512), 1),
                    used_at_utc=about.st_mtime,
                    expires_at_utc=about.st_mtime + KEPT_SECONDS,
                )
                found.append(item)
        return found

    def remove(self, item: Item) -> None:
        """Remove a chunk, unless it has been used since it was listed."""
        with self._eviction, suppress(OSError):
            if os.stat(self.root / item.name).st_mtime == item.used_at_utc:
                os.unlink(self.root / item.name)
