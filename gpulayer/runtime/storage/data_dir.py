"""Open the data directory: establish the node's identity, lock out other daemons, and count restarts.

node.json     the node's id, the machine, path and inode of the directory, and the pinned feature level
cluster.json  the cluster id, the node's name, and whether the Raft log is stored here
              (renamed to cluster-left.json while a departed node is wiped: node/membership/wipe.py)
epoch         incremented at each daemon start; durable before the first packet is sent
lock          held while the daemon runs; contains its pid
trust/        certificates and keys (runtime/pki/keystore.py)
peers.json    the last known addresses of other nodes (peer_cache.py)
peer-port     the last peer port (node/startup.py)
address       the last advertise address (node/membership/advertise.py)
last-leader   when a leader last confirmed the assignments (node/worker/leaderless.py)
boot.json     the boot in which the daemon last ran, and until when (node/worker/downtime.py)
voters.json   the high-water marks of the other Raft members (node/raft/peers.py)
shared-entries.json  the last committed entry shared with each of them (node/raft/history_check.py)
"""

import errno
import fcntl
import json
import os
import shutil
import stat
import time
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from types import TracebackType
from typing import Any, Literal, NoReturn, Self

from msgspec import Struct
from msgspec.structs import asdict

from gpulayer.files.atomic import TEMPORARY_GLOB, atomic_write, sync_directory
from gpulayer.model.errors import Refused, StorageFailed
from gpulayer.model.ids import NodeId, node_id
from gpulayer.model.state.features import SUPPORTED_LEVEL

# The format in node.json is FORMAT plus the pinned feature level: every release refuses a format above its own.
FORMAT = 1
_FILE_BYTES_MAX = 64 * 1024
_MACHINE_ID_PATHS = ("/etc/machine-id", "/var/lib/dbus/machine-id")
# A daemon writes its pid within microseconds of taking the lock, unless it is paused.
HOLDER_POLLS, HOLDER_POLL_SECONDS = 20, 0.01
# The name prefix of the directories that --abandon-state creates.
ABANDONED = "abandoned-"
# The log that `cluster restore` is still writing. It has the cluster's secrets.
STAGED_LOG = "restoring.db"
# Files that an interrupted first start can leave; a new node may be created next to them.
_HARMLESS = ("lock", "epoch", "node.json")
# If any of these exists without node.json, data was lost.
_TRACES = frozenset({"log.db", "cluster.json", "trust"})
# Not part of the node's state: local runs (local_run_dirs.py) and the device locks shared with them.
_NOT_ABANDONED = ("lock", "local", "local-results", "devices")


# How to treat a copied data directory. `look` opens it but leaves it marked as a copy. `take` makes it the node, after
# the operator has confirmed that the original is gone.
type IfCopied = Literal["refuse", "look", "take"]


RESTORE_HINT = (
    "if no other node has the log, move the data directory aside and run gpulayer cluster restore BACKUP, or put a "
    "copy of the directory in place and run gpulayer cluster recover; otherwise start as a new node with "
    "--abandon-state"
)


class DataDir(Struct, frozen=True, kw_only=True):
    """An open data directory, locked until it is closed or the process exits."""

    path: Path
    node_id: NodeId
    epoch: int
    created_at_utc: float
    is_new: bool
    warnings: tuple[str, ...]
    """Repairs made while opening, for the log."""
    lock_fd: int
    is_copy: bool = False
    """Whether it was a copy when it was opened."""

    def close(self) -> None:
        """Release the lock. The file stays, because removing it would let two daemons lock different inodes."""
        os.close(self.lock_fd)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, exc: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


def open_data_dir(
    path: str | os.PathLike[str],
    *,
    abandon_state: bool = False,
    machine_id: str | None = None,
    successor_of: NodeId | None = None,
    if_copied: IfCopied = "refuse",
) -> DataDir:
    """Create or open the data directory, lock it, and increment its epoch.

    `abandon_state` moves the contents to `abandoned-<utc>` and starts as a new node. With `successor_of`, a new
    directory takes the id of that node, whose own directory is permanently lost. `machine_id` is for tests.

    Raises Refused if the directory is in use, belongs to another user, or is a copy (code `cloned_data_dir`). Raises
    StorageFailed if it is unwritable, damaged, incomplete or from a newer version. A damaged epoch is repaired.
    """
    where = Path(os.path.abspath(os.fspath(path)))
    try:
        warnings = _made_private(where)
        lock_fd = _locked(where)
    except OSError as exc:
        _cannot("use data directory", where, exc)
    try:
        machine = this_machine() if machine_id is None else machine_id
        return _opened(where, lock_fd, warnings, abandon_state, machine, successor_of, if_copied)
    except OSError as exc:
        os.close(lock_fd)
        _cannot("use data directory", where, exc)
    except BaseException:
        os.close(lock_fd)
        raise


def _made_private(where: Path) -> tuple[str, ...]:
    parent = where.parent
    try:
        parent.mkdir(parents=True, exist_ok=True)
    except FileExistsError:
        raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), str(parent)) from None
    try:
        where.mkdir(mode=0o700)
        sync_directory(parent)
    except FileExistsError:
        pass
    found = where.stat()
    if not stat.S_ISDIR(found.st_mode):
        raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), str(where))
    if found.st_uid != os.geteuid():
        raise Refused(
            f"data directory {where} belongs to user {found.st_uid}, but the daemon runs as user {os.geteuid()}",
            hint="run the daemon as that user, or choose another directory with --data-dir",
        )
    if found.st_mode & 0o077:
        # The directory contains sandboxes and a socket that needs no token.
        where.chmod(0o700)
        return (
            f"data directory {where} was accessible to other users; changed its mode from "
            f"{stat.S_IMODE(found.st_mode):04o} to 0700",
        )
    return ()


def _locked(where: Path) -> int:
    # Close on exec, so that a replica cannot keep the directory locked.
    fd = os.open(where / "lock", os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        holder = _holder(fd)
        os.close(fd)
        raise Refused(
            f"data directory {where} is in use by {holder}",
            hint="stop that daemon, or give this one its own directory with --data-dir",
            code="data_dir_in_use",
        ) from None
    except BaseException:
        os.close(fd)
        raise
    os.ftruncate(fd, 0)
    os.pwrite(fd, f"{os.getpid()}\n".encode(), 0)
    return fd


def _holder(fd: int) -> str:
    """Describe the lock's holder. Retries, because a new holder writes its pid just after taking the lock."""
    for _ in range(HOLDER_POLLS):
        pid = os.pread(fd, 32, 0).decode("ascii", "replace").strip()
        if pid.isdigit() and os.path.exists(f"/proc/{pid}"):
            return f"pid {pid}"
        time.sleep(HOLDER_POLL_SECONDS)
    return "another process"


def _opened(
    where: Path,
    lock_fd: int,
    warnings: tuple[str, ...],
    abandon_state: bool,
    machine: str,
    successor_of: NodeId | None,
    if_copied: IfCopied,
) -> DataDir:
    if abandon_state:
        warnings += _abandoned(where)
    record = _read_json(where / "node.json")
    is_new = record is None
    if record is None:
        _refuse_remains(where)
        record = {
            "format": FORMAT,
            "node_id": successor_of or node_id(os.urandom(8)),
            "created_at_utc": time.time(),
            "machine_id": machine,
            "inode": where.stat().st_ino,
            "path": os.path.realpath(where),
        }
        # Write the epoch first, so that node.json without an epoch always means data loss.
        atomic_write(where / "epoch", b"%d\n" % (_above_all_starts(where) if successor_of is not None else 0))
        atomic_write(where / "node.json", json.dumps(record, indent=1).encode() + b"\n")
    clones = _check_record(where, record, machine)
    if clones and if_copied == "refuse" and not _is_moved(where, record, machine):
        raise Refused(
            f"data directory {where} is a copy of the directory of node {record['node_id']} "
            f"({' and '.join(clones)}); two nodes with the same id would take each other's work",
            hint=(
                "to move it within a host, remove or rename the original; if the original is permanently lost, run "
                "gpulayer cluster recover to use this copy; or start as a new node with --abandon-state"
            ),
            code="cloned_data_dir",
        )
    _remove_unfinished(where)
    counted, damage = _read_epoch(where)
    epoch = counted + 1
    if damage:
        epoch = _above_all_starts(where) + 1
        warnings += (
            f"{where / 'epoch'} was damaged ({damage}); continuing from epoch {epoch}, above all earlier ones",
        )
    if clones and if_copied == "take":
        epoch = max(epoch, _above_all_starts(where))
        record |= {"machine_id": machine, "inode": where.stat().st_ino}
        atomic_write(where / "node.json", json.dumps(record, indent=1).encode() + b"\n")
    place = {"path": os.path.realpath(where), "inode": where.stat().st_ino}
    if if_copied != "look" and record | place != record:
        with suppress(OSError):
            atomic_write(where / "node.json", json.dumps(record | place, indent=1).encode() + b"\n")
    atomic_write(where / "epoch", f"{epoch}\n".encode())
    return DataDir(
        path=where,
        node_id=NodeId(record["node_id"]),
        epoch=epoch,
        created_at_utc=float(record["created_at_utc"]),
        is_new=is_new,
        warnings=warnings,
        lock_fd=lock_fd,
        is_copy=bool(clones),
    )


def _is_moved(where: Path, record: dict[str, Any], machine: str) -> bool:
    """Return whether the directory is on its own host, and the original is no longer where the daemon last ran."""
    if machine != record["machine_id"]:
        return False
    last = str(record.get("path", where))
    return os.path.realpath(last) == os.path.realpath(where) or not os.path.exists(f"{last}/node.json")


def _check_record(where: Path, record: dict[str, Any], machine: str) -> list[str]:
    """Validate node.json, and return the reasons why the directory is a copy, if any."""
    found = record.get("format")
    newest = FORMAT + SUPPORTED_LEVEL
    if isinstance(found, int) and found > newest:
        raise StorageFailed(
            f"data directory {where} was written by a newer gpulayer (format {found}; this version reads up to "
            f"{newest}): it requires feature level {found - FORMAT}, and this version supports level "
            f"{SUPPORTED_LEVEL}",
            hint="run the newer version, or choose another directory with --data-dir",
        )
    expected: dict[str, type | tuple[type, ...]] = {
        "format": int,
        "node_id": str,
        "created_at_utc": (int, float),
        "machine_id": str,
        "inode": int,
    }
    wrong = [name for name, kind in expected.items() if not isinstance(record.get(name), kind)]
    if wrong or record["format"] < FORMAT or not record["node_id"]:
        _damaged(where / "node.json", f"missing or invalid {', '.join(wrong) or 'format'}")
    clones: list[str] = []
    # Without a machine id, the machine cannot be compared.
    if machine and record["machine_id"] and record["machine_id"] != machine:
        clones.append("it was created on another machine")
    if record["inode"] != where.stat().st_ino:
        clones.append("its inode has changed")
    return clones


def _refuse_remains(where: Path) -> None:
    remains = sorted(
        entry.name
        for entry in where.iterdir()
        if entry.name not in _HARMLESS and not entry.name.startswith((".", ABANDONED, "lost+found"))
    )
    if _TRACES & set(remains):
        raise StorageFailed(
            f"data directory {where} has no node.json, but still contains {', '.join(remains[:5])}", hint=RESTORE_HINT
        )


def _abandoned(where: Path) -> tuple[str, ...]:
    moved = [
        entry
        for entry in sorted(where.iterdir())
        if entry.name not in _NOT_ABANDONED and not entry.name.startswith(ABANDONED)
    ]
    if not moved:
        return ()
    stamp = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
    target = where / f"{ABANDONED}{stamp}"
    number = 1
    while target.exists():
        number += 1
        target = where / f"{ABANDONED}{stamp}-{number}"
    target.mkdir(mode=0o700)
    # Move node.json last, so that the next start detects an interrupted move.
    for entry in sorted(moved, key=lambda entry: entry.name == "node.json"):
        shutil.move(entry, target / entry.name)
    sync_directory(target)
    sync_directory(where)
    return (f"moved the contents of data directory {where} to {target}",)


def known_node_id(path: Path) -> NodeId | None:
    """Return the id of the directory's node, or None if it has none yet. Raises StorageFailed."""
    try:
        record = _read_json(path / "node.json")
    except OSError as exc:
        _cannot("use data directory", path, exc)
    found = record.get("node_id") if record is not None else None
    return NodeId(found) if isinstance(found, str) and found else None


def pinned_level(path: Path) -> int:
    """Return the feature level that a version must support to open this data directory, which must be open."""
    return int((_read_json(path / "node.json") or {}).get("format", FORMAT)) - FORMAT


def pin_level(path: Path, level: int) -> None:
    """Durably lock versions below a feature level out of an open data directory. Raises StorageFailed."""
    try:
        record = _read_json(path / "node.json")
        if record is not None and record["format"] < FORMAT + level:
            record["format"] = FORMAT + level
            atomic_write(path / "node.json", json.dumps(record, indent=1).encode() + b"\n")
    except OSError as exc:
        _cannot(f"pin feature level {level} in", path, exc)


class Membership(Struct, frozen=True, kw_only=True):
    """The contents of cluster.json."""

    cluster_id: str
    is_voter: bool = True
    """Whether the Raft log is stored here."""
    name: str = ""
    """This node's name in the cluster; empty if it was not recorded."""
    voter: str = ""
    """The last known leader."""
    copies: int = 0
    """The number of other nodes that replicate this log."""
    is_restored: bool = False
    """The log was restored from a backup and has not been replicated yet."""
    is_needless: bool = False
    """The log was restored, but the original cluster is still running, so starting needs the operator's decision."""
    is_usual_voter: bool = False
    """This node has lent the only vote for a planned stop, and so gets it back."""


def membership(path: Path) -> Membership | None:
    """Read cluster.json. Return None if the node is in no cluster yet. Raises StorageFailed if it is damaged."""
    noted = path / "cluster.json"
    record = _read_json(noted)
    if record is None:
        return None
    cluster_id = record.get("cluster_id")
    is_voter = record.get("is_voter", True)
    name = record.get("name", "")
    voter = record.get("voter", "")
    if not isinstance(cluster_id, str) or not cluster_id:
        _damaged(noted, "missing or invalid cluster_id")
    if not isinstance(is_voter, bool) or not isinstance(name, str) or not isinstance(voter, str):
        _damaged(noted, "invalid is_voter, name or voter")
    copies = record.get("copies", 0)
    if type(copies) is not int:
        _damaged(noted, "invalid copies")
    is_restored = record.get("is_restored") is True
    return Membership(
        cluster_id=cluster_id,
        is_voter=is_voter,
        name=name,
        voter=voter,
        copies=copies,
        is_restored=is_restored,
        is_needless=record.get("is_needless") is True,
        is_usual_voter=record.get("is_usual_voter") is True,
    )


def note_membership(data: DataDir, member: Membership) -> None:
    """Durably store the membership if it has changed. Raises OSError."""
    if membership(data.path) != member:
        atomic_write(data.path / "cluster.json", json.dumps(asdict(member)).encode() + b"\n")


def check_cluster(data: DataDir, cluster_id: str) -> None:
    """Raise StorageFailed if this directory should hold a Raft log but `cluster_id` is not that log's.

    A missing log looks like a new node's, which would forget all jobs and kill their replicas.
    """
    known = membership(data.path)
    if known is not None and known.is_voter and known.cluster_id != cluster_id:
        found = f"the log of cluster {cluster_id}" if cluster_id else "an empty log"
        raise StorageFailed(
            f"data directory {data.path} has lost the Raft log of cluster {known.cluster_id}; found {found}",
            hint=RESTORE_HINT,
        )


def _read_epoch(where: Path) -> tuple[int, str]:
    """Return the previous start's epoch, and an error text if the file is damaged."""
    try:
        text = (where / "epoch").read_bytes()[:_FILE_BYTES_MAX].decode("ascii", "replace").strip()
    except FileNotFoundError:
        return 0, "the file is missing"
    if not text.isdigit() or len(text) > 18:
        return 0, f"{text[:40]!r} is not a number"
    return int(text), ""


def skip_epochs(where: Path, epoch: int) -> None:
    """Give the next start an epoch above those that a rollback of the disk has erased. Raise OSError."""
    atomic_write(where / "epoch", b"%d\n" % max(epoch, _above_all_starts(where)))


def _above_all_starts(where: Path) -> int:
    """Return an epoch above all earlier ones: the current time, or the newest mtime if the clock was set back."""
    return int(max(time.time(), *(entry.lstat().st_mtime for entry in where.iterdir())))


def _read_json(path: Path) -> dict[str, Any] | None:
    try:
        data = path.read_bytes()
    except FileNotFoundError:
        return None
    try:
        record = json.loads(data[:_FILE_BYTES_MAX])
    except (ValueError, RecursionError) as exc:
        _damaged(path, str(exc))
    if not isinstance(record, dict):
        _damaged(path, "not an object")
    return record


def _damaged(path: Path, what: str) -> NoReturn:
    raise StorageFailed(f"{path} is damaged: {what}", hint=RESTORE_HINT)


_HINTS = {
    errno.EROFS: "remount the file system read-write, or choose another directory with --data-dir",
    errno.ENOSPC: "free up disk space",
    errno.EDQUOT: "free up space within the disk quota",
    errno.ENOTDIR: "choose a directory with --data-dir",
}


def _cannot(act: str, where: Path, exc: OSError) -> NoReturn:
    # A full disk has its own code, because that condition can clear by itself.
    code = "disk_full" if exc.errno in (errno.ENOSPC, errno.EDQUOT) else None
    hint = _HINTS.get(
        exc.errno or 0, "check that this user can write there, or choose another directory with --data-dir"
    )
    raise StorageFailed(f"cannot {act} {where}: {exc.strerror or exc}", hint=hint, code=code) from exc


def this_machine() -> str:
    """Return a hash of the machine id, which is confidential (machine-id(5)), or "" if there is none."""
    for path in _MACHINE_ID_PATHS:
        with suppress(OSError):
            found = Path(path).read_bytes().strip()
            if found and found != b"uninitialized":
                return sha256(b"gpulayer data directory\0" + found).hexdigest()[:32]
    return ""


def _remove_unfinished(where: Path) -> None:
    """Remove leftover temporary files, which may contain keys or job environments. Requires the lock."""
    for directory in (where, where / "trust"):
        for path in directory.glob(TEMPORARY_GLOB):
            path.unlink(missing_ok=True)
    for path in where.glob(f"{STAGED_LOG}*"):
        path.unlink(missing_ok=True)
