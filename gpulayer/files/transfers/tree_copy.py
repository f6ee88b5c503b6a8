"""Send a file or a directory tree as session frames, for `job cp` and inputs. tree_receiver.py receives it. Blocks."""

import errno
import json
import os
import stat
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from fnmatch import fnmatchcase
from typing import NamedTuple

import msgspec
from msgspec import Struct

from gpulayer.files.snapshots.manifest import MANIFEST_PATH
from gpulayer.files.transfers.environments import is_environment, is_made_by_tool
from gpulayer.files.transfers.held_files import STAGING_PREFIX, label_of
from gpulayer.files.transfers.tree_reader import TreeEntry, TreeReader
from gpulayer.model.errors import InvalidRequest, NotFound, Refused, StorageFailed
from gpulayer.model.jobs.replicas.session import PAYLOAD_BYTES_MAX, Frame, Kind, malformed
from gpulayer.model.jobs.run.code import OWN_DIRECTORY
from gpulayer.model.trees.tree_rules import stays_inside
from gpulayer.system.files import (
    O_BINARY,
    O_NOFOLLOW,
    O_NONBLOCK,
    is_link,
    is_rooted,
    mode_on_linux,
    with_slashes,
)

# From this size on, a file is continued in its middle, and is copied by the kernel within a host.
LARGE_BYTES = 2**20
DANGLING_HINT = "create the link's target, remove the link, or choose another destination"


class CopiedEntry(Struct, omit_defaults=True):
    """The payload of an ENTRY frame."""

    path: str
    type: str
    size: int
    mode: int
    mtime_ns: int
    target: str
    start: int = 0
    """The receiver holds this many of the file's bytes, and only the rest follows."""
    tree_bytes: int = 0
    """For the top: the size of all files when the copy began."""
    is_passed: bool = False
    """The receiver is on this host, and has got the open file instead of its bytes."""
    inode: int = 0
    """With `ctime_ns`, it lets the receiver recognize the source itself."""
    ctime_ns: int = 0

    def is_from(self, found: os.stat_result) -> bool:
        """Return whether a file of the receiver is the source of this entry.

        Device numbers differ between the hosts of a shared directory, and an inode number alone may be a coincidence.
        So the file must also be as it was sent, or have been written since.
        """
        is_unchanged = found.st_ctime_ns == self.ctime_ns
        is_written_since = found.st_mtime_ns > self.mtime_ns
        return self.inode != 0 and _inode_of(found) == self.inode and (is_unchanged or is_written_since)

    @property
    def label(self) -> str:
        return label_of(self.path.partition("/")[2], self.size, self.mtime_ns)

    def frame(self) -> Frame:
        try:
            return Frame(Kind.ENTRY, msgspec.json.encode(self))
        except UnicodeEncodeError:  # only the slower module takes a name that is not UTF-8
            return Frame.of(Kind.ENTRY, msgspec.to_builtins(self))

    @classmethod
    def of(cls, frame: Frame) -> CopiedEntry:
        try:
            with suppress(msgspec.DecodeError):
                return msgspec.json.decode(frame.payload, type=cls)
            return msgspec.convert(json.loads(frame.payload), cls)
        except msgspec.DecodeError, ValueError, RecursionError:
            raise malformed("a frame of kind ENTRY needs path, type, size, mode, mtime_ns, target") from None


class Alias(NamedTuple):
    """The other path under which a job has seen its working directory."""

    seen_as: str
    root: str
    temporary: str
    """The job's $TMPDIR, which is no part of its results."""

    def resolved(self, path: str) -> str:
        is_below = path == self.seen_as or path.startswith(f"{self.seen_as}/")
        return self.root + path.removeprefix(self.seen_as) if is_below else path


def inside(root: str, path: str, alias: Alias | None = None) -> str:
    """Return `path`, resolved against `root` and through its links. Raises InvalidRequest if that leaves `root`."""
    path = path if alias is None else alias.resolved(path)
    if "\0" not in path:
        root = os.path.realpath(root)
        resolved = os.path.realpath(os.path.join(root, path))
        if os.path.commonpath((root, resolved)) == root:
            return resolved
    is_written_inside = "\0" not in path and f"{os.path.normpath(os.path.join(root, path))}/".startswith(f"{root}/")
    problem = "leads through a link to a place outside" if is_written_inside else "is outside"
    raise InvalidRequest(
        f"{path!r:.200} {problem} the replica's directory", hint=f"use a path below {root}, or . for all of it"
    )


def name_of(path: str) -> str:
    """Return the name under which `path` arrives in a directory; "." for its contents, as for `DIR/.`."""
    name = path.rstrip("/").rpartition("/")[2]
    return "." if name in ("", "..") else name


def own_names_in(top: str) -> tuple[str, ...]:
    """Return what a copy of a whole snapshot omits. In the project, it would replace Git's HEAD and index."""
    return (".git", OWN_DIRECTORY) if os.path.lexists(f"{top}/{MANIFEST_PATH}") else ()


def is_excluded(path: str, patterns: Sequence[str]) -> bool:
    """Return whether a pattern matches a path below the top of a tree, or its last name."""
    name = path.rpartition("/")[2]
    return any(fnmatchcase(each, pattern.rstrip("/")) for each in (name, path) for pattern in patterns)


def frames_of(
    source: str,
    name: str,
    *,
    may_grow: bool,
    exclude: Sequence[str] = (),
    alias: Alias | None = None,
    is_for_its_job: bool = False,
    held: Mapping[str, int] | None = None,
    pass_file: Callable[[int], None] | None = None,
) -> Generator[Frame]:
    """Yield a tree. With `may_grow`, a file that is being appended to is sent up to its initial size.

    Below the top, it skips virtual environments, entries that have vanished, names or paths that match `exclude`,
    devices, sockets, pipes, and links that leave the tree. A copy that goes back to its job keeps those links.

    `held` is what the receiver has from an earlier try (held_files.py). `pass_file` gives it an open file.
    """
    files = _FileSender(may_grow, held or {}, pass_file)
    with explained("read", source):
        source = os.path.realpath(source)
        status = os.lstat(source)
        if stat.S_ISDIR(status.st_mode):
            with closing(TreeReader(source)) as reader:
                yield from _DirectorySender(reader, name, files, exclude, alias, is_for_its_job).frames()
        elif is_for_its_job and not stat.S_ISREG(status.st_mode):
            yield _skipped(name)
        else:
            _check_regular(status, source)  # opening a device can have effects
            yield from files.frames(os.open(source, os.O_RDONLY | O_NOFOLLOW | O_NONBLOCK | O_BINARY), source, name)
    yield Frame(Kind.EOF)


class _DirectorySender(NamedTuple):
    """The arguments of `frames_of`, for a source that is a directory."""

    reader: TreeReader
    name: str
    files: _FileSender
    exclude: Sequence[str]
    alias: Alias | None
    is_for_its_job: bool

    def frames(self) -> Iterator[Frame]:
        top = self.reader.whole_path("")
        pending = [""]
        while pending:
            path = pending.pop()
            whole_path = self.reader.whole_path(path)
            sent_as = f"{self.name}/{path}" if path else self.name
            if path and self.alias is not None and whole_path == self.alias.temporary:
                continue
            if path and self.exclude and is_excluded(path, self.exclude):
                yield _skipped(sent_as)
                continue
            try:
                found = self.reader.entry(path)
                leads_to_environment = path and found.kind == "link" and is_environment(whole_path)
                if leads_to_environment or is_made_by_tool(self.reader.whole_path(""), path):
                    yield _skipped(sent_as)
                elif found.kind == "directory":
                    # The last name is pushed first, so that the names are sent in their order.
                    names = self._names_in(path)
                    pending += [f"{path}/{each}" if path else each for each in reversed(names)]
                    mode = mode_on_linux(whole_path, found.status)
                    entry = CopiedEntry(sent_as, "directory", 0, mode, found.status.st_mtime_ns, "")
                    entry.tree_bytes = 0 if path else self._tree_bytes()
                    yield entry.frame()
                elif found.kind == "file":
                    yield from self.files.frames(self.reader.open_file(path), whole_path, sent_as)
                elif found.kind == "link":
                    yield self._link_frame(top, whole_path, sent_as, found)
                else:
                    yield _skipped(sent_as)
            except FileNotFoundError:
                yield _skipped(sent_as)
        # A tree is renamed before it is removed. The part that was still there must not pass for the whole.
        os.lstat(top)

    def _names_in(self, directory: str) -> list[str]:
        is_taken_out = not directory and not self.is_for_its_job
        omitted = own_names_in(self.reader.whole_path("")) if is_taken_out else ()
        names = self.reader.names_in(directory)
        return [name for name in names if name not in omitted and not name.startswith(STAGING_PREFIX)]

    def _tree_bytes(self) -> int:
        total = 0
        pending = [""]
        while pending:
            directory = pending.pop()
            whole_path = self.reader.whole_path(directory)
            is_temporary = self.alias is not None and whole_path == self.alias.temporary
            if directory and (is_temporary or is_made_by_tool(self.reader.whole_path(""), directory)):
                continue
            with suppress(OSError):  # the copy itself reports what it cannot read
                for name, found in self.reader.statuses_in(directory):
                    path = f"{directory}/{name}" if directory else name
                    if name.startswith(STAGING_PREFIX) or (self.exclude and is_excluded(path, self.exclude)):
                        continue
                    if stat.S_ISREG(found.st_mode):
                        total += found.st_size
                    elif stat.S_ISDIR(found.st_mode) and not is_link(found):
                        pending.append(path)
        return total

    def _link_frame(self, top: str, whole_path: str, sent_as: str, link: TreeEntry) -> Frame:
        if self.is_for_its_job:
            return _link(sent_as, link.status, _own_target(top, whole_path, link.target, self.alias))
        if target := _portable_target(top, whole_path, link.target, self.alias):
            return _link(sent_as, link.status, target)
        return _skipped(sent_as)


def _skipped(path: str) -> Frame:
    return CopiedEntry(path, "skipped", 0, 0, 0, "").frame()


def _portable_target(root: str, path: str, target: str, alias: Alias | None) -> str | None:
    """Return a link's target as a relative path, or None if it leaves the tree."""
    try:
        if is_rooted(target):
            target = target if alias is None else alias.resolved(target)
            target = os.path.relpath(os.path.realpath(target), os.path.dirname(path))
    except ValueError:  # it leads to another drive
        return None
    target = with_slashes(target)
    return target if stays_inside(with_slashes(os.path.relpath(path, root)), target) else None


def _own_target(root: str, path: str, target: str, alias: Alias | None) -> str:
    """Return a link's target, made relative only if it is an absolute path within the tree."""
    seen = target if alias is None else alias.resolved(target)
    return os.path.relpath(seen, os.path.dirname(path)) if f"{seen}/".startswith(f"{root}/") else target


class _FileSender(NamedTuple):
    may_grow: bool
    held: Mapping[str, int]
    pass_file: Callable[[int], None] | None

    def frames(self, fd: int, path: str, sent_as: str) -> Iterator[Frame]:
        """Send an open file, and close it."""
        try:
            before = os.fstat(fd)
            _check_regular(before, path)
            entry = CopiedEntry(sent_as, "file", before.st_size, mode_on_linux(path, before), before.st_mtime_ns, "")
            entry.inode = _inode_of(before)
            entry.ctime_ns = before.st_ctime_ns
            if "/" not in sent_as:
                entry.tree_bytes = entry.size
            if self.held:
                entry.start = max(0, min(entry.size, self.held.get(entry.label, 0)))
                os.lseek(fd, entry.start, os.SEEK_SET)
            left = entry.size - entry.start
            if self.pass_file is not None and left >= LARGE_BYTES:
                self.pass_file(fd)
                entry.is_passed = True
                left = 0
            yield entry.frame()
            while left and (data := os.read(fd, min(left, PAYLOAD_BYTES_MAX))):
                left -= len(data)
                yield Frame(Kind.DATA, data)
            if left or not is_as_sent(fd, entry, may_grow=self.may_grow):
                raise changed_meanwhile(path)
        finally:
            os.close(fd)


def _inode_of(found: os.stat_result) -> int:
    return found.st_ino % 2**63  # Windows has numbers of 128 bits


def is_as_sent(fd: int, entry: CopiedEntry, *, may_grow: bool) -> bool:
    found = os.fstat(fd)
    has_grown = may_grow and found.st_size > entry.size
    return has_grown or (found.st_size, found.st_mtime_ns) == (entry.size, entry.mtime_ns)


class ChangedMeanwhile(Refused):
    """A file was written while it was being read."""


def changed_meanwhile(path: str) -> Refused:
    return ChangedMeanwhile(f"{path!r} changed while it was being copied", hint="copy it again once it is complete")


def _link(path: str, found: os.stat_result, target: str) -> Frame:
    return CopiedEntry(path, "link", 0, stat.S_IMODE(found.st_mode), found.st_mtime_ns, target).frame()


def _check_regular(found: os.stat_result, path: str) -> None:
    if not stat.S_ISREG(found.st_mode):
        raise Refused(f"{path!r} is a device, a socket or a pipe", hint="copy a file or a directory")


def same_as_source(destination: str) -> Refused:
    return Refused(
        f"{destination!r} is the same file as the source of the copy",
        hint="the job works in that directory, so use the file where it is, or copy it elsewhere",
    )


def dangling_link(path: str) -> str:
    """Describe the link without a target that `path` is or leads through. Returns an empty string if there is none."""
    path = os.path.abspath(path)
    with suppress(OSError, ValueError):
        while not os.path.lexists(path) and path != os.path.dirname(path):
            path = os.path.dirname(path)
        if os.path.islink(path) and not os.path.exists(path):
            return f"{path!r} is a link to {os.readlink(path)!r}, which does not exist"
    return ""


@contextmanager
def explained(action: str, path: str) -> Iterator[None]:
    """Report a failure to read or write `path` as a GpulayerError."""
    try:
        yield
    except UnicodeEncodeError:
        raise malformed("a file name is not valid") from None
    except OSError as error:
        named = error.filename if action == "read" and isinstance(error.filename, str) else path
        text = f"cannot {action} {named!r}: {error.strerror}"
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise StorageFailed(text, hint="free up disk space there; nothing was changed", code="disk_full") from error
        hint = "patterns are not expanded; copy the directory" if "*" in named else "check the path"
        if action == "write" and error.errno in (errno.ENOENT, errno.EEXIST) and (dangling := dangling_link(path)):
            text = f"cannot write {path!r}: {dangling}"
            hint = DANGLING_HINT
        raise (NotFound if error.errno == errno.ENOENT else Refused)(text, hint=hint) from error
