"""Find the files that the tasks of a sweep seem to overwrite, by comparing a task with the first that has succeeded.

One changed file proves nothing, because a task that runs beside both may be saving its own checkpoint. But in a correct
sweep, the first task's own files stay. So a kind of file is suspect once *all* that the first task may have written of
that kind have been replaced.
"""

from collections import defaultdict
from contextlib import suppress

from msgspec import Struct

from gpulayer.files.records.linked_data import load, save
from gpulayer.files.records.listing import kind_of
from gpulayer.files.records.versions import Version, fate_of
from gpulayer.files.snapshots.plan import WEIGHTS_SUFFIXES
from gpulayer.model.jobs.run.code import is_source


class Written(Struct, frozen=True):
    task: int
    has_succeeded: bool
    files: dict[str, Version]
    """By the real path."""


class Comparison(Struct, frozen=True):
    own: Written
    first: Written | None
    """The first on this node."""
    shared_record: str | None
    """Where the nodes of a snapshot keep the first of all."""


def find_collisions(asked: Comparison) -> list[str]:
    """Return real paths."""
    own = asked.own
    first = asked.first
    if asked.shared_record is not None:
        if own.has_succeeded:
            with suppress(OSError):  # another task was earlier
                save(asked.shared_record, own, replaces=False)
        first = load(asked.shared_record, Written) or first
    if first is None or first.task == own.task:
        return []
    collisions = []
    for paths in _by_kind(first):
        are_replaced = all(path in own.files and fate_of(path, first.files[path]) == "replaced" for path in paths)
        # If both have saved before either has ended, nothing has changed since. But two trainings have left one model.
        is_one_model = len(paths) == 1 and paths[0].endswith(WEIGHTS_SUFFIXES)
        has_no_other = is_one_model and [path for path in own.files if path.endswith(WEIGHTS_SUFFIXES)] == paths
        if are_replaced or (has_no_other and own.has_succeeded):
            collisions += paths
    return sorted(collisions)


def _by_kind(first: Written) -> list[list[str]]:
    """out/a/model.pt and out/b/model.pt are of one kind, and best.pt is of another."""
    kinds = defaultdict(list)
    for path in first.files:
        if not is_source(path):  # a person may be editing the code
            kinds[path.count("/"), kind_of(path)].append(path)
    return list(kinds.values())
