"""Store a node's weights. All methods block and may raise OSError, and threads may share the store.

weights/blobs/DIGEST      each content once, verified
weights/partial/DIGEST    the beginning of a content that is being fetched
weights/partial/KEY.*     the same, but only for one set, and not served to peers
weights/sets/KEY/         what a job sees: hard links to blobs, and the files of its packs (pack_store.py)
weights/sets/KEY.json     the manifest, written last. Its modification time is that of the last use.

A *set* is the files of one model or data set, and its *manifest* lists them with their digests. A *pack* stands for
many small files. For example, a model is fetched: `demand` says how much disk space it needs, each file grows in
partial/ and then becomes a blob, and last the set is linked. A second revision fetches only the files that differ.

A *part* is a file or a pack. An *arriving* set is being fetched (fetcher.py), and is *admitted* once disk space has
been made for it. An *environment* is a set of installed packages, which has no parts. A *neighbour* is the data
directory's other store (neighbours.py). The `check` arguments raise an exception if the caller has been cancelled.
"""

import hashlib
import os
import shutil
import stat
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from importlib import resources
from pathlib import Path
from secrets import token_hex

import msgspec
import structlog
from msgspec import Struct
from msgspec.structs import replace

from gpulayer.core.disk.budget import Shortage
from gpulayer.core.disk.items import Store
from gpulayer.core.disk.ranks import FOR_A_GUESS, FOR_A_JOB
from gpulayer.core.serving.environments import is_for_embeddings
from gpulayer.files.atomic import atomic_write, sync_directory
from gpulayer.model.trees.weights import SETS_PER_NODE_MAX, File, Manifest, Pack, parse_reference
from gpulayer.model.units import format_bytes
from gpulayer.runtime.storage.removal import remove_tree
from gpulayer.runtime.storage.room import Demand, space_of
from gpulayer.runtime.weights.neighbours import neighbours_of
from gpulayer.runtime.weights.pack_files import are_intact, are_unchanged, hasher_of
from gpulayer.runtime.weights.pack_store import PackStore
from gpulayer.runtime.weights.protection import protect_set

log = structlog.get_logger()

# A copy that is made in advance leaves this part of the disk free.
SPARE_FREE_SHARE = 0.1
# A check of a set's packed files holds this long for each of them, so that an array's tasks do not all repeat it.
CHECKED_SECONDS_PER_FILE = 0.001
_READ_BYTES = 2**20
_STORES: tuple[Store, ...] = ("weights", "uploads")


class Stored(Struct, frozen=True, kw_only=True):
    manifest: Manifest
    modified_ns: tuple[int, ...] = ()
    """For each file, when it was verified. A job that runs as the daemon's user could write to it."""
    environment_bytes: int = 0
    sealed_ns: int = 0
    """No file of its packs was modified after this time."""

    @property
    def blobs(self) -> Mapping[str, int]:
        if self.manifest.parts and not self.environment_bytes:
            return self.manifest.blobs
        return self.manifest.blobs | {self.manifest.key: self.environment_bytes}


def hash_file(path: Path, digest: str, size: int, check_cancelled: Callable[[], None]) -> hashlib._Hash:
    hasher = hasher_of(digest, size)
    buffer = memoryview(bytearray(_READ_BYTES))
    with open(path, "rb", buffering=0) as file:
        while count := file.readinto(buffer):
            check_cancelled()
            hasher.update(buffer[:count])
    return hasher


class WeightStore:
    def __init__(self, root: Path, *, bytes_max: int | None = None, reserve_bytes: int = 0) -> None:
        """`reserve_bytes` is storage.free_min, from which the node's reserve follows (core/disk/levels.py)."""
        self.root = root
        self._bytes_max = bytes_max
        self._reserve_bytes = reserve_bytes
        self.sets: Mapping[str, Stored] = dict(self._read_sets())
        """Replaced as a whole, so that the event loop reads it without the lock."""
        self._arriving: dict[object, Manifest] = {}
        self._admitted: set[object] = set()
        """The arrivals for which room has been made."""
        self.lock = threading.RLock()
        self.packs = PackStore(root)
        self._sealing = threading.Lock()
        self._sweeping = threading.Lock()
        self._checked_at: dict[str, float] = {}
        self._verified: tuple[object, set[tuple[str, int, int]]] = None, set()
        """The digest, the size and the time of every file of `sets`, as of the first item."""

    def _read_sets(self) -> Iterator[tuple[str, Stored]]:
        for path in self.root.glob("sets/*.json"):
            try:
                yield path.stem, msgspec.json.decode(path.read_bytes(), type=Stored)
            except (OSError, ValueError) as error:
                log.warning("weights.unreadable", path=str(path), reason=str(error))

    def directory(self, key: str) -> Path:
        return self.root / "sets" / key

    def unpacked(self, key: str) -> Path:
        """Return where the contents of a set's archives wait for `commit`."""
        return self.root / "sets" / f"{key}.unpacked"

    def blob(self, digest: str) -> Path:
        return self.root / "blobs" / digest

    def partial(self, name: str) -> Path:
        return self.root / "partial" / name

    def is_arriving(self, digest: str) -> bool:
        return any(file.digest == digest for each in list(self._arriving.values()) for file in each.parts)

    def bytes_of(self, manifest: Manifest) -> int:
        """Return how much of a set is here."""
        return sum(map(self._bytes_here, {each.digest: each for each in manifest.parts}.values()))

    def _bytes_here(self, part: File) -> int:
        if stored := _size(self.blob(part.digest)):
            return part.size if isinstance(part, Pack) else stored
        return _size(self.partial(part.digest))

    def directories_with(self, digest: str) -> list[Path]:
        """Return the directories that have the files of a pack. There are none for any other digest."""
        complete = (
            key for key, each in self.sets.items() if any(pack.digest == digest for pack in each.manifest.packs)
        )
        arriving = (key for key, packs in self.packs.staged.copy().items() if digest in packs)
        return [*map(self.directory, complete), *map(self.packs.stage_of, arriving)]

    def installed_bytes(self, key: str) -> int:
        """Return how much an installation has written so far, into its directory and the cache beside it."""
        sizes: dict[int, int] = {}  # by inode, because the two share files
        for top in self.root.glob(f"sets/{key}*"):
            for parent, _, names in os.walk(top):
                for name in names:
                    with suppress(OSError):
                        found = os.lstat(f"{parent}/{name}")
                        sizes[found.st_ino] = found.st_size
        return sum(sizes.values())

    def read(self, file: File, start: int, end: int) -> bytes:
        with open(self.blob(file.digest), "rb") as content:
            content.seek(start)
            return content.read(end - start)

    def used_at_utc(self, key: str) -> float:
        with suppress(OSError):
            return os.stat(f"{self.directory(key)}.json").st_mtime
        return 0.0

    # --- adding -----------------------------------------------------------------------------------------------------

    @contextmanager
    def arriving(self, manifest: Manifest) -> Iterator[None]:
        """Keep a set's blobs, and the room that is made for it, while it is fetched. This does not block."""
        self._arriving[token := object()] = manifest
        try:
            yield
        finally:
            del self._arriving[token]
            self._admitted.discard(token)
            if not any(each.key == manifest.key for each in self._arriving.values()):
                self.packs.staged.pop(manifest.key, None)

    def adopt(self, file: File, manifest: Manifest, hub_cache: Path | None, check: Callable[[], None]) -> bool:
        """Return whether a verified blob is here, after trying another set's, a neighbour's and the hub's cache."""
        if isinstance(file, Pack):
            # The set's own directory is still there if only some of its files have changed.
            sources = (self.directory(manifest.key), *self.directories_with(file.digest))
            return self.packs.adopt(file, manifest.key, sources, check)
        blob = self.blob(file.digest)
        reference = parse_reference(manifest.reference)
        if blob.exists():
            if self._is_known_good(file.digest) or self._has_digest(blob, file, check):
                return True
            self.discard(file.digest)
        places = [store / "blobs" for store in neighbours_of(self.root)]
        if hub_cache is not None and reference.scheme == "hf":
            name = reference.name if reference.is_data_set else f"models/{reference.name}"
            places.append(hub_cache / name.replace("/", "--") / "blobs")
        for place in places:
            with suppress(FileNotFoundError):  # its owner has just deleted it
                if self._take(place / file.digest, file, manifest, check):
                    return True
        return False

    def _take(self, cached: Path, file: File, manifest: Manifest, check: Callable[[], None]) -> bool:
        """Make a blob of a file outside the store, if it has the right content."""
        if _size(cached) != file.size or not os.access(cached, os.R_OK) or not self._has_digest(cached, file, check):
            return False
        found = cached.stat()
        # A link shares the owner and the mode, and must be safe for jobs of any account.
        if found.st_uid == os.geteuid() and found.st_mode & 0o026 == 0o004:
            with suppress(OSError):
                os.link(cached.resolve(), self.blob(file.digest))
                return True
        shutil.copyfile(cached, path := self.partial(f"{manifest.key}.{file.digest}"))
        return self.accept(file, manifest, path, check)

    def accept(
        self, file: File, manifest: Manifest, path: Path, check: Callable[[], None], digest: str | None = None
    ) -> bool:
        """Make `path` a blob if it has the right content, and otherwise delete it. `digest` saves reading it."""
        if isinstance(file, Pack):
            return self.packs.accept(file, manifest.key, path, check)
        if not (digest == file.digest if digest else self._has_digest(path, file, check)):
            path.unlink()
            return False
        with open(path, "rb") as content:
            os.fchmod(content.fileno(), 0o444)
            os.fsync(content.fileno())
        with self.lock:
            if self._is_known_good(file.digest):
                path.unlink()  # other sets link to the existing one
            else:
                path.replace(self.blob(file.digest))
        return True

    def _has_digest(self, path: Path, file: File, check: Callable[[], None]) -> bool:
        return _size(path) == file.size and hash_file(path, file.digest, file.size, check).hexdigest() == file.digest

    def _is_known_good(self, digest: str) -> bool:
        sets = self.sets
        (as_of, verified) = self._verified
        if as_of is not sets:
            files = (zip(each.manifest.files, each.modified_ns, strict=True) for each in sets.values())
            verified = {(file.digest, file.size, at) for each in files for file, at in each}
            self._verified = sets, verified
        with suppress(OSError):
            found = self.blob(digest).stat()
            return (digest, found.st_size, found.st_mtime_ns) in verified
        return False

    def commit(self, manifest: Manifest) -> None:
        """Add a set whose parts are verified, or whose environment has been installed into its directory."""
        if manifest.packs:
            with self._sealing:
                if manifest.key not in self.sets:
                    self._commit_packed(manifest)
            return
        with self.lock:
            if manifest.key not in self.sets:
                self._add(Stored(manifest=manifest, environment_bytes=self._build_directory(manifest)))

    def _commit_packed(self, manifest: Manifest) -> None:
        directory = self.directory(manifest.key)
        stage = self.packs.stage_of(manifest.key)
        try:
            self.packs.seal(manifest)  # outside the lock, because it waits for the disk
        except BaseException:
            self._put_aside(stage)  # the next try could not write into it
            raise
        with self.lock:
            self._put_aside(directory)
            stage.rename(directory)
            self._checked_at[manifest.key] = time.monotonic()
            # The file system's own clock, which has set the times of the files.
            self._add(Stored(manifest=manifest, sealed_ns=directory.stat().st_ctime_ns))

    def _add(self, stored: Stored) -> None:
        times = tuple(self.blob(file.digest).stat().st_mtime_ns for file in stored.manifest.files)
        stored, key = replace(stored, modified_ns=times), stored.manifest.key
        sync_directory(self.root / "blobs")
        atomic_write(Path(f"{self.directory(key)}.json"), msgspec.json.encode(stored))
        self.sets = {**self.sets, key: stored}

    def _build_directory(self, manifest: Manifest) -> int:
        """Make the read-only directory of a set without packs. Return the size of what is not in blobs."""
        directory = self.directory(manifest.key)
        if manifest.files:
            remove_tree(directory)
            with suppress(FileNotFoundError):
                self.unpacked(manifest.key).rename(directory)
        size = sum(os.lstat(f"{parent}/{name}").st_size for parent, _, names in os.walk(directory) for name in names)
        for file in manifest.files:
            (directory / file.path).parent.mkdir(parents=True, exist_ok=True)
            os.link(self.blob(file.digest), directory / file.path)
        for parent, _, _ in os.walk(directory):
            os.chmod(parent, 0o555)
            if manifest.files:
                sync_directory(Path(parent))
        return size

    # --- using and removing -----------------------------------------------------------------------------------------

    def use(self, key: str) -> bool:
        """Mark a set as used, protect it, and return whether it is intact. One whose files have changed is removed."""
        if (stored := self.sets.get(key)) is None:
            return False
        is_intact = self.directory(key).is_dir() and self._has_unchanged_packs(stored)
        # An environment links to its interpreter, which may have gone with an earlier installation of gpulayer.
        python = self.directory(key) / "bin/python"
        is_intact &= os.path.exists(python) or not os.path.islink(python)
        for file, modified_ns in zip(stored.manifest.files, stored.modified_ns, strict=True):
            try:
                found = os.stat(self.directory(key) / file.path)
                is_intact &= (found.st_size, found.st_mtime_ns) == (file.size, modified_ns)
            except FileNotFoundError, NotADirectoryError:
                is_intact = False
        if is_intact:
            with suppress(OSError):
                os.utime(f"{self.directory(key)}.json")
                protect_set(self.directory(key))
            if is_for_embeddings(stored.manifest.reference.removeprefix("env://")):
                self.refresh_script(key, "embedding_server.py")  # an earlier copy may lack an option of the job
        else:
            log.warning("weights.changed", weights=stored.manifest.reference)
            self._forget(key)  # its intact blobs are used again
        return is_intact

    def refresh_script(self, key: str, name: str) -> None:
        """Replace an environment's copy of one of our scripts if it differs, because a node installs it only once.

        If that fails, as on a full disk, the job starts with the old copy.
        """
        directory = self.directory(key)
        script = directory / name
        try:
            wanted = (resources.files(__package__) / name).read_bytes()
            with self.lock:
                if not script.exists() or script.read_bytes() == wanted:
                    return
                mode = stat.S_IMODE(directory.stat().st_mode)
                directory.chmod(mode | stat.S_IWUSR)  # see protection.py
                try:
                    atomic_write(script, wanted, 0o644)
                finally:
                    directory.chmod(mode)
        except OSError as error:
            log.warning("weights.script_outdated", path=str(script), reason=str(error))

    def _has_unchanged_packs(self, stored: Stored) -> bool:
        key = stored.manifest.key
        packs = stored.manifest.packs
        holds_seconds = CHECKED_SECONDS_PER_FILE * sum(each.files for each in packs)
        if not packs or time.monotonic() < self._checked_at.get(key, -holds_seconds) + holds_seconds:
            return True
        self._checked_at[key] = time.monotonic()
        listed = (self.packs.files_of(each.digest) for each in packs)
        return all(files and are_unchanged(files, self.directory(key), stored.sealed_ns) for files in listed)

    def verify(self, digest: str) -> None:
        """Read a blob or a pack that a peer found corrupt or missing, and discard it if that is so."""
        for key, each in self.sets.items():
            if any(pack.digest == digest for pack in each.manifest.packs):
                listed = self.packs.files_of(digest)
                if listed is None or not are_intact(listed, self.directory(key), lambda: None):
                    log.warning("weights.corrupt", digest=digest)
                    self._forget(key)
        files = (file for each in self.sets.values() for file in each.manifest.files if file.digest == digest)
        if (file := next(files, None)) is not None and not self._has_digest(self.blob(digest), file, lambda: None):
            self.discard(digest)

    def discard(self, digest: str) -> None:
        log.warning("weights.corrupt", digest=digest)
        with self.lock:
            for key in [key for key, each in self.sets.items() if digest in each.blobs]:
                self._forget(key)
            self.blob(digest).unlink(missing_ok=True)

    def _forget(self, key: str) -> None:
        """Stop offering a set. Its directory stays for the replicas that are using it."""
        with self.lock:
            self.sets = {other: each for other, each in self.sets.items() if other != key}
            Path(f"{self.directory(key)}.json").unlink(missing_ok=True)
            self._checked_at.pop(key, None)

    def remove(self, key: str) -> None:
        """Remove a set. The files of its packs stay on the disk until `sweep`."""
        with self.lock:
            stored = self.sets.get(key)
            self._forget(key)
            if stored is not None and stored.manifest.packs:
                self._put_aside(self.directory(key))
            remove_tree(self.directory(key))
            for digest in set(stored.blobs if stored else ()) - self._live_blobs():
                self.blob(digest).unlink(missing_ok=True)

    def _put_aside(self, directory: Path) -> None:
        with suppress(FileNotFoundError):
            directory.rename(directory.with_name(f"removed-{token_hex(8)}"))

    def sweep(self) -> None:
        """Delete the directories that were put aside. That can take minutes, so the caller must not hold the lock."""
        with self._sweeping:
            for directory in self.root.glob("sets/removed-*"):
                remove_tree(directory)

    def _live_blobs(self) -> set[str]:
        manifests = (*(each.manifest for each in self.sets.values()), *list(self._arriving.values()))
        return {file.digest for each in manifests for file in each.parts}

    # --- room -------------------------------------------------------------------------------------------------------

    @property
    def has_limit(self) -> bool:
        return self._bytes_max is not None

    def arriving_blobs(self) -> set[str]:
        return {digest for each in list(self._arriving.values()) for digest in each.blobs}

    def names_in_use(self) -> set[str]:
        """Return the keys and the digests that belong to a complete or an arriving set."""
        return {*(each.key for each in list(self._arriving.values())), *self.sets, *self._live_blobs()}

    def prepare(self) -> None:
        for directory in (self.root, *(self.root / name for name in ("blobs", "partial", "sets"))):
            directory.resolve().mkdir(mode=0o700, parents=True, exist_ok=True)

    def demand(self, manifest: Manifest, *, is_required: bool, extra_bytes: int = 0) -> tuple[Demand, str]:
        """Return the room that an arriving set needs beside those that already have room, and what to say without it.

        `extra_bytes` may be negative, to leave out transfers that could be stopped.
        """
        self.prepare()
        # What the set still lacks, and what the other arriving sets lack. A content that both have counts once.
        arriving = [
            each for token, each in self._arriving.copy().items() if token in self._admitted or each.key == manifest.key
        ]
        parts = {part.digest: part for each in arriving for part in each.parts}
        left = {digest: self._bytes_lacking(part) for digest, part in parts.items()}
        missing = sum(left.pop(digest, 0) for digest in manifest.blobs) + extra_bytes
        of_others = sum(left.values())

        # The room is the disk's free space, unless a limit leaves less.
        space = space_of(self.root, self._reserve_bytes)
        reserve = max(space.room_bytes, 0 if is_required else int(space.total_bytes * SPARE_FREE_SHARE))
        if missing <= 0:
            reserve = 0  # other sets have all of its contents
        room = space.free_bytes - reserve - of_others
        where = "its disk"
        limits = []
        if self._bytes_max is not None:
            within_limit = self._bytes_max - self._used_bytes(arriving) - of_others
            room, where = min((room, where), (within_limit, "storage.weights_max"))
            if missing > within_limit:
                limits.append(Shortage(unit="bytes", amount=missing - within_limit, among=_STORES))
        if (surplus := len(self.sets) + len(arriving) - SETS_PER_NODE_MAX) > 0:
            limits.append(Shortage(unit="count", amount=surplus, among=_STORES))

        up_to = FOR_A_JOB if is_required else FOR_A_GUESS
        demand = Demand(
            path=self.root, size_bytes=missing + of_others, reserve_bytes=reserve, up_to=up_to, limits=tuple(limits)
        )
        if missing <= room:
            return demand, f"jobs need all its {SETS_PER_NODE_MAX} sets"
        return demand, f"it needs {format_bytes(missing)}, and {where} leaves {format_bytes(max(0, room))}"

    def _used_bytes(self, arriving: list[Manifest]) -> int:
        """Return what counts towards `storage.weights_max`: the contents, the environments and the packs' files."""
        used = sum(_size(path) for name in ("blobs", "partial") for path in (self.root / name).iterdir())
        used += sum(each.environment_bytes for each in self.sets.values())
        manifests = [*(each.manifest for each in self.sets.values()), *arriving]
        for pack in {pack for manifest in manifests for pack in manifest.packs}:
            if index_bytes := _size(self.blob(pack.digest)):  # the index is a blob, and is counted above
                used += pack.disk_bytes - index_bytes
        return used

    def _bytes_lacking(self, part: File) -> int:
        lacking = part.size - self._bytes_here(part)
        return lacking + part.disk_bytes - part.size if lacking and isinstance(part, Pack) else lacking

    def admit(self, manifest: Manifest) -> None:
        """Count an arriving set against the room of later ones. This does not block."""
        self._admitted.update(token for token, each in self._arriving.items() if each.key == manifest.key)


def _size(path: Path) -> int:
    try:
        return path.stat().st_size
    except OSError:
        return 0
