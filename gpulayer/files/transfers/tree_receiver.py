"""Receive a tree that tree_copy.py sends. Blocks.

The receiver trusts nothing: it writes below a hidden staging directory, and moves the result into place only when the
whole tree has arrived. tree_writer.py keeps it inside the tree.

For example, `job cp train:out .` sends these frames. The first name of each path, `out`, is the tree's *top*.

    ENTRY out                creates STAGING/tree
    ENTRY out/model.pt       creates STAGING/tree/model.pt, and the DATA frames that follow fill it
    EOF                      checks every rename, and then moves the tree to ./out, or merges it into what is there

A *held* file is a large file that an interrupted copy has kept, so that the next try continues it (held_files.py).
A *passed* file has no DATA frames: a sender on the same host passes its descriptor. Begin with `TreeReceiver.take`.
"""

import errno
import os
import shutil
import stat
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import NamedTuple

from gpulayer.files.transfers.held_files import STAGING_PREFIX, HeldFiles
from gpulayer.files.transfers.large_files import Appender
from gpulayer.files.transfers.resume_frames import unpacked
from gpulayer.files.transfers.tree_copy import (
    DANGLING_HINT,
    LARGE_BYTES,
    CopiedEntry,
    changed_meanwhile,
    dangling_link,
    explained,
    is_as_sent,
    same_as_source,
)
from gpulayer.files.transfers.tree_stream import is_stream, names_descriptor
from gpulayer.files.transfers.tree_writer import TreeWriter, UnsafeEntry
from gpulayer.model.errors import GpulayerError, NotFound, Refused
from gpulayer.model.jobs.replicas.session import Copied, Frame, Kind, malformed, warning_in
from gpulayer.model.jobs.run.start_hold import is_code
from gpulayer.model.meter import Meter
from gpulayer.model.units import format_bytes
from gpulayer.system.files import (
    PRIVATE_DIRECTORY_MODE,
    is_link,
    is_writable,
    mode_here,
    why_unstorable,
)
from gpulayer.system.host import IS_WINDOWS

ENTRIES_MAX = 1_000_000
DEPTH_MAX = 200
SKIPPED_LISTED_MAX = 100
_NAMED_MAX = 3
_STAGED_TOP = "tree"
_UNSTORABLE_HINT = "skip it with --exclude, copy it alone under another name, or pack the directory with tar"


class _OpenFile(NamedTuple):
    entry: CopiedEntry
    content: Appender
    path: str
    held_as: str | None
    """Where it is written until it is complete, if not at `path`."""


def held_in(staging: str) -> dict[str, int]:
    """Return what an interrupted receiver has left in its `resumes_in`, for the sender. Call this before the next."""
    with explained("write", staging):
        if not os.path.isdir(staging):
            return {}
        held = HeldFiles(f"{staging}/held")
        held.salvage(f"{staging}/{_STAGED_TOP}")
        return held.sizes()


def directory_for(destination: str, *, must_be_directory: bool = False, written_as: str | None = None) -> str:
    """Return the directory that a copy arrives in. `written_as` is the destination before its links were resolved."""
    if os.path.isdir(destination):
        return os.path.abspath(destination)
    _refuse_stream(destination)
    parent = os.path.dirname(os.path.abspath(destination))
    if names_descriptor(destination):
        # It is closed. Like a stream, it must not be replaced: root could do that to /dev/stdout.
        _refuse_dangling(destination)
    if os.path.isdir(parent) and not must_be_directory:
        return parent
    _refuse_dangling(written_as or destination)
    missing = destination if must_be_directory else parent
    raise NotFound(f"the directory {missing!r} does not exist", hint="create it, or choose another destination")


def _refuse_dangling(destination: str) -> None:
    if dangling := dangling_link(destination):
        raise NotFound(f"cannot write {destination!r}: {dangling}", hint=DANGLING_HINT)


def _refuse_stream(target: str) -> None:
    if is_stream(target):
        raise Refused(
            f"a copy cannot replace {target!r}, which is a device, a socket or a pipe, or a link to one",
            hint="skip it with --exclude, or choose another destination; nothing was changed",
        )


class TreeReceiver:
    """Writes a tree into `destination` if that is a directory, and otherwise as `destination`. Call `close`.

    A link is followed only if it is `destination` itself and leads to a directory. A file replaces any other link:
    writing through `latest.pt` would destroy the earlier version that it leads to.
    """

    def __init__(
        self,
        destination: str,
        *,
        must_be_directory: bool = False,
        name: str | None = None,
        overwrite: bool = True,
        is_for_its_job: bool = False,
        resumes_in: str | None = None,
        meter: Meter | None = None,
        has_room: Callable[[int], bool] | None = None,
        passed: deque[int] | None = None,
    ) -> None:
        """`name` is the only name that the sender may give the tree.

        Without `overwrite`, the tree may not replace a file that differs, however old: it may be the only copy of an
        earlier result. `is_for_its_job` means that a requeued job gets its own files back, so the tree stays as it is,
        with links that lead outside it.

        `resumes_in` is a staging directory on the destination's file system, which stays if the copy is interrupted.
        `passed` gets the files that the sender passes.
        """
        self.meter = meter or Meter()
        self._has_room = has_room
        self._passed = passed
        self._is_complete = False
        self._is_for_its_job = is_for_its_job
        self.files = self.size = 0
        self.skipped: list[str] = []
        self.warning = ""
        """The sender's warning."""
        self._replaced_links: list[str] = []
        self._overwrite = overwrite
        self._destination = os.path.abspath(destination)
        self._is_destination_directory = os.path.isdir(destination)
        parent = directory_for(destination, must_be_directory=must_be_directory)
        with explained("write", parent):
            self._staging = resumes_in or os.path.join(os.path.realpath(parent), STAGING_PREFIX + os.urandom(6).hex())
            self._tree = f"{self._staging}/{_STAGED_TOP}"
            os.makedirs(self._staging, PRIVATE_DIRECTORY_MODE, exist_ok=resumes_in is not None)
            self._held = None if resumes_in is None else HeldFiles(f"{resumes_in}/held")
            self._held_sizes = {} if self._held is None else self._held.sizes()
            if os.path.isfile(self._tree):
                os.unlink(self._tree)
            shutil.rmtree(self._tree, ignore_errors=True)
        self._name = name
        self._writer: TreeWriter | None = None
        """Creates the entries below the top, once the top has arrived as a directory."""
        self._existing_top: str | None = None
        """Where the tree arrives, if something is there already."""
        self._entries = 0
        self._tree_bytes = 0
        self._file: _OpenFile | None = None

    def take(self, frame: Frame) -> bool:
        """Handle the next frame, and return whether the copy is complete and in place."""
        if frame.kind == Kind.PACKED:
            return any(map(self.take, unpacked(frame)))
        with explained("write", self._destination):
            if frame.kind == Kind.DATA:
                if self._file is None or len(frame.payload) > self._file.entry.size - self._file.content.at:
                    raise malformed("a file is longer than its stated size")
                self._file.content.write(frame.payload)
                self.meter.add(len(frame.payload))
                return False
            self._finish_file()
            if frame.kind == Kind.ENTRY:
                self._add(CopiedEntry.of(frame))
                return False
            if frame.kind != Kind.EOF or self._name is None or not os.path.lexists(self._tree):
                raise malformed(f"a copy cannot continue with {frame.kind.name}")
            self.warning = warning_in(frame)
            self._commit(self._name)
            self._is_complete = True
            return True

    def close(self) -> None:
        if self._file is not None:
            with suppress(OSError):
                os.close(self._file.content.fd)
            self._file = None
        if self._held is None or self._is_complete:
            shutil.rmtree(self._staging, ignore_errors=True)

    def discard(self) -> None:
        """Close, and keep nothing for a later try."""
        self._held = None
        self.close()

    def _add(self, entry: CopiedEntry) -> None:
        """Check an entry, and create it in the staging directory."""
        top, *below = entry.path.split("/")
        self._check_top(entry, top, below)
        # On Windows, creating a link takes a privilege, and its target would be read by other rules.
        if entry.type == "skipped" or (entry.type == "link" and IS_WINDOWS):
            if len(self.skipped) < SKIPPED_LISTED_MAX:
                self.skipped.append(entry.path)
            return
        self._check_name(entry, top, below)
        self._count(entry, depth=1 + len(below))
        self._check_destination(entry, top, below)
        try:
            self._create(entry, "/".join(below) if below else None)
        except UnsafeEntry as unsafe:
            raise _unsafe(entry, unsafe) from None
        except FileExistsError:
            is_sent_twice = not below or below[-1] in os.listdir("/".join((self._tree, *below[:-1])))
            if is_sent_twice:
                raise
            problem = "this file system does not tell it from a name that differs only in case or accents"
            raise _unstorable(entry, problem) from None

    def _check_top(self, entry: CopiedEntry, top: str, below: list[str]) -> None:
        """Require that the entry is the tree's top, or is below it. The first entry names the top."""
        self._name = self._name or top
        has_other_top = top in ("", "..") or top != self._name
        has_null = "\0" in top + entry.target
        lacks_top_directory = bool(below) and self._writer is None
        if has_other_top or has_null or lacks_top_directory:
            raise _leaves_the_directory(entry.path)

    def _check_name(self, entry: CopiedEntry, top: str, below: list[str]) -> None:
        """Require a name that this system can store, unless the entry gets the destination's name instead."""
        keeps_its_name = bool(below) or (self._is_destination_directory and top != ".")
        if keeps_its_name and (problem := why_unstorable(below[-1] if below else top)):
            raise _unstorable(entry, problem)

    def _count(self, entry: CopiedEntry, *, depth: int) -> None:
        if entry.type != "directory":
            self.files += 1
        self._entries += 1
        if depth > DEPTH_MAX or self._entries >= ENTRIES_MAX:
            raise Refused(f"a copy may have {ENTRIES_MAX} entries in {DEPTH_MAX} levels", hint="pack it with tar first")

    def _check_destination(self, entry: CopiedEntry, top: str, below: list[str]) -> None:
        """Refuse an entry that would replace a dangling link with a directory, or a file with its own copy."""
        if not below and os.path.lexists(self._top_for(top)):
            self._existing_top = self._top_for(top)
            if entry.type == "directory":
                _refuse_dangling(self._existing_top)  # perhaps its disk is not mounted
        if entry.type == "file" and self._existing_top is not None:
            _refuse_source_itself(entry, "/".join((self._existing_top, *below)))

    def _create(self, entry: CopiedEntry, below_top: str | None) -> None:
        mode = mode_here(entry.mode)
        is_valid_file = 0 <= entry.start <= entry.size < 2**63 and entry.path != "." and abs(entry.mtime_ns) < 2**63
        if below_top is None:
            if not 0 <= entry.tree_bytes < 2**63:
                raise malformed("the size of the tree is out of range")
            self._tree_bytes = entry.tree_bytes
            self.meter.total_bytes += entry.tree_bytes
            self._ask_for_room(entry.tree_bytes - sum(self._held_sizes.values()))
            # The top gets its own name only when the whole tree moves into place.
            writer = TreeWriter(self._staging)
            path = _STAGED_TOP
            whole_path = self._tree
        else:
            assert self._writer is not None
            writer = self._writer
            path = below_top
            whole_path = f"{self._tree}/{below_top}"
        if entry.type == "directory":
            writer.make_directory(path, mode | 0o700)
            if below_top is None:
                self._writer = TreeWriter(self._tree, keeps_any_link=self._is_for_its_job)
        elif entry.type == "link" and below_top is not None:
            writer.make_link(path, entry.target)
        elif entry.type == "file" and is_valid_file:
            self._begin_file(entry, writer.create_file(path, mode), whole_path)
        else:
            raise malformed(f"the entry {entry.path!r:.200} is not a file, a directory or a link")

    def _ask_for_room(self, lacking: int) -> None:
        if self._has_room is not None and lacking > 0 and not self._has_room(lacking):
            raise OSError(errno.ENOSPC, f"the disk has no room for {format_bytes(lacking)}")

    def _begin_file(self, entry: CopiedEntry, fd: int, path: str) -> None:
        held_as = None
        is_large = entry.size >= LARGE_BYTES
        if self._held is not None and (entry.start or is_large):
            os.close(fd)  # the empty file keeps the name
            held_as = self._held.path(entry.label)
            fd = self._held.open_at(entry.label, entry.start)
        self._file = _OpenFile(entry, Appender(fd, entry.start), path, held_as)
        if entry.start and entry.start > self._held_sizes.get(entry.label, 0):
            raise malformed("a file lacks its beginning")
        if is_large and not self._tree_bytes:  # the sender has announced no total
            self._ask_for_room(entry.size)
        if is_large and entry.size - entry.start > shutil.disk_usage(self._staging).free:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        self.size += entry.size
        self.meter.add_resumed(entry.start)
        if entry.is_passed:
            self._copy_passed(self._file)

    def _copy_passed(self, file: _OpenFile) -> None:
        if not self._passed:
            raise malformed("a file has not been passed")
        source = self._passed.popleft()
        try:
            file.content.copy(source, file.entry.size, self.meter.add)
            if not is_as_sent(source, file.entry, may_grow=True):
                raise changed_meanwhile(file.entry.path)
        finally:
            os.close(source)

    def _finish_file(self) -> None:
        if self._file is None:
            return
        entry, content, path, held_as = self._file
        if content.at != entry.size:
            raise malformed("a file is shorter than its stated size")
        os.utime((held_as or path) if IS_WINDOWS else content.fd, ns=(entry.mtime_ns, entry.mtime_ns))
        self._file = None
        os.close(content.fd)
        if held_as is not None:
            shutil.copymode(path, held_as)
            os.replace(held_as, path)

    def _top_for(self, name: str) -> str:
        """Return the path that a tree with this name gets."""
        top = os.path.normpath(f"{self._destination}/{name}") if self._is_destination_directory else self._destination
        return os.path.realpath(top) if name == "." else top

    def _commit(self, name: str) -> None:
        moves = list(_moves(self._tree, self._top_for(name)))
        if edited := [target for source, target in moves if self._is_protected(source, target)]:
            raise Refused(
                f"the copy would replace local files that differ: {_some([repr(each) for each in edited])}",
                hint="copy to a new directory, skip them with --exclude, or add --overwrite; nothing was changed",
            )
        for source, target in moves:
            if os.path.islink(target) and not os.path.islink(source):
                self._replaced_links.append(f"{target!r} (to {os.readlink(target)!r})")
            os.replace(source, target)

    def _is_protected(self, source: str, target: str) -> bool:
        if self._overwrite or not os.path.isfile(target):
            return False
        if source == self._tree and os.path.islink(target):  # the file that it leads to stays
            return False
        is_newer = os.stat(target).st_mtime_ns > os.lstat(source).st_mtime_ns
        # A destination that names a file is a request to replace that file, unless the local file is newer.
        is_named = source == self._tree and not self._is_destination_directory
        if is_named and not is_newer:
            return False
        if not os.path.isfile(source) or not _begins_with(source, target):
            return True
        # Its last lines may have been deleted here. A bundle's code has the time of the job's start, which is later.
        is_shorter = 0 < os.path.getsize(target) < os.path.getsize(source)
        return is_shorter and (is_newer or is_code(target))

    @property
    def warnings(self) -> list[str]:
        found = [self.warning] if self.warning else []
        if links := self._replaced_links:
            subject = "a file has replaced the link" if len(links) == 1 else "files have replaced the links"
            found.append(f"{subject} {_some(links)}; nothing was written through a link")
        return found

    @property
    def result(self) -> Copied:
        copied: Copied = {"files": self.files, "bytes": self.size, "skipped": self.skipped}
        if warnings := self.warnings:
            copied["warnings"] = warnings
        return copied


def _some(names: list[str]) -> str:
    more = f" and {len(names) - _NAMED_MAX} more" if len(names) > _NAMED_MAX else ""
    return ", ".join(sorted(names)[:_NAMED_MAX]) + more


def _begins_with(path: str, earlier: str) -> bool:
    """Return whether a file has all of an earlier one, as when a log has grown."""
    with open(path, "rb") as whole, open(earlier, "rb") as start:
        return all(whole.read(len(block)) == block for block in iter(lambda: start.read(2**20), b""))


def _leaves_the_directory(name: str) -> GpulayerError:
    return malformed(f"the path {name!r:.200} leaves the copied directory")


def _unstorable(entry: CopiedEntry, problem: str) -> GpulayerError:
    return Refused(f"cannot store {entry.path!r:.200}: {problem}", hint=_UNSTORABLE_HINT)


def _unsafe(entry: CopiedEntry, unsafe: UnsafeEntry) -> GpulayerError:
    """An honest sender may have a link that leads outside, but never such a path."""
    if unsafe.fault != "link":
        return _leaves_the_directory(entry.path)
    return Refused(
        f"the link {entry.path!r:.200} leads to {entry.target!r:.200}, which may be outside the copied directory",
        hint="skip it with --exclude NAME",
    )


def _refuse_source_itself(entry: CopiedEntry, target: str) -> None:
    """A process that has the file open would go on writing to the one that the copy has replaced."""
    try:
        is_source = entry.is_from(os.lstat(target))
    except OSError, ValueError:
        return
    if is_source:
        raise same_as_source(target)


def _is_real_directory(path: str) -> bool:
    found = os.lstat(path)
    return stat.S_ISDIR(found.st_mode) and not is_link(found)


def _moves(source: str, target: str) -> Iterator[tuple[str, str]]:
    """Yield the renames that merge a staged tree into its destination, without following the destination's links."""
    is_directory = _is_real_directory(source)
    if os.path.lexists(target) and is_directory != _is_real_directory(target):
        what = "a directory cannot replace the file or link" if is_directory else "a file cannot replace the directory"
        raise Refused(f"{what} {target!r}", hint="remove it, or choose another destination")
    _refuse_stream(target)
    if is_directory and os.path.lexists(target):
        for name in os.listdir(source):
            yield from _moves(f"{source}/{name}", f"{target}/{name}")
    elif not is_writable(parent := os.path.dirname(target)):
        raise Refused(f"the directory {parent!r} is not writable", hint="change its permissions; nothing was changed")
    else:
        yield source, target
