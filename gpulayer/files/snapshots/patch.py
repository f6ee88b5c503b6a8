"""Make the patch that turns a commit, the project or another snapshot into the code that a snapshot has frozen. Blocks.

code_version.py lists the files of both sides. A file that either side does not cover is only named, so the patch
never deletes what a snapshot has merely linked or left out.
"""

import errno
import os
import tempfile
from typing import Literal, NamedTuple

from msgspec.structs import replace

from gpulayer.files.snapshots.code_version import (
    Frozen,
    FrozenVersion,
    Version,
    committed_version,
    present_version,
    uncommitted_paths,
)
from gpulayer.files.snapshots.git_program import GitFailed, run_git, split
from gpulayer.files.snapshots.scratch_repository import LINK_MODE, ScratchRepository
from gpulayer.model.jobs.run.code import Code, is_source
from gpulayer.model.units import format_bytes

CHANGED_BYTES_MAX = 256 * 2**20


class Patch(NamedTuple):
    text: bytes
    added: list[str]
    modified: list[str]
    deleted: list[str]
    not_included: list[str]
    """These differ, or may differ."""
    lost: list[str]
    """These belong in the patch, but their frozen content no longer exists."""
    uncommitted: list[str]
    """The project has uncommitted work in these, which the patch would overwrite."""


def has_moved_on(code: Code) -> bool:
    """Return whether a patch against the job's commit may give other code than the job's."""
    try:
        has_edits = any(is_tracked or is_source(path) for path, is_tracked in uncommitted_paths(code.project).items())
        return has_edits or _head_of(code).commit != code.commit
    except GitFailed:  # as on a branch without a commit, where the patch itself still works
        return True


def patch_of(frozen: Frozen, base: Frozen | Literal["project"] | None) -> Patch:
    """Without `base`, compare with the commit. Raises OSError."""
    project = frozen.code.project
    uncommitted = uncommitted_paths(project) if base == "project" else {}
    with tempfile.TemporaryDirectory(prefix="gpulayer-diff-") as directory:
        scratch = ScratchRepository(directory, frozen.code)
        reader = FrozenVersion(scratch, frozen)
        new = reader.version
        if base is None:
            old = committed_version(scratch, frozen.code)
        elif isinstance(base, Frozen):
            old = FrozenVersion(scratch, base).version
        else:
            old = present_version(scratch, _head_of(frozen.code), uncommitted, new)

        uncovered = old.uncovered.keys() | new.uncovered.keys()
        not_included = {path for path in uncovered if _may_differ(old, new, path)}
        not_included |= reader.may_have_had(old.entries.keys() - new.entries.keys() - uncovered)
        covered = (old.entries.keys() | new.entries.keys()) - uncovered - not_included
        changed = {path for path in covered if _content_of(old, path) != _content_of(new, path)}
        # Two commits may differ in a file of Git LFS, of which they have only pointers.
        not_included |= scratch.in_lfs(new.work_tree, changed)
        changed -= not_included

        old_tree = _tree_of(scratch, base.code.project if isinstance(base, Frozen) else project, old, changed)
        new_tree = _tree_of(scratch, frozen.code.project, new, changed)
        text = scratch.difference(old_tree, new_tree, "--patch", "--binary", "--full-index")
        fields = split(scratch.difference(old_tree, new_tree, "--name-status", "-z"))
    statuses = dict(zip(fields[1::2], fields[::2], strict=True))
    lost = {*old.lost, *new.lost}
    return Patch(
        text,
        added=[path for path, status in statuses.items() if status == "A"],
        modified=[path for path, status in statuses.items() if status not in ("A", "D")],
        deleted=[path for path, status in statuses.items() if status == "D"],
        not_included=sorted(not_included - lost),
        lost=sorted(lost),
        uncommitted=[path for path, status in statuses.items() if status != "A" and path in uncommitted],
    )


def _head_of(code: Code) -> Code:
    return replace(code, commit=run_git(code.project, "rev-parse", "HEAD").decode().strip())


def _may_differ(old: Version, new: Version, path: str) -> bool:
    content = old.uncovered.get(path)
    return content is None or content != new.uncovered.get(path)


def _content_of(version: Version, path: str) -> tuple[str, str] | None:
    entry = version.entries.get(path)
    return None if entry is None else (entry.mode, entry.id)


def _tree_of(scratch: ScratchRepository, project: str, version: Version, changed: set[str]) -> str:
    entries = {path: version.entries[path] for path in sorted(changed & version.entries.keys())}
    sizes = {
        path: os.path.getsize(each.source) for path, each in entries.items() if each.source and each.mode != LINK_MODE
    }
    if sum(sizes.values()) > CHANGED_BYTES_MAX:
        largest = max(sizes, key=lambda path: sizes[path])
        message = f"the changed files have over {format_bytes(CHANGED_BYTES_MAX)}, and the largest is"
        raise OSError(errno.EFBIG, message, largest)
    return scratch.tree_of(project, version.work_tree, entries, version.committed)
