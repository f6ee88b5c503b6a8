"""The data directory: who this node is, that it runs only once, and how often it has started.

Called first by the composition root; everything else that a node keeps lies in the directory that `open_data_dir` hands
out. Knows nothing of keys or the log.

    node.json     which node this is, and which machine and directory it was made on; its pinned feature level
    cluster.json  which cluster it is of, whether the log lies here, and the name that the node has there
                  (cluster-left.json once it has left, until the rest is removed: node/membership/wipe.py)
    epoch         rises with every start of a daemon here; durable before the first packet is sent
    lock          held as long as the daemon runs; contains its pid
    trust/        certificates and keys (runtime/pki/x509.py)
    peers.json    where other nodes were seen last (peer_cache.py)
    peer-port     on which port others reached this node last (node/startup.py)
    address       and at which address (node/membership/advertise.py)
    voters.json   what others have promised who have the log (node/raft/peers.py)
"""

from __future__ import annotations

import errno
import fcntl
import json
import os
import shutil
import stat
import threading
import time
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from types import TracebackType
from typing import Any, Literal, NoReturn, Self, TypeAlias

from msgspec import Struct
from msgspec.structs import asdict

from gpulayer.model.errors import Refused, StorageFailed
from gpulayer.model.features import SUPPORTED_LEVEL
from gpulayer.model.ids import NodeId, node_id

# The format in node.json is FORMAT plus the pinned feature level: every release refuses a format above its own.
FORMAT = 1
_FILE_BYTES_MAX = 64 * 1024
_MACHINE_ID_PATHS = ("/etc/machine-id", "/var/lib/dbus/machine-id")
# A daemon that has the lock writes its pid within microseconds, unless it is stopped just then.
HOLDER_LOOKS, HOLDER_LOOK_SECONDS = 20, 0.01
# What the names begin with of the directories into which an old state is moved.
ABANDONED = "abandoned-"
# What an earlier start may have left behind without having made a node: it is safe to begin anew beside these.
_HARMLESS = ("lock", "epoch", "node.json")
# What a node that was made here leaves: without its node.json, each of them means that something was lost.
_TRACES = frozenset({"log.db", "cluster.json", "trust"})
# Not the state of the node that is given up: runs of others (local_run_dirs.py), and what excludes them from our
# devices.
_NOT_ABANDONED = ("lock", "local", "devices")


# What becomes of a directory that is a copy. `look`: it is read, and stays one. `take`: by a person's word its original
# is gone for good, and this one is the node from here on.
IfCopied: TypeAlias = Literal["refuse", "look", "take"]


_RESTORE_HINT = (
    "if there is a copy of the directory, put that in its place and run gpulayer cluster recover; else start as a new "
    "node with --abandon-state"
)


class DataDir(Struct, frozen=True, kw_only=True):
    """An open data directory. Closing it, or the end of the process, lets the next daemon in."""

    path: Path
    node_id: NodeId
    epoch: int
    created_at_utc: float
    is_new: bool
    warnings: tuple[str, ...]
    """What was put right while opening; for the log."""
    lock_fd: int
    is_copy: bool = False
    """It was one when it was opened."""

    def close(self) -> None:
        """Release the lock. The file stays: removing it would let two daemons lock two files of the same name."""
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
    """Create or open the data directory, lock it, and raise its epoch.

    `successor_of`: a new directory is that of this node, whose own one is lost for good.

    Refused: another daemon runs there, it belongs to another user, or it is a copy (code `cloned_data_dir`).
    StorageFailed: it cannot be written, or what is in it is damaged, incomplete or of a newer version; an epoch that is
    damaged is made anew.
    `abandon_state` moves what is there into `abandoned-<utc>` and starts as a new node. `machine_id` is for tests.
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
            f"data directory {where} belongs to user {found.st_uid}, this daemon runs as user {os.geteuid()}",
            hint="run it as that user, or choose another directory with --data-dir",
        )
    if found.st_mode & 0o077:
        # It holds sandboxes, and a socket that needs no token.
        where.chmod(0o700)
        return (
            f"data directory {where} was open to other users (mode {stat.S_IMODE(found.st_mode):04o}); it is 0700 now",
        )
    return ()


def _locked(where: Path) -> int:
    # Not inherited by what the daemon starts (PEP 446): a replica must not keep the directory locked.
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
    """Who has the lock, in words. What stands in the file may be of a daemon that is gone: the one that has just got
    the lock writes its pid a moment later."""
    for _ in range(HOLDER_LOOKS):
        pid = os.pread(fd, 32, 0).decode("ascii", "replace").strip()
        if pid.isdigit() and os.path.exists(f"/proc/{pid}"):
            return f"pid {pid}"
        time.sleep(HOLDER_LOOK_SECONDS)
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
        }
        # The epoch first: a node.json without an epoch then always means that something was lost.
        atomic_write(where / "epoch", b"%d\n" % (_above_all_starts(where) if successor_of is not None else 0))
        atomic_write(where / "node.json", json.dumps(record, indent=1).encode() + b"\n")
    clones = _check_record(where, record, machine)
    if clones and if_copied == "refuse":
        raise Refused(
            f"data directory {where} is a copy of that of node {record['node_id']}: {' and '.join(clones)}; "
            "two nodes with one identity would take each other's work",
            hint="move the original back to where it was; if that is gone for good, gpulayer cluster recover makes "
            "this one the node; or start here as a new node with --abandon-state",
            code="cloned_data_dir",
        )
    _remove_unfinished(where)
    counted, damage = _read_epoch(where)
    epoch = counted + 1
    if damage:
        epoch = _above_all_starts(where) + 1
        warnings += (f"{where / 'epoch'} was damaged ({damage}); it goes on from {epoch}, above all earlier starts",)
    if clones and if_copied == "take":
        epoch = max(epoch, _above_all_starts(where))
        record |= {"machine_id": machine, "inode": where.stat().st_ino}
        atomic_write(where / "node.json", json.dumps(record, indent=1).encode() + b"\n")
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


def _check_record(where: Path, record: dict[str, Any], machine: str) -> list[str]:
    """Why it is a copy; none: it is the original."""
    found = record.get("format")
    newest = FORMAT + SUPPORTED_LEVEL
    if isinstance(found, int) and found > newest:
        raise StorageFailed(
            f"data directory {where} was written by a newer gpulayer (format {found}, this one reads {newest}): "
            f"it requires feature level {found - FORMAT}, and this version supports level {SUPPORTED_LEVEL}",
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
        _damaged(where / "node.json", f"no usable {', '.join(wrong) or 'format'}")
    clones: list[str] = []
    # A machine without an id says nothing about whether this is the same one.
    if machine and record["machine_id"] and record["machine_id"] != machine:
        clones.append("it was made on another machine")
    if record["inode"] != where.stat().st_ino:
        clones.append("it is not the directory that it was made in")
    return clones


def _refuse_remains(where: Path) -> None:
    remains = sorted(
        entry.name
        for entry in where.iterdir()
        if entry.name not in _HARMLESS and not entry.name.startswith((".", ABANDONED, "lost+found"))
    )
    if _TRACES & set(remains):
        raise StorageFailed(
            f"data directory {where} has lost its node.json, but {', '.join(remains[:5])} is still there",
            hint=_RESTORE_HINT,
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
    # node.json last: should this be cut short, the next start still finds the old node and says so.
    for entry in sorted(moved, key=lambda entry: entry.name == "node.json"):
        shutil.move(entry, target / entry.name)
    sync_directory(target)
    sync_directory(where)
    return (f"what was in data directory {where} was moved to {target}",)


def known_node_id(path: Path) -> NodeId | None:
    """Whose data directory it is; None where no node was made in it yet. StorageFailed."""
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
    """Which cluster a data directory is of."""

    cluster_id: str
    is_voter: bool = True
    """Whether the log lies here."""
    name: str = ""
    """Of this node, as the cluster knows it; empty where it was not noted."""
    voter: str = ""
    """Who led when it was last heard of."""
    copies: int = 0
    """How many other nodes have the log that lies here."""
    is_restored: bool = False
    """It came out of a backup, and nobody else has it yet."""
    is_needless: bool = False
    """It came out of a backup, and its cluster was found to go on: it does not start without a person's word."""


def membership(path: Path) -> Membership | None:
    """None: the data directory `path` is of no cluster yet. StorageFailed if the note of it is damaged."""
    noted = path / "cluster.json"
    record = _read_json(noted)
    if record is None:
        return None
    cluster_id, is_voter = record.get("cluster_id"), record.get("is_voter", True)
    name, voter = record.get("name", ""), record.get("voter", "")
    if not isinstance(cluster_id, str) or not cluster_id:
        _damaged(noted, "no usable cluster_id")
    if not isinstance(is_voter, bool) or not isinstance(name, str) or not isinstance(voter, str):
        _damaged(noted, "no usable is_voter, name or voter")
    copies = record.get("copies", 0)
    if type(copies) is not int:
        _damaged(noted, "no usable copies")
    is_restored = record.get("is_restored") is True
    return Membership(
        cluster_id=cluster_id,
        is_voter=is_voter,
        name=name,
        voter=voter,
        copies=copies,
        is_restored=is_restored,
        is_needless=record.get("is_needless") is True,
    )


def note_membership(data: DataDir, member: Membership) -> None:
    """Make it durable, if it is news. OSError if it cannot be written."""
    if membership(data.path) != member:
        atomic_write(data.path / "cluster.json", json.dumps(asdict(member)).encode() + b"\n")


def check_cluster(data: DataDir, cluster_id: str) -> None:
    """Whether the log that was found is the one that this directory had; called before anything is made of it.

    A log that is gone looks like that of a new node: all jobs would be forgotten, their replicas ended as leftovers.
    Where no log has to be, none can be lost.
    """
    known = membership(data.path)
    if known is not None and known.is_voter and known.cluster_id != cluster_id:
        found = f"that of cluster {cluster_id}" if cluster_id else "empty"
        raise StorageFailed(
            f"data directory {data.path} has lost its log: it was that of cluster {known.cluster_id},"
            f" the one that is there is {found}",
            hint=_RESTORE_HINT,
        )


def _read_epoch(where: Path) -> tuple[int, str]:
    """The epoch of the last start, and what is wrong with the file, if it does not tell."""
    try:
        text = (where / "epoch").read_bytes()[:_FILE_BYTES_MAX].decode("ascii", "replace").strip()
    except FileNotFoundError:
        return 0, "it is missing"
    if not text.isdigit() or len(text) > 18:
        return 0, f"{text[:40]!r} is not a number"
    return int(text), ""


def _above_all_starts(where: Path) -> int:
    """What no epoch of this node has come to: nobody starts once a second for years. Where the clock was set back
    since, the files tell how late it has been."""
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
    raise StorageFailed(
        f"{path} is damaged: {what}",
        hint=_RESTORE_HINT,
    )


_HINTS = {
    errno.EROFS: "the file system is read-only; mount it writable, or choose another directory with --data-dir",
    errno.ENOSPC: "the disk is full; free some space",
    errno.EDQUOT: "the quota is used up; free some space",
    errno.ENOTDIR: "it is not a directory; choose another one with --data-dir",
}


def _cannot(act: str, where: Path, exc: OSError) -> NoReturn:
    # A full disk has a code of its own: it is the one that goes away by itself.
    code = "disk_full" if exc.errno in (errno.ENOSPC, errno.EDQUOT) else None
    hint = _HINTS.get(exc.errno or 0, "check that this user may write there, or choose another one with --data-dir")
    raise StorageFailed(f"cannot {act} {where}: {exc.strerror or exc}", hint=hint, code=code) from exc


def this_machine() -> str:
    """A name for this machine, made from its machine id, which is not to be shown (machine-id(5)); "" without one."""
    for path in _MACHINE_ID_PATHS:
        with suppress(OSError):
            found = Path(path).read_bytes().strip()
            if found and found != b"uninitialized":
                return sha256(b"gpulayer data directory\0" + found).hexdigest()[:32]
    return ""


def temporary_for(target: Path) -> Path:
    """Where a file is written before it takes the place of `target`; open_data_dir() removes what a crash leaves."""
    # Named after the writer, so that two of them do not write into one file.
    return target.with_name(f".{target.name}.{os.getpid()}-{threading.get_native_id()}.tmp")


def _remove_unfinished(where: Path) -> None:
    """With the lock held, so that nobody writes them any more. They may hold keys, and the environment of jobs."""
    for directory in (where, where / "trust"):
        for path in directory.glob(".*.[0-9]*-[0-9]*.tmp"):
            path.unlink(missing_ok=True)


def atomic_write(path: str | os.PathLike[str], data: bytes, mode: int = 0o600) -> None:
    """Replace a file: after a crash or a power cut there is all of the old or all of the new; durable on return."""
    target = Path(path)
    temporary = temporary_for(target)
    fd = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW | os.O_CLOEXEC, mode)
    try:
        with open(fd, "wb") as file:
            file.write(data)
            file.flush()
            os.fchmod(file.fileno(), mode)
            os.fsync(file.fileno())
        os.replace(temporary, target)
    except BaseException:
        with suppress(OSError):
            os.unlink(temporary)
        raise
    sync_directory(target.parent)


def sync_directory(path: Path) -> None:
    """Make the names in it durable. OSError."""
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)
