"""Keep this node's checkpoints: `<data>/checkpoints/<job>.<replica>.<attempt>.<serial>`. Blocks.

With serial 0, it is a MessagePack file that says where in that attempt's sandbox the checkpoint is, and that it has
been restored. It keeps the sandbox from being pruned. With any other serial, it is a directory with a whole copy.
"""

from __future__ import annotations

import os
import time
from contextlib import closing, suppress
from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec import Struct

from gpulayer.core.replica.checkpoint_files import Entry, torn, was_killed, written
from gpulayer.files.atomic import atomic_write
from gpulayer.model.ids import AttemptId
from gpulayer.runtime.checkpoints.tree import NewTree, Tree, open_below
from gpulayer.runtime.process.adoption import exit_of
from gpulayer.runtime.process.sandboxes import Sandboxes, attempt_id
from gpulayer.runtime.storage.removal import remove_tree
from gpulayer.shim import linux

INCOMING = "incoming-"


class Name(NamedTuple):
    attempt: AttemptId
    serial: int = 0

    def __str__(self) -> str:
        return f"{self.attempt}.{self.serial}"


def parsed_name(text: str) -> Name | None:
    before, _, serial = text.rpartition(".")
    attempt = attempt_id(before)
    return Name(attempt, int(serial)) if attempt and serial.isascii() and serial.isdigit() else None


class _Restored(Struct, frozen=True):
    path: str
    received: tuple[Entry, ...] = ()
    """The files of rank 0, which are not this rank's checkpoint until it changes them."""


class CheckpointStore:
    """The methods raise OSError."""

    def __init__(self, data_dir: Path, reserve_bytes: int = 0) -> None:
        self.root, self.reserve_bytes = data_dir.absolute() / "checkpoints", reserve_bytes
        self._sandboxes = Sandboxes(data_dir.absolute())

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
        if name.serial:
            # A half-removed copy must not keep its name.
            remove_tree((self.root / str(name)).rename(self.root / f"{INCOMING}removed-{name}"))
        else:
            (self.root / str(name)).unlink(missing_ok=True)

    def remove_incomplete(self) -> None:
        """Call this only while nothing is being received."""
        for path in self.root.glob(f"{INCOMING}*"):
            remove_tree(path)

    def open(self, name: Name) -> tuple[Tree, list[bytes]]:
        """Return a checkpoint, and its names that may be half-written. Raises FileNotFoundError, and Changed."""
        if name.serial:
            return Tree(self.root / str(name)), []
        try:
            restored = msgspec.msgpack.decode((self.root / str(name)).read_bytes(), type=_Restored)
        except msgspec.DecodeError as error:
            raise OSError(f"its record is damaged: {error}") from None
        tree = Tree(self._sandboxes.work(name.attempt), restored.path)
        tree.entries = written(tree.entries, set(restored.received))
        killed_at_utc = self._killed_at_utc(name.attempt, tree)
        return tree, [] if killed_at_utc is None else torn(tree.entries, killed_at_utc)

    def _killed_at_utc(self, attempt: AttemptId, tree: Tree) -> float | None:
        if not (runs := self._sandboxes.runs(attempt)):
            return None
        run, marker, note = runs[-1]
        if note is not None:
            exit = exit_of(run, note)
            return exit.ended_at_utc if was_killed(exit) and exit.ended_by != "spawn_failed" else None
        if marker.get("boot_id") == linux.boot_id() and self._sandboxes.read_shim(attempt) is not None:
            return None
        # The host went down at an unknown time, and its last writes may not have reached the disk.
        return max((each.mtime_ns / 1e9 for each in tree.entries if each.is_saved_state), default=None)

    def new_copy(self, name: Name) -> NewTree:
        self.root.mkdir(mode=0o700, exist_ok=True)
        return NewTree(self.root / f"{INCOMING}{name}")

    def commit_copy(self, tree: NewTree, name: Name) -> None:
        fd = os.open(self.root, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            tree.move_to(fd, str(name).encode())
        finally:
            os.close(fd)

    def new_directory(self, attempt: AttemptId, owner: tuple[int, int] | None) -> NewTree:
        return NewTree(self._sandboxes.path(attempt) / "checkpoint.new", owner)

    def install(self, attempt: AttemptId, path: str, owner: tuple[int, int] | None, tree: NewTree | None) -> None:
        """Put a tree at `path` in a sandbox that has no process. Without one, files from the bundle stay there."""
        parent, _, name = os.fsencode(path).rpartition(b"/")
        old = self._sandboxes.path(attempt) / "checkpoint.old"
        work = os.open(self._sandboxes.work(attempt), os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            fd = open_below(work, parent if tree else os.fsencode(path), owner, creates=True)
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

    def mark_restored(self, attempt: AttemptId, path: str, from_first_rank: set[bytes]) -> None:
        with closing(Tree(self._sandboxes.work(attempt), path)) as tree:
            received = tuple(each for each in tree.entries if each.path in from_first_rank)
        self.root.mkdir(mode=0o700, exist_ok=True)
        atomic_write(self.root / str(Name(attempt)), msgspec.msgpack.encode(_Restored(path, received)))
