"""Keep this node's checkpoints, below `<data>/checkpoints/`. Blocks.

    JOB.REPLICA.ATTEMPT.0             a record: where in that attempt's sandbox the checkpoint is, and what was restored
    JOB.REPLICA.ATTEMPT.SERIAL/       a whole copy
    JOB.REPLICA.ATTEMPT.SERIAL.sums   its entries and their checksums; an old copy has none
    running/                          see work_path.py

A record keeps its sandbox from being removed. When the job ends, the record moves into the sandbox, which is from then
on a result like any other. It moves back if another job resumes from that checkpoint.

A superseded sandbox loses only the files that this daemon has passed on. The others stay among its results.
"""

import errno
import math
import os
import threading
import time
from collections.abc import Iterable
from contextlib import closing, suppress
from pathlib import Path
from typing import Literal, NamedTuple

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from gpulayer.core.disk.ranks import FOR_A_JOB, FOR_A_TRANSFER, Cost
from gpulayer.core.replica.checkpoint_files import CheckpointEntry, written
from gpulayer.core.replica.unfinished_saves import SETTLE_SECONDS, FileState, Settled, settle, was_killed
from gpulayer.files.atomic import atomic_write
from gpulayer.files.transfers.tree_reader import open_below
from gpulayer.model.ids import AttemptId, ReplicaId
from gpulayer.model.jobs.replicas.replica import Saved
from gpulayer.runtime.checkpoints.file_formats import worth_examining
from gpulayer.runtime.checkpoints.package_list import read_packages
from gpulayer.runtime.checkpoints.tree import Changed, Damaged, NewTree, Tree
from gpulayer.runtime.checkpoints.work_path import TEMPORARY, moved_work
from gpulayer.runtime.process.adoption import exit_of, is_setup
from gpulayer.runtime.process.sandbox.sandboxes import Sandboxes, attempt_id
from gpulayer.runtime.process.shim_link import living_shim
from gpulayer.runtime.storage.arrivals import Arrivals
from gpulayer.runtime.storage.removal import make_writable, remove_tree
from gpulayer.runtime.storage.room import Demand, MakeRoomInThread, fits, space_of
from gpulayer.shim import linux

INCOMING = "incoming-"
SUMS = ".sums"
STARTING_SECONDS = 10.0
RELEASED = "checkpoint.record"
_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC


class Name(NamedTuple):
    attempt: AttemptId
    serial: int = 0

    def __str__(self) -> str:
        return f"{self.attempt}.{self.serial}"


def parsed_name(text: str) -> Name | None:
    before, _, serial = text.rpartition(".")
    attempt = attempt_id(before)
    return Name(attempt, int(serial)) if attempt and serial.isascii() and serial.isdigit() else None


def stored_name(replica: ReplicaId, saved: Saved) -> Name:
    """Return the name that one of a replica's checkpoints has on its node."""
    return Name(AttemptId(ReplicaId(saved.job or replica.job, replica.index), saved.attempt), saved.serial)


class _Restored(Struct, frozen=True):
    path: str
    received: tuple[CheckpointEntry, ...] = ()
    """The files of rank 0, which are not this rank's checkpoint until it changes them."""
    inherited: tuple[CheckpointEntry, ...] = ()
    """The other files that the attempt started with."""


class _Sums(Struct, frozen=True):
    settled: Settled
    digests: dict[bytes, bytes]


class _End(NamedTuple):
    how: Literal["running", "clean", "killed", "host_down"]
    at_utc: float = 0.0
    has_failed: bool = False
    """It has failed without a stop signal."""


class CheckpointStore:
    """The methods raise OSError."""

    def __init__(self, data_dir: Path, reserve_bytes: int = 0, make_room: MakeRoomInThread = fits) -> None:
        self.root = data_dir.absolute() / "checkpoints"
        self._reserve_bytes = reserve_bytes
        self._make_room = make_room
        self._sandboxes = Sandboxes(data_dir.absolute())
        self.arrivals = Arrivals(self._sandboxes.root)
        self.transfers = self._sandboxes.transfers
        """The daemon replaces it with the one that all of its readers share."""
        self._fetched_at: dict[AttemptId, float] = {}
        """When this node last fetched each attempt's checkpoint, by the monotonic clock."""
        self._last_offered: tuple[Name, _End, list[CheckpointEntry], Settled] | None = None
        self._settling = [threading.Lock() for _ in range(16)]
        self._passed_on: dict[Name, frozenset[CheckpointEntry]] = {}

    def note_passed_on(self, name: Name, entries: Iterable[CheckpointEntry]) -> None:
        """Record which files of a sandbox its latest reader has taken."""
        if not name.serial and self.has(name):
            self._passed_on[name] = frozenset(entries)

    def note_fetched(self, attempt: AttemptId) -> None:
        recent = {each: at for each, at in self._fetched_at.items() if self.has_just_fetched(each)}
        self._fetched_at = recent | {attempt: time.monotonic()}

    def has_just_fetched(self, attempt: AttemptId) -> bool:
        """Return whether an attempt on this node is about to start from this checkpoint, and so needs no copy of it."""
        return time.monotonic() < self._fetched_at.get(attempt, -math.inf) + STARTING_SECONDS

    def has_room_for_copy(self, size_bytes: int) -> bool:
        reserve = space_of(self.root.parent, self._reserve_bytes).room_bytes
        return self._make_room(Demand(path=self.root, size_bytes=size_bytes, reserve_bytes=reserve, up_to=FOR_A_JOB))

    def has_room_to_restore(self, size_bytes: int, up_to: Cost) -> bool:
        path = self._sandboxes.root
        reserve = 2 * self._reserve_bytes  # clear of the level at which the node reports a low disk
        if up_to < FOR_A_JOB:
            # Only a replica that has its place may use the node's reserve.
            reserve = space_of(path, self._reserve_bytes).room_bytes
        return self._make_room(Demand(path=path, size_bytes=size_bytes, reserve_bytes=reserve, up_to=up_to))

    def has_room_for_spool(self, size_bytes: int) -> bool:
        """A save's copy may leave room short while it lasts, but must stay above the disk guard's floor."""
        path = self._sandboxes.root
        reserve = space_of(path, self._reserve_bytes).floor_bytes
        return self._make_room(Demand(path=path, size_bytes=size_bytes, reserve_bytes=reserve, up_to=FOR_A_TRANSFER))

    def has_room_for_attempt(self, size_bytes: int) -> bool:
        """The files of a job that has its place may use the disk's reserve, as those that it writes may."""
        return self.has_room_to_restore(size_bytes, FOR_A_JOB) or space_of(self._sandboxes.root).free_bytes > size_bytes

    def names(self) -> list[Name]:
        with suppress(FileNotFoundError):
            return sorted(filter(None, map(parsed_name, os.listdir(self.root))))
        return []

    def is_in_use(self) -> bool:
        return self.root.is_dir()

    def has(self, name: Name) -> bool:
        return os.path.lexists(self.root / str(name))

    def __contains__(self, attempt: object) -> bool:
        """Return whether an attempt's sandbox has a checkpoint that may still be needed."""
        return isinstance(attempt, AttemptId) and self.has(Name(attempt))

    def age_seconds(self, name: Name) -> float:
        return time.time() - os.lstat(self.root / str(name)).st_ctime

    def remove(self, name: Name) -> None:
        """Delete a copy. In a sandbox, delete the temporary files, and those that the successor has."""
        if name.serial:
            # A half-removed copy must not keep its name.
            with suppress(FileNotFoundError):
                remove_tree((self.root / str(name)).rename(self.root / f"{INCOMING}removed-{name}"))
            (self.root / f"{name}{SUMS}").unlink(missing_ok=True)
            return
        # The job may have made its directory unreadable. Whatever stays is a result like any other.
        with suppress(OSError, Changed):
            self._remove_from_work(name.attempt, TEMPORARY)
            self._remove_duplicates(name)
        (self.root / str(name)).unlink(missing_ok=True)
        self._passed_on.pop(name, None)
        self._last_offered = None

    def _remove_duplicates(self, name: Name) -> None:
        path = _read(self.root / str(name), _Restored).path
        with closing(self.open(name)) as tree:
            files = {each for each in tree.entries if each.kind == "file"}
        has_run = any(not is_setup(run.marker) for run in self._sandboxes.runs(name.attempt))
        duplicates = files & self._passed_on.get(name, frozenset()) if has_run else files
        if duplicates == files and not tree.skipped:
            self._remove_from_work(name.attempt, path)
            return
        for each in duplicates:
            self._remove_from_work(name.attempt, f"{path}/{os.fsdecode(each.path)}")

    def _remove_from_work(self, attempt: AttemptId, path: str) -> None:
        parent, _, last = path.rpartition("/")
        work = os.open(self._work(attempt), _DIRECTORY)
        try:
            fd = open_below(work, parent)
        except FileNotFoundError, NotADirectoryError:
            return  # the job has removed a directory on the way, or has replaced it by a link
        finally:
            os.close(work)
        # The tree first moves out of the job's reach.
        removed = self._sandboxes.path(attempt) / "checkpoint.old"
        try:
            remove_tree(removed)
            with suppress(FileNotFoundError, PermissionError):
                make_writable(Path(os.fsdecode(last)), fd)  # a directory that moves gets another `..`
                os.rename(last, removed, src_dir_fd=fd)
        finally:
            os.close(fd)
        if removed.is_symlink() or removed.is_file():
            removed.unlink()
        remove_tree(removed)

    def release(self, attempt: AttemptId) -> None:
        """Leave a checkpoint in its sandbox, as one of the job's results."""
        self._passed_on.pop(Name(attempt), None)
        try:
            (self.root / str(Name(attempt))).rename(self._sandboxes.path(attempt) / RELEASED)
        except OSError:  # the sandbox is gone, or the disk is full; `retain` can do without the record
            (self.root / str(Name(attempt))).unlink(missing_ok=True)

    def retain(self, name: Name, path: str) -> bool:
        """Keep an ended job's checkpoint for a job that resumes from it. Return False if it is gone."""
        if name.serial:
            return self.has(name)
        if not os.path.lexists(self._work(name.attempt) / path):
            return False
        self.root.mkdir(mode=0o700, exist_ok=True)
        with suppress(FileNotFoundError):
            (self._sandboxes.path(name.attempt) / RELEASED).rename(self.root / str(name))
        if not self.has(name):
            atomic_write(self.root / str(name), msgspec.msgpack.encode(_Restored(path)))
        return True

    def remove_incomplete(self) -> None:
        """Call this only while nothing is being received."""
        for path in self.root.glob(f"{INCOMING}*"):
            remove_tree(path)
        for path in self.root.glob(f"*{SUMS}"):
            if not path.with_suffix("").exists():
                path.unlink()

    def open(self, name: Name) -> Tree:
        """Return a checkpoint with all of its files. Raises FileNotFoundError, Damaged and Changed."""
        if name.serial:
            return self._open_copy(name)
        record = self._record(name.attempt)
        seen_at = (self._sandboxes.read_attempt(name.attempt) or {}).get("work_path")
        aliases = (self._sandboxes.work(name.attempt), *([Path(seen_at)] if seen_at else []))
        tree = Tree(self._work(name.attempt), record.path, aliases)
        tree.until_closed.enter_context(self.transfers.holding([str(name.attempt)]))
        tree.entries = written(tree.entries, set(record.received))
        tree.is_at_rest = self._end_of(name.attempt).how != "running"
        return tree

    def open_directory(self, attempt: AttemptId) -> Tree:
        """Return a service's whole working directory. Raises FileNotFoundError, and Changed while it is in use."""
        # The shim outlasts the service's last process, which may still be saving after the command has exited.
        shims = (self._sandboxes.read_shim(each) for each in self._sandboxes.users_of(attempt))
        if any(living_shim(each, linux.boot_id()) for each in shims):
            raise Changed
        work = self._sandboxes.work(attempt)
        tree = Tree(work.resolve(), aliases=(work,), is_directory=True)
        tree.until_closed.enter_context(self.transfers.holding([str(attempt)]))
        tree.is_at_rest = True
        return tree

    def packages_of(self, attempt: AttemptId) -> tuple[str, ...]:
        return read_packages(self._sandboxes.work(attempt).resolve())

    def _open_copy(self, name: Name) -> Tree:
        tree = Tree(self.root / str(name))
        try:
            with suppress(FileNotFoundError):
                sums = _read(self.root / f"{name}{SUMS}", _Sums)
                if _layout(tree.entries) != _layout(sums.settled.entries):
                    raise Damaged
                tree.digests = dict(sums.digests)
        except OSError:
            tree.close()
            raise
        return tree

    def mark_damaged(self, name: Name) -> None:
        """Make a copy unusable, without deleting files that its owner may want to rescue."""
        if name.serial:
            with suppress(OSError):  # the next read then finds the damage again
                os.truncate(self.root / f"{name}{SUMS}", 0)

    def settle(self, name: Name, tree: Tree) -> Settled:
        """Remove the unfinished saves from the entries of an open checkpoint. Raises Changed."""
        if name.serial:
            # They were left out when the copy was made, and its restore reports them.
            with suppress(FileNotFoundError):
                return replace(_read(self.root / f"{name}{SUMS}", _Sums).settled, entries=tuple(tree.entries))
            return Settled(tuple(tree.entries))
        inherited = set(self._record(name.attempt).inherited)
        end = self._end_of(name.attempt)
        files = [each for each in tree.entries if each.is_saved_state and each not in inherited]
        states: dict[bytes, FileState] = {}
        # A host goes down at an unknown time, so its last write counts as the end.
        end_ns = max((each.mtime_ns for each in files), default=0) if end.how == "host_down" else end.at_utc * 1e9
        recent_ns = end_ns - SETTLE_SECONDS * 1e9
        examined = worth_examining(files)
        for each in files:
            state = tree.completeness(each) if each.path in examined else None
            state = state or ("whole" if each.path in tree.renamed else None)
            is_recent = end.how in ("killed", "host_down") and each.mtime_ns >= recent_ns
            if state == "cut":
                states[each.path] = "cut"
            elif end.how == "host_down" and is_recent and not each.path.endswith(b".json"):
                states[each.path] = "recent"  # its end may have reached the disk without its middle
            else:
                states[each.path] = state or ("recent" if is_recent else "quiet")
        settled = settle(
            tree.entries,
            states,
            is_clean=end.how == "clean",
            has_failed=end.has_failed,
            recent_ns=recent_ns,
            pointers=tree.pointers(),
        )
        tree.entries = list(settled.entries)
        tree.texts = settled.texts
        return settled

    def settle_to_offer(self, name: Name, tree: Tree) -> Settled:
        """Also check that nothing is being written. After a drain, a fetch, a restore and a copy all ask for this."""
        with self._settling[hash(name) % len(self._settling)]:
            return self._settle_once(name, tree)

    def _settle_once(self, name: Name, tree: Tree) -> Settled:
        listed = tree.entries
        end = None if name.serial else self._end_of(name.attempt)
        if (last := self._last_offered) is not None and last[:3] == (name, end, listed):
            tree.entries = list(last[3].entries)
            tree.texts = last[3].texts
            return last[3]
        settled = self.settle(name, tree)
        tree.hold()
        self._last_offered = None if end is None or not end.at_utc else (name, end, listed, settled)
        return settled

    def has_run_command(self, attempt: AttemptId) -> bool:
        return any(not is_setup(each.marker) for each in self._sandboxes.runs(attempt))

    def _end_of(self, attempt: AttemptId) -> _End:
        if not (runs := self._sandboxes.runs(attempt)):
            return _End("clean")
        run, marker, note = runs[-1]
        if note is not None:
            exit = exit_of(run, note)
            if was_killed(exit, marker.get("writer_killed")):
                return _End("killed", exit.ended_at_utc)
            return _End("clean", exit.ended_at_utc, has_failed=exit.ended_by == "itself" and not exit.succeeded)
        # A shim that was killed while no daemon ran has left its shim.json.
        is_running = living_shim(self._sandboxes.read_shim(attempt), linux.boot_id()) is not None
        return _End("running", time.time()) if is_running else _End("host_down")

    def _record(self, attempt: AttemptId) -> _Restored:
        try:
            return _read(self.root / str(Name(attempt)), _Restored)
        except FileNotFoundError:
            return _read(self._sandboxes.path(attempt) / RELEASED, _Restored)

    def _work(self, attempt: AttemptId) -> Path:
        return moved_work(self._sandboxes.path(attempt)) or self._sandboxes.work(attempt)

    def new_copy(self, name: Name) -> NewTree:
        self.root.mkdir(mode=0o700, exist_ok=True)
        return NewTree(self.root / f"{INCOMING}{name}")

    def commit_copy(self, tree: NewTree, name: Name, settled: Settled) -> None:
        if self.has(name):
            raise OSError(errno.EEXIST, os.strerror(errno.EEXIST))
        atomic_write(self.root / f"{name}{SUMS}", msgspec.msgpack.encode(_Sums(settled, tree.digests)))
        fd = os.open(self.root, _DIRECTORY)
        try:
            tree.move_to(fd, str(name))
        finally:
            os.close(fd)

    def new_directory(self, attempt: AttemptId, owner: tuple[int, int] | None) -> NewTree:
        return NewTree(self._sandboxes.path(attempt) / "checkpoint.new", owner)

    def install(self, attempt: AttemptId, path: str, owner: tuple[int, int] | None, tree: NewTree | None) -> None:
        """Put a tree at `path` in a sandbox that has no process. Without one, files from the bundle stay there."""
        parent, _, name = path.rpartition("/")
        old = self._sandboxes.path(attempt) / "checkpoint.old"
        work = os.open(self._sandboxes.work(attempt), _DIRECTORY)
        try:
            fd = open_below(work, parent if tree else path, owner, creates=True)
        finally:
            os.close(work)
        try:
            if tree is not None:
                remove_tree(old)
                with suppress(FileNotFoundError):
                    os.rename(name, old, src_dir_fd=fd)
                tree.move_to(fd, name)
                remove_tree(old)
        finally:
            os.close(fd)

    def mark_restored(
        self, attempt: AttemptId, path: str, from_first_rank: set[bytes], restored: NewTree | None = None
    ) -> None:
        """Without a `restored` tree, the attempt starts with whatever its bundle has at `path`."""
        if restored is not None:
            entries = restored.entries_as_written()
        else:
            with closing(Tree(self._work(attempt), path)) as tree:
                entries = tree.entries
        received = tuple(each for each in entries if each.path in from_first_rank)
        inherited = tuple(each for each in entries if each.is_saved_state and each.path not in from_first_rank)
        self.root.mkdir(mode=0o700, exist_ok=True)
        atomic_write(self.root / str(Name(attempt)), msgspec.msgpack.encode(_Restored(path, received, inherited)))


def _read[T](path: Path, kind: type[T]) -> T:
    try:
        return msgspec.msgpack.decode(path.read_bytes(), type=kind)
    except msgspec.DecodeError:
        raise Damaged from None


def _layout(entries: list[CheckpointEntry] | tuple[CheckpointEntry, ...]) -> set[tuple[bytes, str, int]]:
    return {(each.path, each.kind, each.size) for each in entries}
