"""Keep the packs of a store (store.py). Blocks, may raise OSError, and threads may share it.

A pack's blob is only its index. Its files are in the directory of each set that has it, and a peer's request puts the
pack together again. While a set arrives, that directory is sets/KEY.arriving.
"""

import os
import threading
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path

import msgspec

from gpulayer.model.errors import InvalidRequest
from gpulayer.model.trees.packs import INDEX_BYTES_MAX, digest_of, files_in
from gpulayer.model.trees.weights import File, Manifest, Pack
from gpulayer.runtime.weights import pack_files

# Unwritten data delays the next fsync of the Raft log on the same disk.
SYNC_BYTES = 32 * 2**20
_BUFFER_BYTES = 2**18


class PackStore:
    def __init__(self, root: Path) -> None:
        self._root = root
        self.staged: dict[str, dict[str, Pack]] = {}
        """By key and digest, the packs that have been verified in the directory of an arriving set."""
        self._unsynced_bytes = 0
        self._syncing = threading.Lock()

    def stage_of(self, key: str) -> Path:
        return self._root / "sets" / f"{key}.arriving"

    def files_of(self, digest: str) -> list[File] | None:
        """Return the files of a stored pack, or None if its index is missing or damaged."""
        index = self._index(digest)
        return msgspec.json.decode(index, type=list[File]) if digest_of(index) == digest else None

    def _index(self, digest: str) -> bytes:
        with suppress(FileNotFoundError), open(self._root / "blobs" / digest, "rb") as file:
            return file.read(min(os.fstat(file.fileno()).st_size, INDEX_BYTES_MAX))
        return b""

    def accept(self, pack: Pack, key: str, path: Path, check: Callable[[], None]) -> bool:
        """Unpack `path` for an arriving set, delete it, and return whether it was right."""
        with open(path, "rb", buffering=_BUFFER_BYTES) as stream:
            index = stream.readline(INDEX_BYTES_MAX)
            files = files_in(index, pack)
            is_good = files is not None and pack_files.unpack(stream, files, self.stage_of(key), check)
        if is_good:
            # Peers are still reading `path`, so the index gets a file of its own.
            (new := self._root / "partial" / f"{key}.{pack.digest}.{threading.get_ident()}").write_bytes(index)
            new.replace(self._root / "blobs" / pack.digest)
            self.staged.setdefault(key, {})[pack.digest] = pack
        path.unlink()
        self._sync_now_and_then(pack.disk_bytes)
        return is_good

    def adopt(self, pack: Pack, key: str, sources: Iterable[Path], check: Callable[[], None]) -> bool:
        """Return whether the arriving set has the pack, from an earlier try or else linked from one of `sources`."""
        if (files := files_in(self._index(pack.digest), pack)) is None:
            return False
        stage = self.stage_of(key)
        for source in (stage, *sources):
            if pack_files.are_intact(files, source, check):
                with suppress(FileNotFoundError):  # that set has just been removed
                    if source != stage:
                        pack_files.link(files, source, stage)
                    self.staged.setdefault(key, {})[pack.digest] = pack
                    return True
        return False

    def _sync_now_and_then(self, written_bytes: int) -> None:
        """Only one thread waits for the disk, which other programs may keep busy for long."""
        self._unsynced_bytes += written_bytes
        if self._unsynced_bytes >= SYNC_BYTES and self._syncing.acquire(blocking=False):
            try:
                self._unsynced_bytes = 0
                pack_files.sync_file_system(self._root)
            finally:
                self._syncing.release()

    def seal(self, manifest: Manifest) -> None:
        """Complete the directory of an arriving set whose packs and blobs are all here, and make it durable."""
        stage = self.stage_of(manifest.key)
        for file in manifest.files:
            (stage / file.path).parent.mkdir(parents=True, exist_ok=True)
            (stage / file.path).unlink(missing_ok=True)
            os.link(self._root / "blobs" / file.digest, stage / file.path)
        directories = [(parent, len(names)) for parent, _, names in os.walk(stage)]
        if sum(count for _, count in directories) != len(manifest.files) + sum(each.files for each in manifest.packs):
            raise InvalidRequest("weights: two packs list the same path", hint="upload with gpulayer's client")
        for parent, _ in directories:
            os.chmod(parent, 0o555)
        pack_files.sync_file_system(stage)
