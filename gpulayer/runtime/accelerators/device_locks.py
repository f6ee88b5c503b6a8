"""Lock devices across all gpulayer processes on a host, with one lock file per device.

See docs/contributing/decisions/0008.

Each of a file's first 1000 bytes stands for one milli-GPU. A hold write-locks as many free bytes as it has milli-GPUs.
A hold on a MIG instance also read-locks the parent GPU's whole file, so a GPU and its instances exclude each other, but
the instances do not exclude one another.

Each hold uses its own open file description (fcntl(2), F_OFD_SETLK). Two holds in one process therefore exclude each
other, and a shim that receives the descriptor shares the hold until both sides close it. Nothing here waits for a lock,
and policy belongs to the callers.
"""

import errno
import fcntl
import os
import pwd
import stat
import struct
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from hashlib import sha256
from pathlib import Path
from typing import Final
from urllib.parse import quote, unquote

from msgspec import Struct
lazy import structlog

from gpulayer.model.errors import StorageFailed
from gpulayer.model.locations import default_data_dir
from gpulayer.model.units import MILLI
from gpulayer.shim import linux
from gpulayer.shim.tree import printable

type Range = tuple[int, int]
"""A half-open byte range."""
type FileId = tuple[int, int]
"""Device and inode; identifies a file while it is open."""

SHARED_DIRECTORIES = ("/run/lock", "/dev/shm")
# A retry follows a lost race or a concurrent removal, which does not happen a hundred times in a row.
TRIES_MAX = 100
# File names are limited to 255 bytes.
NAME_CHARACTERS_MAX = 200
COMMAND_CHARACTERS_MAX = 80
HOLDERS_NAMED_MAX = 3

_WHOLE: Final[Range] = (0, MILLI)
# struct flock with 64-bit offsets and native alignment: type, whence, start, length, pid, padding.
_FLOCK = struct.Struct("@hhqqi0q")
# O_NONBLOCK, because a file's owner could block open() with a lease.
_OPEN_FLAGS = os.O_NOFOLLOW | os.O_CLOEXEC | os.O_NONBLOCK
# The prefix of a declared device's descriptor name. Quoted UUIDs contain no colon.
_DECLARED = "declared:"
_SHIM = "gpulayer shim"
# The module that runs the node of a local run, and its display name.
_PRIVATE_NODE = "gpulayer.optional.local.node"
_LOCAL_RUN = "gpulayer submit --target local"


def shared_directory(candidates: Sequence[str] = SHARED_DIRECTORIES) -> Path:
    """Return the first candidate that is sticky and world-writable. Raises StorageFailed if there is none.

    The choice depends only on the host, so all users agree on it.
    """
    for candidate in candidates:
        try:
            mode = os.stat(candidate).st_mode
        except OSError:
            continue
        if stat.S_ISDIR(mode) and mode & 0o1777 == 0o1777:
            return Path(candidate)
    raise StorageFailed(
        f"no directory for device locks: neither {' nor '.join(candidates)} is a directory with mode 1777",
        hint=f"create one as root: install -d -m 1777 {candidates[0]}",
    )


class Holder(Struct, frozen=True, kw_only=True):
    """A process that holds a device lock."""

    pid: int
    user: str
    command: str
    """`gpulayer up`, `gpulayer submit --target local`, `gpulayer shim`, or another program's name."""
    data_dir: str = ""
    """The daemon's data directory; empty if unknown."""

    def __str__(self) -> str:
        where = f", data directory {self.data_dir}" if self.data_dir else ""
        return f"pid {self.pid} ({self.command} of user {self.user}{where})"


class Held(Struct, frozen=True, kw_only=True):
    """The result of a failed acquisition: other processes hold too much of the device."""

    milli_free: int
    path: Path
    """The file with the conflicting lock."""
    parent: str = ""
    """The parent GPU of a MIG instance, if the conflict is on the parent."""

    @property
    def text(self) -> str:
        """A description such as `held by pid 4711 (gpulayer up of user anna)`. Scans /proc."""
        by = _listed(who_holds(self.path))
        return f"part of {self.parent}, which is held by {by}" if self.parent else f"held by {by}"


class _Lock:
    """One lock file, with its own open file description. Initially unlocked."""

    def __init__(self, name: str, path: Path, kind: int, milli: int) -> None:
        self.name = name
        self.path = path
        self.kind = kind
        self.milli = milli
        self.fd = -1
        self.file: FileId | None = None
        self.ranges: tuple[Range, ...] = ()

    def is_in_place(self) -> bool:
        """Return whether the lock is held, on the file that is currently at its path."""
        try:
            return self.file is not None and self.file == _file_at(self.path)
        except OSError:
            return False  # take() reports the error

    def take(self) -> int | None:
        """Lock the file, creating it if needed. Return None on success, otherwise the number of free milli-GPUs."""
        for _ in range(TRIES_MAX):
            fd = _opened(self.path)
            try:
                found = _locked(fd, self.kind, self.milli)
                if _file_id(os.fstat(fd)) != _file_at(self.path):
                    continue  # removed concurrently, so other processes would not see this lock
                if isinstance(found, int):
                    return found
                self.close()
                self.set(fd, found)
                return None
            finally:
                if fd != self.fd:
                    os.close(fd)
        raise OSError(errno.EBUSY, "the file keeps being removed")

    def set(self, fd: int, ranges: tuple[Range, ...]) -> None:
        self.fd, self.file, self.ranges = fd, _file_id(os.fstat(fd)), ranges

    def close(self) -> None:
        # Never unlock explicitly: the shim shares the description and would lose the lock too.
        if self.fd >= 0:
            os.close(self.fd)
        self.fd = -1
        self.file = None
        self.ranges = ()


class Hold:
    """An exclusive share of one device, held until every copy of its descriptors is closed."""

    def __init__(self, uuid: str, locks: Sequence[_Lock], *, parent: str = "") -> None:
        self.uuid = uuid
        self.parent = parent
        self._locks = locks
        """The device's own lock comes first."""

    @property
    def milli(self) -> int:
        return self._locks[0].milli

    @property
    def ranges(self) -> tuple[Range, ...]:
        """The held milli-GPUs, as half-open ranges."""
        return self._locks[0].ranges

    @property
    def fds(self) -> dict[str, int]:
        """The lock descriptors, named for `DeviceLocks.adopt`. The hold keeps ownership."""
        return {lock.name: lock.fd for lock in self._locks}

    def is_in_place(self) -> bool:
        """Return False if a lock file was removed or replaced, which hides this hold from other processes."""
        return all(lock.is_in_place() for lock in self._locks)

    def renew(self) -> Held | None:
        """Retake the locks that are not in place, which changes `fds` and possibly `ranges`.

        Returns None on success, or Held if another process got there first. Raises StorageFailed if a file cannot be
        opened.
        """
        for lock in self._locks:
            if lock.is_in_place():
                continue
            try:
                milli_free = lock.take()
            except OSError as error:
                raise _cannot_use(lock.path, error) from error
            if milli_free is not None:
                is_parents = lock is not self._locks[0]
                return Held(
                    milli_free=0 if is_parents else milli_free, path=lock.path, parent=self.parent if is_parents else ""
                )
        return None

    def close(self) -> None:
        """Close the descriptors, which releases the hold unless it is shared. Idempotent."""
        for lock in self._locks:
            lock.close()


class DeviceLocks:
    """The lock files of one host: in `place` for detected devices, and in the data directory for declared ones."""

    def __init__(self, place: Path, data_dir: Path) -> None:
        self._place = place
        self._data_dir = data_dir
        self._probes: dict[Path, tuple[int, FileId]] = {}
        """Unlocked descriptors for querying locks."""

    def path(self, uuid: str, *, is_declared: bool = False) -> Path:
        """Return the path of a device's lock file, which need not exist."""
        return _lock_path(uuid, self._data_dir, "devices") if is_declared else _lock_path(uuid, self._place)

    def acquire(self, uuid: str, milli: int, *, parent: str = "", is_declared: bool = False) -> Hold | Held:
        """Lock `milli` of a device without waiting, all or nothing. `parent` is the GPU of a MIG instance.

        Raises StorageFailed if a lock file cannot be created or opened.
        """
        assert uuid
        assert 0 < milli <= MILLI
        name = (_DECLARED if is_declared else "") + _quoted(uuid)
        locks = [_Lock(name, self.path(uuid, is_declared=is_declared), fcntl.F_WRLCK, milli)]
        if parent:
            path = self.path(parent, is_declared=is_declared)
            locks.append(_Lock(f"{name}^{_quoted(parent)}", path, fcntl.F_RDLCK, MILLI))
        if is_declared:
            self._make_directory()
        hold = Hold(uuid, locks, parent=parent)
        try:
            held = hold.renew()
        except BaseException:
            hold.close()
            raise
        if held is None:
            return hold
        hold.close()
        return held

    def adopt(self, fds: Mapping[str, int]) -> list[Hold]:
        """Rebuild holds from descriptors that a previous daemon shared (see `Hold.fds`).

        Takes ownership of all descriptors; invalid ones are logged and closed. A hold whose file was removed is
        adopted, but is not in place.
        """
        holds = []
        unused = dict(fds)
        for name in sorted(fds):
            own = name.partition("^")[0]
            if name != own and own in fds:
                continue  # adopted with its MIG instance
            try:
                hold = self._adopted({each: fd for each, fd in sorted(fds.items()) if each.partition("^")[0] == own})
            except (OSError, ValueError) as error:
                _log_not_adopted(name, error)
                continue
            holds.append(hold)
            for used in hold.fds:
                del unused[used]
        for fd in unused.values():
            with suppress(OSError):  # it may be invalid
                os.close(fd)
        return holds

    def held_by_others(self, uuid: str, own: Iterable[Hold], *, parent: str = "", is_declared: bool = False) -> int:
        """Return the milli-GPUs that are locked other than through the holds in `own`. Raises StorageFailed.

        A lock on a MIG instance's parent, or on a GPU's instance, counts as the whole device. If `own` includes an
        instance, other processes' instances of the same GPU are not seen. Cheap enough to call every second.
        """
        ours = [lock for hold in own for lock in hold._locks]
        milli = self._locked_by_others(self.path(uuid, is_declared=is_declared), fcntl.F_WRLCK, ours)
        if parent and milli < MILLI:
            path = self.path(parent, is_declared=is_declared)
            milli = MILLI if self._locked_by_others(path, fcntl.F_RDLCK, ours) else milli
        return milli

    def close(self) -> None:
        """Close the query descriptors. Holds are unaffected."""
        while self._probes:
            os.close(self._probes.popitem()[1][0])

    def _make_directory(self) -> None:
        try:
            self._data_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
            (self._data_dir / "devices").mkdir(mode=0o700, exist_ok=True)
        except OSError as error:
            raise _cannot_use(self._data_dir / "devices", error) from error

    def _adopted(self, fds: Mapping[str, int]) -> Hold:
        """Rebuild one device's hold; its own descriptor comes first. Raises ValueError or OSError."""
        own = next(iter(fds))
        if "^" in own:
            raise ValueError("the device's own lock is missing")
        is_declared = own.startswith(_DECLARED)
        uuid = _unquoted(own.removeprefix(_DECLARED))
        parent = ""
        locks = []
        for name, fd in fds.items():
            parent = _unquoted(name.partition("^")[2])
            kind = fcntl.F_RDLCK if parent else fcntl.F_WRLCK
            path = self.path(parent or uuid, is_declared=is_declared)
            ranges = tuple(where for found, where in _locks_of("self", fd) if found == kind)
            if not ranges or (parent and ranges != (_WHOLE,)):
                raise ValueError(f"descriptor {fd} does not hold the expected lock")
            if not _is_of(fd, path):
                raise ValueError(f"descriptor {fd} does not refer to {path}")
            os.set_inheritable(fd, False)
            locks.append(_Lock(name, path, kind, _size(ranges)))
            locks[-1].set(fd, ranges)
        return Hold(uuid, locks, parent=parent)

    def _locked_by_others(self, path: Path, kind: int, ours: Iterable[_Lock]) -> int:
        try:
            probe = self._probe(path)
            if probe is None:
                return 0
            fd, file = probe
            not_ours = _gaps(where for lock in ours if lock.file == file for where in lock.ranges)
            return _size(not_ours) - _size(_free(fd, kind, not_ours))
        except OSError as error:
            raise _cannot_use(path, error) from error

    def _probe(self, path: Path) -> tuple[int, FileId] | None:
        """Return a cached query descriptor and its file id, or None if the file does not exist."""
        file = _file_at(path)
        known = self._probes.get(path)
        if known is not None and known[1] == file:
            return known
        if known is not None:
            os.close(self._probes.pop(path)[0])
        if file is None:
            return None
        try:
            fd = os.open(path, os.O_RDONLY | _OPEN_FLAGS)
        except FileNotFoundError:
            return None
        found = os.fstat(fd)
        if not stat.S_ISREG(found.st_mode):
            os.close(fd)
            raise OSError(errno.EISDIR, os.strerror(errno.EISDIR))
        self._probes[path] = fd, _file_id(found)
        return self._probes[path]


def _log_not_adopted(name: str, error: Exception) -> None:
    structlog.get_logger().warning("device_lock.not_adopted", name=name, reason=str(error))


# --- byte-range locks ---


def _locked(fd: int, kind: int, milli: int) -> tuple[Range, ...] | int:
    """Lock `milli` free bytes and return their ranges, or return the free amount if it is too small.

    Competing processes choose the same bytes and lock them in ascending order, so one of them always succeeds.
    """
    free: list[Range] = []
    for _ in range(TRIES_MAX):
        free = _free(fd, kind, [_WHOLE])
        if _size(free) < milli:
            break
        wanted = _chosen(free, milli)
        if _lock_all(fd, kind, wanted):
            return wanted
    return _size(free)


def _free(fd: int, kind: int, within: Iterable[Range]) -> list[Range]:
    """Return the ranges in `within` on which a lock of this kind would succeed, in ascending order.

    The kernel reports an arbitrary conflicting lock, so both sides of it are queried again: at most 2000 queries.
    """
    free = []
    left = list(within)
    while left:
        start, end = left.pop()
        taken = _in_the_way(fd, kind, start, end)
        if taken is None:
            free.append((start, end))
        else:
            left += [(low, high) for low, high in ((start, taken[0]), (taken[1], end)) if low < high]
    return sorted(free)


def _chosen(free: Sequence[Range], milli: int) -> tuple[Range, ...]:
    """Choose one contiguous range if possible, which needs one system call, otherwise the lowest bytes."""
    for start, end in free:
        if end - start >= milli:
            return ((start, start + milli),)
    chosen = []
    for start, end in free:
        chosen.append((start, min(end, start + milli)))
        milli -= chosen[-1][1] - start
        if not milli:
            break
    return tuple(chosen)


def _lock_all(fd: int, kind: int, ranges: Iterable[Range]) -> bool:
    """Lock all ranges or none. Return False after losing a race."""
    for start, end in ranges:
        try:
            fcntl.fcntl(fd, linux.F_OFD_SETLK, _FLOCK.pack(kind, os.SEEK_SET, start, end - start, 0))
        except BlockingIOError:
            # Unlocking is safe, because the description is not shared yet.
            fcntl.fcntl(fd, linux.F_OFD_SETLK, _FLOCK.pack(fcntl.F_UNLCK, os.SEEK_SET, 0, MILLI, 0))
            return False
    return True


def _in_the_way(fd: int, kind: int, start: int, end: int) -> Range | None:
    asked = _FLOCK.pack(kind, os.SEEK_SET, start, end - start, 0)
    found, _, first, length, _ = _FLOCK.unpack(fcntl.fcntl(fd, linux.F_OFD_GETLK, asked))
    if found == fcntl.F_UNLCK:
        return None
    return first, first + length if length else MILLI  # length 0 means up to the end


def _size(ranges: Iterable[Range]) -> int:
    return sum(end - start for start, end in ranges)


def _gaps(ranges: Iterable[Range]) -> list[Range]:
    """Return the complement of `ranges` within the whole device."""
    gaps = []
    reached = 0
    for start, end in sorted(ranges):
        if reached < start:
            gaps.append((reached, start))
        reached = max(reached, end)
    if reached < MILLI:
        gaps.append((reached, MILLI))
    return gaps


# --- lock files ---


# Every device's lock is checked once a second.
@lru_cache(maxsize=1024)
def _lock_path(uuid: str, *directory: Path | str) -> Path:
    name = _quoted(uuid)
    if len(name) > NAME_CHARACTERS_MAX:
        name = f"{name[:100]}+{sha256(name.encode()).hexdigest()}"
    return Path(*directory, f"gpulayer-{name}.lock")


def _quoted(uuid: str) -> str:
    return quote(uuid, safe="", errors="surrogatepass")


def _unquoted(name: str) -> str:
    return unquote(name, errors="surrogatepass")


def _file_id(found: os.stat_result) -> FileId:
    return found.st_dev, found.st_ino


def _file_at(path: Path) -> FileId | None:
    try:
        return _file_id(os.stat(path, follow_symlinks=False))
    except FileNotFoundError:
        return None


def _opened(path: Path) -> int:
    """Open the lock file, creating it if needed. Raises OSError."""
    for _ in range(TRIES_MAX):
        try:
            # With O_CREAT, fs.protected_regular denies even root another user's file in a sticky directory.
            fd = os.open(path, os.O_RDWR | _OPEN_FLAGS)
        except FileNotFoundError:
            _make(path)
            continue
        if not stat.S_ISREG(os.fstat(fd).st_mode):
            os.close(fd)
            raise OSError(errno.EISDIR, os.strerror(errno.EISDIR))
        return fd
    raise OSError(errno.EBUSY, "the file keeps being removed")


def _make(path: Path) -> None:
    """Create an empty world-writable file atomically, so that it never appears with the mode from the umask."""
    made = f"{path}.{os.urandom(8).hex()}"
    fd = os.open(made, os.O_RDWR | os.O_CREAT | os.O_EXCL | _OPEN_FLAGS, 0o666)
    try:
        os.fchmod(fd, 0o666)
        with suppress(FileExistsError, FileNotFoundError):  # created or cleaned up concurrently
            os.link(made, path)
    finally:
        os.close(fd)
        with suppress(FileNotFoundError):
            os.unlink(made)


def _is_of(fd: int, path: Path) -> bool:
    """Return whether `fd` is the file at `path`, or was until that was removed."""
    if _file_id(os.fstat(fd)) == _file_at(path):
        return True
    return os.path.basename(os.readlink(f"/proc/self/fd/{fd}")) == f"{path.name} (deleted)"


_HINTS = {
    errno.ENOSPC: "free up disk space or, on a tmpfs, inodes",
    errno.EDQUOT: "free up disk space",
    errno.EMFILE: "raise the open-file limit: ulimit -n, or LimitNOFILE= in the systemd unit",
    errno.ENFILE: "raise the host's open-file limit, fs.file-max",
    errno.ENOLCK: "free up memory so that the kernel can allocate locks",
    errno.EROFS: "make the directory writable: ReadWritePaths= in the systemd unit, or a bind mount",
    errno.EAGAIN: "release the lease that the file's owner holds on it, or remove the file",
    errno.EINVAL: "use Linux 3.15 or later, which has open file description locks",
}
# The errors of os.open() for a symlink, a directory and a socket.
_NOT_PLAIN = (errno.ELOOP, errno.EISDIR, errno.ENXIO)


def _cannot_use(path: Path, error: OSError) -> StorageFailed:
    what = error.strerror or str(error)
    hint = _HINTS.get(error.errno or 0, f"check that {path.parent} is writable by all users")
    if error.errno in _NOT_PLAIN:
        what = "not a regular file"
        hint = "remove it"
    elif error.errno == errno.EACCES:
        with suppress(OSError):
            found = os.stat(path, follow_symlinks=False)
            what += f" (owner {_user(found.st_uid)}, mode {stat.S_IMODE(found.st_mode):04o})"
            hint = "run chmod 0666 on the file, or remove it; every user must be able to lock it"
    code = "disk_full" if error.errno in (errno.ENOSPC, errno.EDQUOT) else None
    return StorageFailed(f"cannot use device lock {path}: {what}", hint=hint, code=code)


# --- lock holders ---


def who_holds(path: Path) -> tuple[Holder, ...]:
    """Return the visible processes that hold a lock on this file, shims last. Scans /proc, so do not poll it."""
    try:
        file = _file_at(path)
        pids = [int(name) for name in os.listdir("/proc") if name.isdigit()]
    except OSError:
        return ()
    holders = [_holder(pid) for pid in pids if file is not None and _has_locked(pid, path, file)]
    return tuple(sorted(holders, key=lambda holder: (holder.command == _SHIM, holder.pid)))


def _listed(holders: Sequence[Holder]) -> str:
    # A shim shares its daemon's locks, so name it only if the daemon is gone.
    named = [holder for holder in holders if holder.command != _SHIM] or list(holders)
    if not named:
        return (
            "another user's gpulayer"
            if os.geteuid()
            else "a process that is not visible here, such as one in a container"
        )
    more = f" and {len(named) - HOLDERS_NAMED_MAX} more" if len(named) > HOLDERS_NAMED_MAX else ""
    return ", ".join(str(holder) for holder in named[:HOLDERS_NAMED_MAX]) + more


def _has_locked(pid: int, path: Path, file: FileId) -> bool:
    try:
        return any(_is_lock(pid, int(fd), path, file) for fd in os.listdir(f"/proc/{pid}/fd"))
    except OSError:
        return False  # exited, or owned by another user


def _is_lock(pid: int, fd: int, path: Path, file: FileId) -> bool:
    link = f"/proc/{pid}/fd/{fd}"
    try:
        # Compare names first: stat() on an arbitrary file could hang on a dead file server.
        if os.path.basename(os.readlink(link)) != path.name:
            return False
        # A process that only queries locks also has the file open.
        return _file_id(os.stat(link)) == file and bool(_locks_of(pid, fd))
    except OSError:
        return False


def _locks_of(pid: int | str, fd: int) -> list[tuple[int, Range]]:
    """Return the type and range of each lock held through a descriptor. Raises OSError."""
    found = []
    with open(f"/proc/{pid}/fdinfo/{fd}") as file:
        for line in file:
            # lock:   1: OFDLCK ADVISORY  WRITE -1 00:1b:12 0 499
            words = line.split()
            if words[:1] == ["lock:"] and len(words) == 9 and words[2] == "OFDLCK":
                end = MILLI if words[8] == "EOF" else int(words[8]) + 1
                found.append((fcntl.F_WRLCK if words[4] == "WRITE" else fcntl.F_RDLCK, (int(words[7]), end)))
    return sorted(found)


def _holder(pid: int) -> Holder:
    try:
        uid = os.stat(f"/proc/{pid}").st_uid
    except OSError:
        return Holder(pid=pid, user="unknown", command="exited process")
    arguments = [printable(os.fsdecode(each)) for each in _read(pid, "cmdline").split(b"\0")]
    command = _command(pid, arguments)[:COMMAND_CHARACTERS_MAX]
    data_dir = _data_dir(pid, uid, arguments) if command == "gpulayer up" else ""
    return Holder(pid=pid, user=_user(uid), command=command, data_dir=data_dir)


def _command(pid: int, arguments: Sequence[str]) -> str:
    if _read(pid, "comm").strip() == b"gpulayer-shim":
        return _SHIM
    if _PRIVATE_NODE in arguments:
        return _LOCAL_RUN
    names = [os.path.basename(each) for each in arguments]
    for place, name in enumerate(names[:-1]):
        if name == "gpulayer" or arguments[place].endswith("gpulayer/__main__.py"):
            return f"gpulayer {names[place + 1]}".strip()
    return names[0] or "unnamed process"


def _data_dir(pid: int, uid: int, arguments: Sequence[str]) -> str:
    """Return the daemon's --data-dir or its default, or "" if neither is visible."""
    for place, argument in enumerate(arguments[:-1]):
        if argument == "--data-dir":
            return arguments[place + 1]
        if argument.startswith("--data-dir="):
            return argument.partition("=")[2]
    variables = (os.fsdecode(each).partition("=") for each in _read(pid, "environ").split(b"\0"))
    environ = {name: value for name, _, value in variables if name}
    return printable(default_data_dir(environ, uid)) if environ else ""


def _read(pid: int, name: str) -> bytes:
    try:
        with open(f"/proc/{pid}/{name}", "rb") as file:
            return file.read()
    except OSError:
        return b""


def _user(uid: int) -> str:
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)
