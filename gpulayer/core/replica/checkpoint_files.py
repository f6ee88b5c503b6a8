"""Describe the files of a checkpoint directory, and decide which a rank of a gang starts with. Pure."""

import re
from collections.abc import Collection, Container, Sequence
from typing import Literal

from msgspec import Struct

from gpulayer.model.trees.tree_rules import TreeCheck

ENTRIES_MAX = 100_000
DEPTH_MAX = 32
# A service's whole directory may have a data set. Its list must still fit into one message.
DIRECTORY_ENTRIES_MAX = 500_000
# A larger file is a save itself, and does not only name one (save_pointers.py).
POINTER_BYTES_MAX = 1024
# The quiet time that a copy asks for at first, and the least that it accepts when the job saves very often.
QUIET_SECONDS_MAX, QUIET_SECONDS_MIN = 5.0, 0.05

_LOG_SUFFIXES = (b".log", b".txt", b".csv", b".jsonl", b".out", b".err", b".wandb", b".lock")
_TENSORBOARD = b"events.out.tfevents"
_NUMBER = re.compile(rb"[0-9]+(?:\.[0-9]+)?")
_MEANS_NEWEST = re.compile(rb"(?i)latest|last|newest|current|resume")
_TRAINER_SAVE = re.compile(rb"checkpoint-[0-9]+")


class CheckpointEntry(Struct, frozen=True, array_like=True, gc=False):
    path: bytes
    kind: Literal["file", "directory", "link"]
    size: int = 0
    mtime_ns: int = 0
    mode: int = 0o700
    target: bytes = b""

    @property
    def top(self) -> bytes:
        return self.path.partition(b"/")[0]

    @property
    def restored_mode(self) -> int:
        """The permissions of a file's copy, which its owner can always read."""
        return self.mode & 0o777 | 0o400

    @property
    def means_newest(self) -> bool:
        """Whether it has a name such as `latest` or `last_checkpoint`."""
        return _MEANS_NEWEST.search(self.path.rpartition(b"/")[2]) is not None

    @property
    def is_saved_state(self) -> bool:
        """Whether it is a file other than a log, which stays open and is of use at any length."""
        if self.kind != "file" or self.path.endswith(_LOG_SUFFIXES):
            return False
        return not self.path.rpartition(b"/")[2].startswith(_TENSORBOARD)


def quiet_seconds(interval: float, waited: float) -> float:
    """Return how long a directory must be unchanged. It halves while the job keeps writing, so that copies go on."""
    first = min(QUIET_SECONDS_MAX, interval / 8)
    return max(QUIET_SECONDS_MIN, first * float(0.5 ** min(waited // first, 20)))


def for_rank(
    own: Sequence[CheckpointEntry], first: Sequence[CheckpointEntry]
) -> tuple[list[CheckpointEntry], list[CheckpointEntry]]:
    """Return which of its own files a rank keeps, and which of rank 0's it adds.

    A numbered directory that rank 0 lacks is a save that rank 0 has deleted or lost, if both ranks write that series.
    They do if they have a member in common. Rank 0 of Hugging Face's Trainer always writes `checkpoint-N`, unless N is
    the rank. A rank that loses such a save also loses its pointers to it, and gets those of rank 0.
    """
    theirs = {each.path: each for each in first}
    common = _common_series(own, theirs)
    kept = [each for each in own if each.top in theirs or series_of(each.top) not in common]
    if lost := {each.top for each in own} - {each.top for each in kept}:
        kept = [each for each in kept if not _may_point_to(lost, each, theirs.get(each.path))]
    return kept, _added(kept, first)


def _common_series(own: Sequence[CheckpointEntry], theirs: Container[bytes]) -> set[bytes]:
    """Return the series of directories that both this rank and rank 0 write."""
    directories = [each for each in own if each.kind == "directory"]
    common = {series_of(each.top) for each in directories if each.path == each.top and each.path in theirs}
    is_numbered_by_rank = b"checkpoint-0" in theirs
    if not is_numbered_by_rank:
        common |= {series_of(each.path) for each in directories if _TRAINER_SAVE.fullmatch(each.path)}
    return common


def _added(kept: Sequence[CheckpointEntry], first: Sequence[CheckpointEntry]) -> list[CheckpointEntry]:
    """Return rank 0's entries whose paths are free. None goes below a file or a link of the rank's own."""
    taken = {each.path: each.kind for each in kept}
    added: list[CheckpointEntry] = []
    for each in first:
        parent = each.path.rpartition(b"/")[0]
        if each.path not in taken and (not parent or taken.get(parent) == "directory"):
            taken[each.path] = each.kind
            added.append(each)
    return added


def _may_point_to(lost: Collection[bytes], own: CheckpointEntry, of_first_rank: CheckpointEntry | None) -> bool:
    """Only the entries are known here, and not what a file contains."""
    if own.path != own.top:
        return False
    if own.kind == "link":
        return own.target.removeprefix(b"./").partition(b"/")[0] in lost
    return own.kind == "file" and own.means_newest and own.size <= POINTER_BYTES_MAX and of_first_rank is not None


def written(entries: Sequence[CheckpointEntry], received: Collection[CheckpointEntry]) -> list[CheckpointEntry]:
    """Return the entries that a rank wrote itself, as opposed to those that it has `received` from rank 0."""
    if not received:
        return list(entries)
    files = {each.path for each in entries if each.kind != "directory" and each not in received}
    parents = {path[: found.start()] for path in files for found in re.finditer(b"/", path)}
    return [each for each in entries if each.path in files or each.path in parents]


def is_valid(entries: Sequence[CheckpointEntry], *, is_directory: bool = False) -> bool:
    """Return whether the entries can be created, and nothing leads outside, except the links of a whole directory."""
    entries_max = DIRECTORY_ENTRIES_MAX if is_directory else ENTRIES_MAX
    if len(entries) > entries_max or len({each.path for each in entries}) < len(entries):
        return False
    check = TreeCheck()
    for each in entries:
        # Latin-1 maps every byte to a character, and keeps `/`, `.` and NUL.
        fault = check.fault_of(each.path.decode("latin-1"), each.kind, each.target.decode("latin-1"))
        is_permitted_link = is_directory and fault == "link"
        if (fault and not is_permitted_link) or each.size < 0 or abs(each.mtime_ns) >= 2**63:
            return False
    return True


def series_of(name: bytes) -> bytes:
    """Return what a name has in common with those that differ from it only in their numbers."""
    return _NUMBER.sub(b"\0", name)
