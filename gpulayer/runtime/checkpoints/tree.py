"""Read and write the directory of a checkpoint. Blocks.

files/transfers/tree_reader.py and files/transfers/tree_writer.py keep both inside the directory. This module adds what
a checkpoint needs: files that the job changes meanwhile are noticed, contents have checksums, and a new tree is durable
before it is used.
"""

import errno
import fcntl
import hashlib
import os
import shutil
import signal
import stat
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Literal

from msgspec.structs import replace

from gpulayer.core.replica.checkpoint_files import DEPTH_MAX, DIRECTORY_ENTRIES_MAX, ENTRIES_MAX, CheckpointEntry
from gpulayer.core.replica.save_pointers import Pointer, candidates
from gpulayer.files.transfers.environments import is_made_by_tool
from gpulayer.files.transfers.held_files import STAGING_PREFIX
from gpulayer.files.transfers.inner_links import relative_if_inside
from gpulayer.files.transfers.large_files import Appender
from gpulayer.files.transfers.tree_reader import DIRECTORY_FLAGS, TreeReader
from gpulayer.files.transfers.tree_writer import TreeWriter
from gpulayer.model.trees.tree_rules import stays_inside
from gpulayer.runtime.checkpoints.file_formats import completeness
from gpulayer.runtime.storage.removal import remove_tree
from gpulayer.runtime.weights.pack_files import sync_file_system
from gpulayer.shim import linux

PIECE_BYTES = 256 * 1024
# With more entries, one sync of the file system is faster than one of each.
SYNCED_ALONE_MAX = 200
# The largest files are opened at once, so that a job which replaces them meanwhile does not spoil the copy.
HELD_MAX = 128


class Changed(Exception):
    """The job has changed a file since it was listed."""


class Damaged(OSError):
    """Files differ from their checksums, or a record cannot be read."""

    def __init__(self) -> None:
        super().__init__(errno.EBADMSG, "it is damaged")


class Tree:
    """The entries of `path` below `root`, as they were at one moment. Raises OSError. Call `close`.

    `aliases` are other paths of `root`, which the job may have used in its links.
    `is_directory` lists a service's whole directory: with its links to data elsewhere, and without its environments.
    """

    def __init__(self, root: Path, path: str = "", aliases: Sequence[Path] = (), *, is_directory: bool = False) -> None:
        self._is_directory = is_directory
        self._entries_max = DIRECTORY_ENTRIES_MAX if is_directory else ENTRIES_MAX
        self.entries: list[CheckpointEntry] = []
        self.skipped: list[bytes] = []
        """Links that lead outside, sockets and pipes."""
        self.is_at_rest = False
        """The caller sets this if no process of the job is left, which saves system calls for each file."""
        self.renamed: set[bytes] = set()
        """The files that have got their name after their last write, as those of an atomic save do."""
        self.digests: dict[bytes, bytes] = {}
        """The SHA-256 of each file that has been hashed. `read` verifies those that are known beforehand."""
        self.texts: Mapping[bytes, bytes] = {}
        """Files that are read with this content instead of their own, which stays as it is."""
        self._prefixes = [os.fsencode(os.path.normpath(each / path)) + b"/" for each in (root, *aliases)]
        self.until_closed = ExitStack()
        self._held: dict[bytes, int] = {}
        self._reader: TreeReader | None = None
        os.stat(root)  # a missing `path` is an empty checkpoint, but a missing root is an error
        try:
            self._reader = TreeReader(str(root), path)
        except FileNotFoundError:
            return
        try:
            self._list(self._reader, "", depth=0)
        except FileNotFoundError:
            self.close()
            raise Changed from None
        except OSError:
            self.close()
            raise

    def _list(self, reader: TreeReader, directory: str, depth: int) -> None:
        for name, status in sorted(reader.statuses_in(directory), key=lambda each: os.fsencode(each[0])):
            if name.startswith(STAGING_PREFIX):
                continue
            if len(self.entries) >= self._entries_max or depth >= DEPTH_MAX:
                raise OSError(errno.EFBIG, f"it has more than {self._entries_max} entries or {DEPTH_MAX} levels")
            path = f"{directory}/{name}" if directory else name
            stored_path = os.fsencode(path)
            if self._is_directory and (not _is_readable(status) or is_made_by_tool(reader.whole_path(""), path)):
                self.skipped.append(stored_path)
                continue
            if stat.S_ISREG(status.st_mode):
                self._add_file(stored_path, status)
                continue
            kind, status, written_target = reader.entry(path)
            mode = status.st_mode & 0o777
            if kind == "file":
                raise FileNotFoundError(path)  # it has just been replaced
            if kind == "link" and self._is_directory:
                written_target = relative_if_inside(reader.whole_path(""), path, written_target)
            if kind == "directory":
                self.entries.append(CheckpointEntry(stored_path, "directory", 0, status.st_mtime_ns, mode))
                self._list(reader, path, depth + 1)
            elif kind == "link" and (target := self._target(stored_path, os.fsencode(written_target))):
                self.entries.append(CheckpointEntry(stored_path, "link", target=target))
            else:
                self.skipped.append(stored_path)

    def _add_file(self, path: bytes, status: os.stat_result) -> None:
        self.entries.append(CheckpointEntry(path, "file", status.st_size, status.st_mtime_ns, status.st_mode & 0o777))
        if status.st_ctime_ns > status.st_mtime_ns:
            self.renamed.add(path)

    def _target(self, path: bytes, target: bytes) -> bytes:
        for prefix in self._prefixes:
            if target.startswith(prefix):
                target = b"../" * path.count(b"/") + target.removeprefix(prefix)
        return target if self._is_directory or stays_inside(os.fsdecode(path), os.fsdecode(target)) else b""

    def hold(self) -> None:
        """Open the largest files. Raises Changed if any file other than a log is open for writing."""
        largest_first = sorted(self.entries, key=lambda each: -each.size)
        for place, entry in enumerate(largest_first[:HELD_MAX] if self.is_at_rest else largest_first):
            if entry.is_saved_state and entry.path not in self.texts:
                fd = self._held[entry.path] = self._open(entry)
                if _is_open_for_writing(fd):
                    raise Changed
                if place >= HELD_MAX:
                    os.close(self._held.pop(entry.path))

    def _open(self, entry: CheckpointEntry) -> int:
        assert self._reader is not None
        if entry.path in self.texts:
            return _in_memory(self.texts[entry.path], entry)
        try:
            fd = self._reader.open_file(os.fsdecode(entry.path), is_at_rest=self.is_at_rest)
        except FileNotFoundError:
            raise Changed from None
        if not _is_unchanged(fd, entry):
            os.close(fd)
            raise Changed
        return fd

    def completeness(self, entry: CheckpointEntry) -> Literal["whole", "cut"] | None:
        """Return what a file itself shows about its writer's progress, if anything. Raises Changed."""
        fd = self._open(entry)
        try:
            return completeness(fd, entry.path, entry.size)
        finally:
            os.close(fd)

    def pointers(self) -> list[Pointer]:
        """Read the links and the small files that may name a save. Raises Changed."""
        return [self._pointer(each) for each in candidates(self.entries)]

    def _pointer(self, entry: CheckpointEntry) -> Pointer:
        assert self._reader is not None
        if entry.kind == "file":
            return Pointer(entry, entry.mtime_ns, b"".join(self.read(entry)))
        try:
            return Pointer(entry, self._reader.entry(os.fsdecode(entry.path)).status.st_mtime_ns)
        except FileNotFoundError:
            raise Changed from None

    def read(self, entry: CheckpointEntry, start: int = 0, *, hashes: bool = False) -> Iterator[bytes]:
        """Yield the bytes from `start` to `entry.size`, or raise Changed. Raises Damaged after the last of them."""
        digest = hashlib.sha256() if not start and (hashes or entry.path in self.digests) else None
        with self.opened(entry) as fd:
            for offset in range(start, entry.size, PIECE_BYTES):
                size = min(PIECE_BYTES, entry.size - offset)
                if len(piece := os.pread(fd, size, offset)) != size:
                    raise Changed
                if digest is not None:
                    digest.update(piece)
                yield piece
        if digest is not None and self.digests.setdefault(entry.path, digest.digest()) != digest.digest():
            raise Damaged

    @contextmanager
    def opened(self, entry: CheckpointEntry) -> Iterator[int]:
        """Raises Changed, also at the end of the block."""
        was_held = entry.path in self._held
        fd = self._held.pop(entry.path) if was_held else self._open(entry)
        try:
            yield fd
            # A small file is read in one call, just after the first check.
            is_checked = self.is_at_rest and entry.size <= PIECE_BYTES and not was_held
            if not is_checked and not _is_unchanged(fd, entry):
                raise Changed
        finally:
            os.close(fd)

    def link(self, entry: CheckpointEntry, writer: TreeWriter) -> bool:
        """Give a file a second name, at the same path in another tree. Return False if that is not possible."""
        if entry.path in self.texts:
            return False
        with suppress(OSError, Changed):
            fd = self._open(entry)
            try:
                writer.share_file(os.fsdecode(entry.path), fd)
                return True
            finally:
                os.close(fd)
        return False

    def close(self) -> None:
        for fd in self._held.values():
            os.close(fd)
        if self._reader is not None:
            self._reader.close()
        self._held = {}
        self._reader = None
        self.until_closed.close()


def _in_memory(content: bytes, entry: CheckpointEntry) -> int:
    """Return the descriptor of a file without a name, which matches `entry`."""
    with open(linux.memfd_create(b"pointer"), "wb") as file:
        file.write(content)
        file.flush()
        os.utime(file.fileno(), ns=(entry.mtime_ns, entry.mtime_ns))
        return os.dup(file.fileno())


def _is_readable(status: os.stat_result) -> bool:
    """A daemon that is not root cannot read what a job has closed, or what a container has written as another user."""
    needed = 0o5 if stat.S_ISDIR(status.st_mode) else 0o4
    own = os.geteuid()
    if status.st_uid == own:
        needed <<= 6
    elif status.st_gid == os.getegid():
        needed <<= 3
    return own == 0 or status.st_mode & needed == needed


def _is_unchanged(fd: int, entry: CheckpointEntry) -> bool:
    found = os.fstat(fd)
    is_same = (found.st_size, found.st_mtime_ns) == (entry.size, entry.mtime_ns)
    return stat.S_ISREG(found.st_mode) and (is_same or (not entry.is_saved_state and found.st_size >= entry.size))


def _is_open_for_writing(fd: int) -> bool:
    """The kernel refuses a read lease on such a file. A file system without leases leaves only the quiet time."""
    try:
        fcntl.fcntl(fd, fcntl.F_SETSIG, signal.SIGURG)  # a writer would otherwise end this process with SIGIO
        fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_RDLCK)
        fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_UNLCK)
    except OSError as error:
        return error.errno == errno.EAGAIN
    return False


class NewTree:
    """A tree that is built at `path`, which only the daemon can reach. Raises OSError. Call `close`."""

    def __init__(self, path: Path, owner: tuple[int, int] | None = None, *, is_directory: bool = False) -> None:
        self.path = path
        self._is_directory = is_directory
        self._owner = owner
        self.digests: dict[bytes, bytes] = {}
        """The SHA-256 of the files, as far as they are known."""
        self._entries: list[CheckpointEntry] = []
        self._fd = self._created()
        self._writer = TreeWriter(self._fd, keeps_any_link=self._is_directory)

    def _created(self) -> int:
        remove_tree(self.path)
        self.path.mkdir(mode=0o755)
        return os.open(self.path, DIRECTORY_FLAGS)

    def clear(self) -> None:
        old = self._fd
        self._fd = self._created()
        self._entries = []
        self._writer = TreeWriter(self._fd, keeps_any_link=self._is_directory)
        self.digests = {}
        os.close(old)

    def begin(self, entries: Sequence[CheckpointEntry], alike: Tree | None) -> list[CheckpointEntry]:
        """Create the directories and links, link the files that `alike` has too, and return the other files.

        The entries must be valid (core/replica/checkpoint_files.py).
        """
        known = set(alike.entries if alike else ())
        wanted = list[CheckpointEntry]()
        self._entries += entries
        for each in entries:
            if each.kind == "directory":
                self._writer.make_directory(os.fsdecode(each.path), each.mode & 0o777 | 0o700)
            elif each.kind == "link":
                self._writer.make_link(os.fsdecode(each.path), os.fsdecode(each.target))
            elif alike is None or each not in known or not alike.link(each, self._writer):
                wanted.append(each)
                continue
            elif each.path in alike.digests:
                self.digests[each.path] = alike.digests[each.path]
            self._give(each.path)
        return wanted

    def copy(self, entry: CheckpointEntry, source: Tree, on_bytes: Callable[[int], None]) -> None:
        """Add a file of another tree on this node. Raises Changed and Damaged."""
        content = Appender(self._writer.create_file(os.fsdecode(entry.path), 0o600))
        try:
            if entry.path in source.digests:
                for piece in source.read(entry):
                    content.write(piece)
                    on_bytes(len(piece))
            else:
                with source.opened(entry) as fd:
                    content.copy(fd, entry.size, on_bytes)
            os.utime(content.fd, ns=(entry.mtime_ns, entry.mtime_ns))
            os.fchmod(content.fd, entry.restored_mode)
        finally:
            os.close(content.fd)
        self._give(entry.path)

    def take(self, entry: CheckpointEntry, source: str) -> None:
        """Move in a file that has its time and its mode."""
        try:
            self._writer.move_file(os.fsdecode(entry.path), source)
        except OSError as error:
            if error.errno != errno.EXDEV:
                raise
            shutil.move(source, self.path / os.fsdecode(entry.path))
        self._give(entry.path)

    def entries_as_written(self) -> list[CheckpointEntry]:
        """Return the entries as a listing would show its files and links."""
        return [
            replace(each, mode=each.restored_mode) if each.kind == "file" and not each.mode & 0o400 else each
            for each in self._entries
        ]

    def _give(self, path: bytes) -> None:
        if self._owner is not None:
            os.chown(path, *self._owner, dir_fd=self._fd, follow_symlinks=False)

    def move_to(self, directory: int, name: str) -> None:
        """Make the tree durable under a name that does not exist."""
        for each in self._entries:
            if each.kind == "directory":
                if self._is_directory:  # the daemon's umask has closed it
                    os.chmod(each.path, each.mode & 0o777 | 0o700, dir_fd=self._fd)
                os.utime(each.path, ns=(each.mtime_ns, each.mtime_ns), dir_fd=self._fd)
        self._give(b".")
        self._sync()
        os.rename(self.path, name, dst_dir_fd=directory)
        os.fsync(directory)

    def _sync(self) -> None:
        if len(self._entries) > SYNCED_ALONE_MAX:
            sync_file_system(self.path)
            return
        for path in (*(each.path for each in self._entries if each.kind != "link"), b"."):
            fd = os.open(path, os.O_RDONLY | os.O_NOFOLLOW, dir_fd=self._fd)
            try:
                os.fsync(fd)
            finally:
                os.close(fd)

    def close(self) -> None:
        os.close(self._fd)
        remove_tree(self.path)
