"""Define the SQLite file of the Raft log, verify it on opening, and write to it.

All functions block. Only the writer thread of raft_store.py uses this module.
"""

import errno
import os
import re
import sqlite3
import time
import zlib
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from gpulayer.files.atomic import sync_directory
from gpulayer.model.errors import StorageFailed
from gpulayer.model.ids import NodeId
from gpulayer.runtime.failpoints import failpoint
from gpulayer.runtime.storage.ack_watermark import Watermark, WatermarkFile
from gpulayer.runtime.storage.data_dir import RESTORE_HINT
from gpulayer.runtime.storage.sqlite_file import ensure_schema

FORMAT = 1
# "gplL" in the file header, so that no other database is mistaken for a Raft log.
APPLICATION_ID = 0x67706C4C
# The WAL is checkpointed when the store is idle, or at the latest at this size. The file is then overwritten, which
# syncs faster than a file that grows.
WAL_BYTES_MAX = 4 * 1024 * 1024
# Free space for one transaction that stops or removes something; the rest of the reserve serves later ones.
ENDING_BYTES = 1024 * 1024
# Their locks and syncs are too weak for Raft. 9p and other FUSE file systems are usually local.
NETWORK_FILESYSTEMS = ("nfs", "nfs4", "cifs", "smb3", "smbfs", "fuse.sshfs")


# The exceptions that a failing disk causes.
BROKEN = (sqlite3.Error, OSError, MemoryError)

_SCHEMA = (
    "CREATE TABLE hard_state (one INTEGER PRIMARY KEY CHECK (one = 1), cluster_id TEXT NOT NULL, node_id TEXT NOT NULL,"
    " generation INTEGER NOT NULL, term INTEGER NOT NULL, voted_for TEXT, crc32 INTEGER NOT NULL)",
    'CREATE TABLE log ("index" INTEGER PRIMARY KEY, term INTEGER NOT NULL, kind TEXT NOT NULL, payload BLOB NOT NULL,'
    " crc32 INTEGER NOT NULL)",
    'CREATE TABLE snapshot ("index" INTEGER PRIMARY KEY, term INTEGER NOT NULL, crc32 INTEGER NOT NULL,'
    " complete INTEGER NOT NULL)",
    # A separate table, so that marking a snapshot complete does not rewrite its blob.
    'CREATE TABLE snapshot_blob ("index" INTEGER PRIMARY KEY, blob BLOB NOT NULL)',
)


class LogDamaged(StorageFailed):
    """The file is this node's log, but its contents are corrupt."""


class StoredEntry(Struct, frozen=True, kw_only=True):
    """One log entry, with an opaque payload."""

    index: int
    term: int
    kind: str
    payload: bytes


class HardState(Struct, frozen=True, kw_only=True):
    """Raft's persistent state. (generation, term) never decreases, and a term's vote never changes."""

    cluster_id: str
    generation: int = 0
    term: int
    voted_for: NodeId | None = None


class Recovered(Struct, frozen=True, kw_only=True):
    """The verified contents of the file. `snapshot` is (index, term, blob)."""

    hard_state: HardState | None = None
    snapshot: tuple[int, int, bytes] | None = None
    entries: tuple[StoredEntry, ...] = ()
    promised: Watermark | None = None
    """The acknowledged position, if the log ends before it."""


class LogStats(Struct, frozen=True, kw_only=True):
    first_index: int
    """0 if the log has no entries."""
    last_index: int
    """The index of the last entry, or of the snapshot if no entry follows it."""
    snapshot_index: int
    wal_bytes: int
    commits: int
    last_commit_seconds: float
    pending: int
    oldest_pending_seconds: float
    """The age of the oldest unfinished write, which reveals a stalled disk."""


class Write(Struct, frozen=True, kw_only=True):
    """Either an append (truncation, entries and hard state, applied atomically) or a snapshot."""

    entries: Sequence[StoredEntry] = ()
    hard_state: HardState | None = None
    truncate_from: int | None = None
    snapshot: tuple[int, int, bytes] | None = None
    keep_entries: int = 0

    @property
    def payload_bytes(self) -> int:
        return sum(len(entry.payload) for entry in self.entries)


class LogFile:
    """The database, used by one thread. Tracks the log's bounds in memory to validate writes."""

    def __init__(self, path: Path, node_id: NodeId, reserve_bytes: int, disk_free_min_bytes: int) -> None:
        self._path = path
        self._node_id = node_id
        self._reserve = path.parent / "reserve"
        self._reserve_bytes = reserve_bytes
        self._disk_free_min_bytes = disk_free_min_bytes
        self._db: sqlite3.Connection | None = None
        self._ends = _Bounds()
        self._watermark = WatermarkFile(path)
        self._commits = 0
        self._last_commit_seconds = 0.0
        self.wants_checkpoint = False
        self.disk_low = False

    def open(self) -> Recovered:
        _refuse_network(self._path)
        try:
            # Open the file directly first, because SQLite reports every errno as "unable to open".
            os.close(os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600))
            recovered = self._open()
            sync_directory(self._path.parent)
            self._check_disk()
        except sqlite3.Error as exc:
            self.abandon()
            raise _unusable(self._path, exc) from exc
        except OSError as exc:
            self.abandon()
            raise _cannot_open(self._path, exc) from exc
        except StorageFailed:
            self.abandon()
            raise
        return recovered

    def _open(self) -> Recovered:
        db = self._db = sqlite3.connect(self._path, isolation_level=None, timeout=0.0)
        # Exclusive from the first access, so that no -shm file is needed and no other process can interfere.
        db.execute("PRAGMA locking_mode=EXCLUSIVE")
        (journal_mode,) = db.execute("PRAGMA journal_mode=WAL").fetchone()
        if journal_mode != "wal":
            raise _damaged(self._path, f"cannot change its journal mode from {journal_mode} to wal")
        # Some SQLite builds default to NORMAL in WAL mode, which can lose commits.
        db.execute("PRAGMA synchronous=FULL")
        db.execute("PRAGMA wal_autocheckpoint=0")
        db.execute(f"PRAGMA journal_size_limit={WAL_BYTES_MAX}")
        db.execute("PRAGMA cell_size_check=ON")
        application_id, found = ensure_schema(db, _SCHEMA, APPLICATION_ID, FORMAT)
        if application_id != APPLICATION_ID:
            raise StorageFailed(
                f"{self._path} is not a gpulayer log (application id {application_id:#x})",
                hint="move that file away, or choose another directory with --data-dir",
            )
        if found != FORMAT:
            age = "a newer" if found > FORMAT else "an older"
            raise StorageFailed(
                f"{self._path} was written by {age} gpulayer (format {found}; this version reads {FORMAT})",
                hint="run that version, or start as a new node with --abandon-state",
            )
        (check,) = db.execute("PRAGMA quick_check(1)").fetchone()
        if check != "ok":
            raise _damaged(self._path, str(check).replace("\n", " "))
        # A killed daemon's last writes may exist only in the page cache. Sync them before they can be acknowledged.
        self.wants_checkpoint = True
        self.checkpoint()
        recovered = Recovered(
            hard_state=self._read_hard_state(db), snapshot=self._read_snapshot(db), entries=self._read_entries(db)
        )
        self._ends = self._checked_ends(recovered)
        self._watermark.open()
        promised = self._watermark.last
        here = self._ends.watermark
        is_shorter = promised.index > here.index or promised.term > here.term
        return replace(recovered, promised=promised) if is_shorter else recovered

    def _read_hard_state(self, db: sqlite3.Connection) -> HardState | None:
        row = db.execute("SELECT cluster_id, node_id, generation, term, voted_for, crc32 FROM hard_state").fetchone()
        if row is None:
            return None
        cluster_id, node_id, generation, term, voted_for, crc = row
        if crc != _crc_of_hard_state(*row[:5]):
            raise _damaged(self._path, "checksum mismatch in the hard state (term and vote)")
        if node_id != self._node_id:
            raise StorageFailed(
                f"{self._path} belongs to node {node_id}, but this is node {self._node_id}",
                hint="put each node's log back into its own data directory",
            )
        return HardState(cluster_id=cluster_id, generation=generation, term=term, voted_for=voted_for)

    def _read_snapshot(self, db: sqlite3.Connection) -> tuple[int, int, bytes] | None:
        row = db.execute(
            'SELECT snapshot."index", term, crc32, blob FROM snapshot LEFT JOIN snapshot_blob'
            ' ON snapshot_blob."index" = snapshot."index" WHERE complete = 1 ORDER BY snapshot."index" DESC LIMIT 1'
        ).fetchone()
        if row is None:
            return None
        index, term, crc, blob = row
        if not isinstance(blob, bytes) or crc != _crc(blob, index, term):
            raise _damaged(self._path, f"checksum mismatch in the snapshot at index {index}")
        return index, term, blob

    def _read_entries(self, db: sqlite3.Connection) -> tuple[StoredEntry, ...]:
        entries: list[StoredEntry] = []
        for index, term, kind, payload, crc in db.execute(
            'SELECT "index", term, kind, payload, crc32 FROM log ORDER BY "index"'
        ):
            if not isinstance(payload, bytes) or crc != _crc(payload, index, term, kind):
                raise _damaged(self._path, f"checksum mismatch in entry {index}")
            if entries and index != entries[-1].index + 1:
                raise _damaged(self._path, f"entry {entries[-1].index + 1} is missing")
            entries.append(StoredEntry(index=index, term=term, kind=kind, payload=payload))
        return tuple(entries)

    def _checked_ends(self, recovered: Recovered) -> _Bounds:
        entries = recovered.entries
        snapshot_index = 0
        if recovered.snapshot is not None:
            snapshot_index, snapshot_term, _ = recovered.snapshot
            if entries and not entries[0].index <= snapshot_index + 1 <= entries[-1].index + 1:
                span = f"entries {entries[0].index} to {entries[-1].index}"
                raise _damaged(self._path, f"{span} are not contiguous with the snapshot at index {snapshot_index}")
            for entry in entries[max(0, snapshot_index - entries[0].index) :][:1] if entries else ():
                if entry.index == snapshot_index and entry.term != snapshot_term:
                    raise _damaged(self._path, f"entry {entry.index} and the snapshot have different terms")
        elif entries and entries[0].index != 1:
            raise _damaged(self._path, f"entries 1 to {entries[0].index - 1} are missing, and there is no snapshot")
        return _Bounds(
            first=entries[0].index if entries else 0,
            last=entries[-1].index if entries else snapshot_index,
            snapshot=snapshot_index,
            hard_state=recovered.hard_state,
        )

    def write(self, batch: Sequence[Write]) -> list[StorageFailed | ValueError | None]:
        """Commit the valid writes of a batch in one transaction. Return an error or None for each write."""
        self._check_disk()
        ends = self._ends
        answers: list[StorageFailed | ValueError | None] = []
        accepted: list[tuple[Write, _Bounds]] = []
        if self.disk_low:
            self._make_room_to_end()
        for write in batch:
            try:
                before, ends = ends, ends.after(write)
            except ValueError as error:
                answers.append(error)
                continue
            accepted.append((write, before))
            answers.append(None)
        if accepted:
            started = time.monotonic()
            self._commit(accepted, ends)
            self._last_commit_seconds = time.monotonic() - started
            self._commits += 1
            self.wants_checkpoint = True
            if self._wal_bytes() > WAL_BYTES_MAX:
                self.checkpoint()
        return answers

    def _commit(self, accepted: list[tuple[Write, _Bounds]], ends: _Bounds) -> None:
        db = self._connection
        failpoint("log.before_begin")
        db.execute("BEGIN IMMEDIATE")
        failpoint("log.after_begin")
        for write, before in accepted:
            if write.snapshot is not None:
                ends = self._put_snapshot(db, *write.snapshot, write.keep_entries, ends)
            else:
                self._put_append(db, write, before)
        failpoint("log.before_commit")
        if ends.last < self._watermark.last.index:
            self._watermark.write(ends.watermark)
        db.execute("COMMIT")
        failpoint("log.after_commit")
        self._ends = ends
        self._watermark.write(ends.watermark)

    def _put_append(self, db: sqlite3.Connection, write: Write, before: _Bounds) -> None:
        if write.hard_state is not None and write.hard_state != before.hard_state:
            hard = write.hard_state
            row = (hard.cluster_id, self._node_id, hard.generation, hard.term, hard.voted_for)
            db.execute(
                "INSERT OR REPLACE INTO hard_state VALUES (1, ?, ?, ?, ?, ?, ?)", (*row, _crc_of_hard_state(*row))
            )
            failpoint("log.after_hard_state")
        if write.truncate_from is not None and write.truncate_from <= before.last:
            db.execute('DELETE FROM log WHERE "index" >= ?', (write.truncate_from,))
            failpoint("log.after_truncate")
        db.executemany(
            "INSERT INTO log VALUES (?, ?, ?, ?, ?)",
            (
                (
                    entry.index,
                    entry.term,
                    entry.kind,
                    entry.payload,
                    _crc(entry.payload, entry.index, entry.term, entry.kind),
                )
                for entry in write.entries
            ),
        )
        failpoint("log.after_insert")

    def _put_snapshot(
        self, db: sqlite3.Connection, index: int, term: int, blob: bytes, keep_entries: int, ends: _Bounds
    ) -> _Bounds:
        failpoint("snapshot.before_blob")
        db.execute("INSERT OR REPLACE INTO snapshot VALUES (?, ?, ?, 0)", (index, term, _crc(blob, index, term)))
        db.execute("INSERT OR REPLACE INTO snapshot_blob VALUES (?, ?)", (index, blob))
        failpoint("snapshot.after_blob")
        db.execute('UPDATE snapshot SET complete = 1 WHERE "index" = ?', (index,))
        failpoint("snapshot.after_complete")
        db.execute('DELETE FROM snapshot WHERE "index" <> ?', (index,))
        db.execute('DELETE FROM snapshot_blob WHERE "index" <> ?', (index,))
        failpoint("snapshot.before_truncate")
        row = db.execute('SELECT term FROM log WHERE "index" = ?', (index,)).fetchone()
        continues = row == (term,) or (row is None and ends.last == index)
        db.execute('DELETE FROM log WHERE "index" <= ?', (index - keep_entries if continues else ends.last,))
        (first,) = db.execute('SELECT min("index") FROM log').fetchone()
        return _Bounds(
            first=first or 0, last=ends.last if continues else index, snapshot=index, hard_state=ends.hard_state
        )

    def idle(self) -> None:
        """Do idle work. Rechecks a low disk, because no further write may arrive to do so."""
        if self.disk_low:
            self._check_disk()
        self.checkpoint()

    def checkpoint(self) -> None:
        """Copy the WAL into the database. The next commit restarts the WAL, and cuts it to WAL_BYTES_MAX."""
        if not self.wants_checkpoint:
            return
        try:
            self._connection.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchone()
        except sqlite3.OperationalError as exc:
            # A full disk loses nothing: the data stays in the WAL until the next idle checkpoint.
            if exc.sqlite_errorcode != sqlite3.SQLITE_FULL:
                raise
            self._check_disk()
            return
        self.wants_checkpoint = False

    def refusal(self, *, ends_something: bool) -> StorageFailed | None:
        """Return an error if the disk is too full for a new write. Thread-safe.

        Writes that end something are allowed on a nearly full disk, so that the job that fills it can be stopped.
        """
        free = self._free_bytes()
        if not ends_something:
            return self._disk_full() if self._is_low(free) else None
        return self._disk_full() if free < ENDING_BYTES and not self._reserve.exists() else None

    def _check_disk(self) -> None:
        """Update `disk_low`, and create the reserve file if there is room. New work needs a reserve or room for one."""
        needed = self._disk_free_min_bytes + self._reserve_bytes
        if self._reserve_bytes and not self._reserve.exists() and self._free_bytes() > needed:
            self._take_reserve()
        self.disk_low = self._is_low(self._free_bytes())

    def _is_low(self, free: int) -> bool:
        needed = self._disk_free_min_bytes
        return free < needed or (free < needed + self._reserve_bytes and not self._reserve.exists())

    def _make_room_to_end(self) -> None:
        """Release the reserve file, but only once the disk has no room for another transaction."""
        if self._free_bytes() < ENDING_BYTES:
            with suppress(FileNotFoundError):
                self._reserve.unlink()

    def _take_reserve(self) -> None:
        with suppress(FileExistsError):
            fd = os.open(self._reserve, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
            try:
                os.posix_fallocate(fd, 0, self._reserve_bytes)
            except OSError:
                self._reserve.unlink()  # no space, or unsupported; the reserve is best effort
            finally:
                os.close(fd)

    def _free_bytes(self) -> int:
        found = os.statvfs(self._path.parent)
        return found.f_bavail * found.f_frsize

    def _disk_full(self) -> StorageFailed:
        return StorageFailed(
            f"the disk of {self._path} is almost full: {self._free_bytes() // 2**20} MiB free,"
            f" {self._disk_free_min_bytes // 2**20} MiB needed; nothing was written",
            hint="free up disk space, or move the data directory to a larger disk",
            code="disk_full",
        )

    def stats(self, *, pending: int, oldest_pending_seconds: float) -> LogStats:
        """Return statistics. Thread-safe, because each value is read atomically."""
        ends = self._ends
        return LogStats(
            first_index=ends.first,
            last_index=ends.last,
            snapshot_index=ends.snapshot,
            wal_bytes=self._wal_bytes(),
            commits=self._commits,
            last_commit_seconds=self._last_commit_seconds,
            pending=pending,
            oldest_pending_seconds=oldest_pending_seconds,
        )

    def _wal_bytes(self) -> int:
        try:
            return os.stat(f"{self._path}-wal").st_size
        except FileNotFoundError:
            return 0

    @property
    def _connection(self) -> sqlite3.Connection:
        assert self._db is not None
        return self._db

    def close(self) -> None:
        """Close the database, which makes SQLite run a final checkpoint."""
        self._connection.close()
        self._db = None
        self._watermark.close()

    def abandon(self) -> None:
        """Close without further writes to a failing disk. The next start recovers from the WAL."""
        self._watermark.close()
        db = self._db
        self._db = None
        if db is None:
            return
        with suppress(sqlite3.Error):
            db.setconfig(sqlite3.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE)
        with suppress(sqlite3.Error):
            db.close()


class _Bounds(Struct, frozen=True, kw_only=True):
    """The log's bounds and hard state, against which writes are validated."""

    first: int = 0
    last: int = 0
    snapshot: int = 0
    hard_state: HardState | None = None

    @property
    def watermark(self) -> Watermark:
        return Watermark(term=self.hard_state.term if self.hard_state is not None else 0, index=self.last)

    def after(self, write: Write) -> _Bounds:
        """Return the state after `write`, or raise ValueError. A snapshot's effect is computed when it is stored."""
        if write.snapshot is not None:
            index, term, blob = write.snapshot
            if index < max(1, self.snapshot) or term < 0 or type(blob) is not bytes:
                raise ValueError(f"invalid snapshot at index {index}; the current snapshot is at {self.snapshot}")
            return self
        last = self.last
        if write.truncate_from is not None:
            if write.truncate_from <= self.snapshot:
                raise ValueError(f"cannot truncate from {write.truncate_from}; the snapshot is at {self.snapshot}")
            last = min(last, write.truncate_from - 1)
        first = self.first if self.first <= last else 0
        term = 0
        for entry in write.entries:
            if entry.index != last + 1:
                raise ValueError(f"entry {entry.index} cannot follow entry {last}")
            if entry.term < term or type(entry.payload) is not bytes:
                raise ValueError(f"entry {entry.index} of term {entry.term} cannot follow an entry of term {term}")
            first = first or entry.index
            last = entry.index
            term = entry.term
        return _Bounds(first=first, last=last, snapshot=self.snapshot, hard_state=self._hard_state_after(write))

    def _hard_state_after(self, write: Write) -> HardState | None:
        old = self.hard_state
        new = write.hard_state
        if new is None or old is None:
            return new or old
        if (new.generation, new.term) < (old.generation, old.term):
            raise ValueError(
                f"term {new.term} of generation {new.generation} cannot follow term {old.term} of generation "
                f"{old.generation}"
            )
        same_term = (new.generation, new.term) == (old.generation, old.term)
        if same_term and old.voted_for is not None and new.voted_for != old.voted_for:
            raise ValueError(f"cannot vote for {new.voted_for} in term {new.term}; already voted for {old.voted_for}")
        if old.cluster_id and new.cluster_id != old.cluster_id:
            raise ValueError(
                f"cannot store the state of cluster {new.cluster_id} in the log of cluster {old.cluster_id}"
            )
        return new


def _crc(content: bytes, index: int, term: int, kind: str = "") -> int:
    """Return a checksum that also covers the index and term, so that a misplaced row is detected."""
    return zlib.crc32(content, zlib.crc32(f"{index} {term} {kind} ".encode()))


def _crc_of_hard_state(cluster_id: str, node_id: str, generation: int, term: int, voted_for: str | None) -> int:
    return zlib.crc32(repr((cluster_id, str(node_id), generation, term, voted_for)).encode())


def filesystem_of(path: Path, mountinfo: str) -> str:
    """Return the file system type of `path` according to `mountinfo` (proc(5)), or "" if it is unknown."""
    best = -1
    found = ""
    for line in mountinfo.splitlines():
        left, separator, right = line.partition(" - ")
        error_text = left.split(" ")
        if not separator or len(error_text) < 5:
            continue
        point = re.sub(r"\\([0-7]{3})", lambda octal: chr(int(octal[1], 8)), error_text[4])
        # A later mount hides an earlier one at the same point.
        if len(point) >= best and path.is_relative_to(point):
            best = len(point)
            found = right.split(" ")[0]
    return found


def _refuse_network(path: Path) -> None:
    try:
        mountinfo = Path("/proc/self/mountinfo").read_text(errors="surrogateescape")
    except OSError:
        return  # cannot be checked without /proc
    kind = filesystem_of(Path(os.path.realpath(path.parent)), mountinfo)
    if kind in NETWORK_FILESYSTEMS:
        raise StorageFailed(
            f"{path} is on a network file system ({kind}), which does not guarantee durable writes",
            hint="put the data directory on a local disk with --data-dir",
        )


def _damaged(path: Path, what: str) -> LogDamaged:
    return LogDamaged(f"{path} is damaged: {what}", hint=RESTORE_HINT)


def _unusable(path: Path, exc: sqlite3.Error) -> StorageFailed:
    primary = getattr(exc, "sqlite_errorcode", 0) & 0xFF
    if primary in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED):
        return StorageFailed(f"{path} is in use by another process", hint="stop that process first")
    if primary == sqlite3.SQLITE_FULL:
        return StorageFailed(f"cannot open {path}: the disk is full", hint="free up disk space", code="disk_full")
    if primary in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB):
        return _damaged(path, error_text(exc))
    return StorageFailed(f"cannot open {path}: {error_text(exc)}", hint="check the disk and the kernel log (dmesg)")


_HINTS = {
    errno.EROFS: "remount the file system read-write, or choose another directory with --data-dir",
    errno.ENOSPC: "free up disk space",
    errno.EDQUOT: "free up space within the disk quota",
    errno.EACCES: "give the daemon's user read and write access to the file",
    errno.EPERM: "give the daemon's user read and write access to the file",
    errno.ENOENT: "create the directory first",
    errno.EISDIR: "move that directory away",
    errno.ELOOP: "replace the symbolic link with the file itself",
}


def _cannot_open(path: Path, exc: OSError) -> StorageFailed:
    code = "disk_full" if exc.errno in (errno.ENOSPC, errno.EDQUOT) else None
    hint = _HINTS.get(exc.errno or 0, "check the disk and the kernel log (dmesg)")
    return StorageFailed(f"cannot open {path}: {error_text(exc)}", hint=hint, code=code)


def error_text(exc: BaseException) -> str:
    if isinstance(exc, OSError) and exc.strerror:
        return exc.strerror
    name = getattr(exc, "sqlite_errorname", "")
    return f"{exc} ({name})" if name else str(exc) or type(exc).__name__
