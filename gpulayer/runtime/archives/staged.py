"""Unpack and verify an archive beside the sandboxes, where it waits for the instance that starts with it. Blocks.

    KEY/files/       the directory (storage/arrivals.py has the place of KEY)
    KEY/staged.json  written last, once the files are on the disk

Every path is opened name by name, without following links, and no entry replaces another. An archive thus cannot write
outside files/. Its links may lead anywhere, as those of a service may.
"""

import errno
import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import msgspec
from msgspec import Struct

from gpulayer.files.atomic import atomic_write, sync_directory
from gpulayer.files.transfers.large_files import Appender
from gpulayer.files.transfers.tree_reader import DIRECTORY_FLAGS, open_below
from gpulayer.runtime.archives.tar_format import ENTRIES_MAX, ArchiveReader, Manifest, Member, invalid
from gpulayer.runtime.storage.arrivals import LOAD_RECORD
from gpulayer.shim.results import sync_tree

FILES = "files"
# Disk space is requested in steps of at least this size.
_ROOM_STEP_BYTES = 2**20
_ENTRY_BYTES = 4096
# A file that runs as its owner would give the daemon's account, or the job's, to the author of the archive.
_FILE_MODE_MASK = 0o777
_DIRECTORY_MODE_MASK = 0o3777
_CONFLICTS = (errno.EEXIST, errno.ENOTDIR, errno.ELOOP, errno.ENOENT, errno.EPERM, errno.ENAMETOOLONG, errno.EMLINK)


class Staged(Struct, frozen=True, kw_only=True):
    files: int
    size_bytes: int
    manifest: Manifest | None = None


def read_staged(place: Path) -> Staged | None:
    """Return None unless a complete directory is waiting there."""
    with suppress(FileNotFoundError, msgspec.DecodeError):
        if (place / FILES).is_dir():
            return msgspec.json.decode((place / LOAD_RECORD).read_bytes(), type=Staged)
    return None


def stage(archive: ArchiveReader, place: Path, has_room: Callable[[int], bool]) -> Staged:
    """Raises InvalidRequest and OSError. The caller then removes `place`."""
    (place / FILES).mkdir(mode=0o700)
    with _closed(os.open(place / FILES, DIRECTORY_FLAGS)) as top:
        unpacker = _Unpacker(archive, top, has_room)
        for member in archive.members():
            unpacker.add(member)
        unpacker.finish_directories()
    sync_tree(place / FILES)
    staged = Staged(files=unpacker.files, size_bytes=unpacker.size_bytes, manifest=archive.manifest)
    atomic_write(place / LOAD_RECORD, msgspec.json.encode(staged))
    sync_directory(place.parent)
    return staged


class _Unpacker:
    def __init__(self, archive: ArchiveReader, top: int, has_room: Callable[[int], bool]) -> None:
        self.files = 0
        self.size_bytes = 0
        self._archive = archive
        self._top = top
        self._has_room = has_room
        self._granted_bytes = 0
        self._directories: dict[str, Member | None] = {"": None}
        """None for a directory that has no entry of its own."""

    def add(self, member: Member) -> None:
        if not member.path:
            return  # the working directory itself stays private
        self._require_room(member.size + _ENTRY_BYTES)
        try:
            self._create(member)
        except OSError as error:
            if error.errno in _CONFLICTS:
                problem = "is there twice, lies below a link or a file, or has an invalid name or target"
                raise invalid(f"{member.path!r:.200} {problem}") from error
            raise

    def finish_directories(self) -> None:
        """Set modes and times last, and from the bottom up, because a directory may be read-only."""
        for path, member in sorted(self._directories.items(), reverse=True):
            if member is not None:
                with _closed(open_below(self._top, path)) as fd:
                    os.utime(fd, ns=(member.mtime_ns, member.mtime_ns))
                    os.fchmod(fd, member.mode & _DIRECTORY_MODE_MASK)

    def _create(self, member: Member) -> None:
        parent, _, name = member.path.rpartition("/")
        if member.kind == "directory":
            os.close(self._directory(member.path))
            self._directories[member.path] = member
            return
        with ExitStack() as stack:
            directory = stack.enter_context(_closed(self._directory(parent)))
            if member.kind == "file":
                self._write(member, name, directory)
            elif member.kind == "link":
                os.symlink(member.target, name, dir_fd=directory)
            else:
                other_parent, _, other_name = member.target.rpartition("/")
                other = stack.enter_context(_closed(open_below(self._top, other_parent)))
                os.link(other_name, name, src_dir_fd=other, dst_dir_fd=directory, follow_symlinks=False)

    def _directory(self, path: str) -> int:
        """Open a directory, and create what is missing of its path. Those directories count as entries too."""
        missing = path
        while missing not in self._directories:
            self._directories[missing] = None
            self._require_room(_ENTRY_BYTES)
            missing = missing.rpartition("/")[0]
        if len(self._directories) > ENTRIES_MAX + 1:
            raise invalid(f"it has more than {ENTRIES_MAX:,} directories")
        return open_below(self._top, path, creates=missing != path)

    def _write(self, member: Member, name: str, directory: int) -> None:
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW
        with _closed(os.open(name, flags, 0o600, dir_fd=directory)) as fd:
            file = Appender(fd)
            for piece in self._archive.content(member):
                file.write(piece)
            os.fchmod(fd, member.mode & _FILE_MODE_MASK)
            os.utime(fd, ns=(member.mtime_ns, member.mtime_ns))
        self.files += 1
        self.size_bytes += member.size

    def _require_room(self, size: int) -> None:
        if size > self._granted_bytes:
            self._granted_bytes = max(size, _ROOM_STEP_BYTES)
            if not self._has_room(self._granted_bytes):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        self._granted_bytes -= size


@contextmanager
def _closed(fd: int) -> Iterator[int]:
    try:
        yield fd
    finally:
        os.close(fd)
