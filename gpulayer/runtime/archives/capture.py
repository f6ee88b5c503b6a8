"""Read a directory whose service is paused or stopped, and produce its archive. Blocks, and raises OSError.

No link is followed. The files of a paused service are first copied to a *spool*: one file without a name, which
therefore vanishes with the daemon. Those of a stopped service are read where they are, which needs no disk space.
"""

import errno
import hashlib
import os
import stat
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

from gpulayer.files.transfers.environments import is_made_by_tool
from gpulayer.files.transfers.held_files import STAGING_PREFIX
from gpulayer.files.transfers.inner_links import relative_if_inside
from gpulayer.files.transfers.tree_reader import TreeReader
from gpulayer.model.errors import Refused
from gpulayer.runtime.archives import tar_format
from gpulayer.runtime.archives.tar_format import ENTRIES_MAX, ENVIRONMENTS_MAX, Manifest, Member

_PIECE_BYTES = 2**18
_COPY_STEP_BYTES = 2**26
# XFS, Btrfs and ZFS share the blocks of a copy instead of writing them, if it begins at a multiple of their block size.
_ALIGNMENT_BYTES = 2**17


class Capture:
    """The entries of a directory at one moment. `check` is called between steps, and may raise to interrupt them."""

    def __init__(self, work: Path, check: Callable[[], None]) -> None:
        self.members: list[Member] = []
        self.left_out: list[tuple[str, str]] = []
        """Each path that the archive lacks, and why."""
        self._environments: list[bytes] = []
        self._work = os.path.realpath(work)
        self._check = check
        self._spool = -1
        self._offsets: dict[str, int] = {}
        with closing(TreeReader(self._work)) as reader:
            self._scan(reader)

    @property
    def size_bytes(self) -> int:
        return sum(member.size for member in self.members)

    def copy_to(self, spool: int) -> None:
        """Copy the files, so that the service may go on. The caller keeps `spool` open while it reads the archive."""
        end = 0
        with closing(TreeReader(self._work)) as reader:
            for member in self.members:
                if member.size >= _ALIGNMENT_BYTES:
                    end += -end % _ALIGNMENT_BYTES
                self._offsets[member.path] = end
                if member.size:
                    with _opened(reader, member) as source:
                        self._copy(source, member.size, spool, end)
                end += member.size
        self._spool = spool

    def archive(self, bundle: str | None) -> Iterator[bytes]:
        environments = tuple(self._environments[:ENVIRONMENTS_MAX])
        yield tar_format.manifest_header(Manifest(entries=len(self.members), bundle=bundle, environments=environments))
        if self._spool >= 0:
            for member in self.members:
                yield from self._encoded(member, self._spool, self._offsets[member.path])
        else:
            yield from self._encoded_in_place()
        yield tar_format.END

    def _encoded_in_place(self) -> Iterator[bytes]:
        with closing(TreeReader(self._work)) as reader:
            for member in self.members:
                if member.kind != "file":
                    yield tar_format.member_header(member)
                    continue
                with _opened(reader, member) as source:
                    yield from self._encoded(member, source, 0)

    def _encoded(self, member: Member, fd: int, offset: int) -> Iterator[bytes]:
        if member.kind == "file":
            digest = hashlib.sha256()
            for piece in self._pieces(fd, offset, member.size):
                digest.update(piece)
            member = member._replace(sha256=digest.hexdigest())
        yield tar_format.member_header(member)
        yield from self._pieces(fd, offset, member.size)
        yield tar_format.padding(member.size)

    def _scan(self, reader: TreeReader) -> None:
        pending = [""]
        while pending:
            self._check()
            path = pending.pop()
            try:
                # The last name is pushed first, so that the archive has the names in their order.
                pending += [f"{path}/{name}" if path else name for name in reversed(self._add(reader, path))]
            except PermissionError:
                if not path:
                    raise
                self.left_out.append((path, "not readable"))
            if len(self.members) + len(self.left_out) + len(pending) > ENTRIES_MAX:
                raise Refused(f"the directory has more than {ENTRIES_MAX:,} files", hint="remove or pack some of them")

    def _add(self, reader: TreeReader, path: str) -> list[str]:
        """Record one entry, and return the names that are to be read below it."""
        if not path:
            return reader.names_in(path)
        kind, status, target = reader.entry(path)
        names: list[str] = []
        if kind == "special":
            self.left_out.append((path, "a socket, a pipe or a device"))
        elif tar_format.is_too_long(path):
            self.left_out.append((path, "its path is too long"))
        elif kind == "directory" and os.path.basename(path).startswith(STAGING_PREFIX):
            self.left_out.append((path, "an unfinished upload"))
        elif is_made_by_tool(self._work, path):
            self.left_out.append((path, "an environment"))
            self._environments.append(os.fsencode(path))
        else:
            if kind == "directory":
                names = reader.names_in(path)
            elif kind == "file":
                os.close(reader.open_file(path, is_at_rest=True))  # the manifest must not count an unreadable file
            elif kind == "link":
                target = relative_if_inside(self._work, path, target)
            size = status.st_size if kind == "file" else 0
            self.members.append(Member(path, kind, stat.S_IMODE(status.st_mode), status.st_mtime_ns, size, target))
        return names

    def _copy(self, source: int, size: int, spool: int, offset: int) -> None:
        done = 0
        if copy_range := getattr(os, "copy_file_range", None):  # conda's Python lacks it
            with suppress(OSError):  # as between two file systems; a real fault recurs below
                while done < size:
                    self._check()
                    if not (
                        count := copy_range(source, spool, min(_COPY_STEP_BYTES, size - done), done, offset + done)
                    ):
                        break
                    done += count
        for piece in self._pieces(source, done, size - done):
            if os.pwrite(spool, piece, offset + done) != len(piece):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            done += len(piece)

    def _pieces(self, fd: int, offset: int, size: int) -> Iterator[bytes]:
        end = offset + size
        while offset < end:
            self._check()
            if not (piece := os.pread(fd, min(_PIECE_BYTES, end - offset), offset)):
                raise OSError(errno.ESTALE, "a file has shrunk")
            offset += len(piece)
            yield piece


def estimated_bytes(work: Path, check: Callable[[], None]) -> int:
    """Return the size of a directory's files, while its service may be changing them."""
    total = 0
    count = 0
    pending = [""]
    with closing(TreeReader(os.path.realpath(work))) as reader:
        while pending and count <= ENTRIES_MAX:
            check()
            directory = pending.pop()
            if is_made_by_tool(reader.whole_path(""), directory):
                continue
            with suppress(OSError):
                for name, status in reader.statuses_in(directory):
                    count += 1
                    if stat.S_ISREG(status.st_mode):
                        total += status.st_size
                    elif stat.S_ISDIR(status.st_mode):
                        pending.append(f"{directory}/{name}" if directory else name)
    return total


@contextmanager
def _opened(reader: TreeReader, member: Member) -> Iterator[int]:
    """Open a file, and check afterwards that nothing, such as `job cp` or a new instance, has written to it."""
    fd = reader.open_file(member.path, is_at_rest=True)
    try:
        yield fd
        status = os.fstat(fd)
    finally:
        os.close(fd)
    if (status.st_size, status.st_mtime_ns) != (member.size, member.mtime_ns):
        raise Refused(f"{member.path!r:.200} has changed during the save", hint="save it again")
