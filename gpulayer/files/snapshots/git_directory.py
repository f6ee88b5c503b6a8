"""Make a snapshot a Git work tree with a detached HEAD, in which Git does not see the snapshot's links.

If Git saw the link `data`, which the pattern `data/` does not match, `git add -A` would commit it. A merge in the
project would then replace the data set by that link.

    .git                          a file that names the next directory
    .gpulayer/git/snapshot/       HEAD and the index. Tracked files that were not copied are marked skip-worktree.
    .gpulayer/git/changes.json    how the project differed from the commit
    ../.NAME-TIME-RAND/.git/      links to the repository's objects, refs and so on, and an info/exclude of its own

All work trees of a repository share its info/exclude, which is why the snapshot reaches the repository through links.
They lie beside the run directory, because a script that copies its code would follow them, and one may lead nowhere.
The repository is not told of the snapshot, so it has nothing to clean up. `.git` is a file so that `cp` and `rsync`
cannot merge it into the project's `.git`.
"""

import json
import os
import re
import shutil
from collections.abc import Iterable
from contextlib import suppress
from typing import NamedTuple

from gpulayer.files.snapshots.git_program import GitFailed, joined, run_git, split
from gpulayer.files.snapshots.manifest import Manifest
from gpulayer.model.jobs.run.code import OWN_DIRECTORY
from gpulayer.model.jobs.run.snapshot_paths import run_directory

_OWN = f"{OWN_DIRECTORY}/git/snapshot"
_CHANGES = f"{OWN_DIRECTORY}/git/changes.json"
# With HEAD and the index, `git gc` in the snapshot keeps what the project needs, and its branch cannot be checked out.
_SHARED_FILES = ("HEAD", "index", "config", "config.worktree", "shallow")


class Changes(NamedTuple):
    """How the tracked files of a project differed from its commit, at the submit."""

    removed: list[str]
    modified: list[str]
    """Also the staged new files, and changed submodules. It may include files of which only the time had changed."""


def add_git_directory(directory: str, root: str, commit: str, manifest: Manifest, *, source: str) -> None:
    """`source` is the project `root`, or the snapshot of it from which `directory` was copied. Raises OSError."""
    try:
        repository = common_directory(root)
    except FileNotFoundError:
        return  # the repository has been removed since the first snapshot
    common = _common_of(directory)
    if not os.path.exists(common):  # the tasks of a sweep use that of their frozen snapshot
        _link_repository(repository, common)
        hide_links(directory, (path for path, target in manifest.links.items() if os.path.isabs(target)))
    os.makedirs(f"{directory}/{_OWN}")
    write_text(f"{directory}/{_OWN}/HEAD", f"{commit}\n")
    write_text(f"{directory}/{_OWN}/commondir", f"{common}\n")
    write_text(f"{directory}/.git", f"gitdir: {_OWN}\n")
    if os.path.isdir(f"{repository}/reftable"):  # Git then keeps HEAD in a table, and ignores the file
        os.mkdir(f"{directory}/{_OWN}/reftable")
        with suppress(GitFailed):
            run_git(directory, "update-ref", "--no-deref", "HEAD", commit)
    with suppress(FileNotFoundError):
        _copy_index(_git_directory(source), f"{directory}/{_OWN}")

    if source != root and os.path.exists(f"{source}/{_CHANGES}"):
        shutil.copyfile(f"{source}/{_CHANGES}", f"{directory}/{_CHANGES}")
        return  # the copied index has its marks already
    # A job must run even if Git does not work. Without the record, `job diff` deletes nothing.
    with suppress(GitFailed):
        changes = _changes_of(root, commit) if source == root else None
        _hide_tracked_files(directory, root, manifest, changes.removed if changes else ())
        if changes is not None:
            write_text(f"{directory}/{_CHANGES}", json.dumps(changes._asdict()))


def reset_to(snapshot: str, commit: str) -> None:
    """Give another commit to a snapshot whose files have been put back as they were then. Raises OSError."""
    with suppress(FileNotFoundError):
        os.unlink(f"{snapshot}/{_CHANGES}")
    if os.path.isfile(f"{snapshot}/.git"):  # otherwise Git would find the project's own repository
        run_git(snapshot, "reset", "--quiet", commit)


def hide_links(snapshot: str, paths: Iterable[str]) -> None:
    """Add paths to the snapshot's own excludes, if it has any. Raises OSError."""
    patterns = "".join(f"\n/{_as_pattern(path)}" for path in paths if not path.startswith("../"))
    with suppress(FileNotFoundError), open(f"{_common_of(snapshot)}/info/exclude", "ab") as file:
        file.write(os.fsencode(f"{patterns}\n"))


def remove_repository_links(snapshot: str) -> None:
    """Remove what lies beside a snapshot's run directory. The links are not followed."""
    shutil.rmtree(os.path.dirname(_common_of(snapshot)), ignore_errors=True)


def recorded_changes(snapshot: str) -> Changes | None:
    """Return None if the snapshot has no such record."""
    try:
        with open(f"{snapshot}/{_CHANGES}", "rb") as file:
            content = json.load(file)
        return Changes(removed=list(content["removed"]), modified=list(content["modified"]))
    except OSError, ValueError, LookupError, TypeError:
        return None


def common_directory(root: str) -> str:
    """Return the directory with a repository's objects and settings. Raises OSError."""
    own = _git_directory(root)
    with suppress(FileNotFoundError):  # the project may be a linked work tree itself
        return os.path.normpath(os.path.join(own, _read(f"{own}/commondir")))
    return os.path.normpath(own)


def _common_of(snapshot: str) -> str:
    runs, name = os.path.split(run_directory(snapshot))
    return f"{runs}/.{name}/.git"


def _link_repository(repository: str, target: str) -> None:
    os.makedirs(f"{target}/info")
    with os.scandir(repository) as listing:
        names = {entry.name for entry in listing if entry.is_dir() or entry.name in _SHARED_FILES}
    # Git may create packed-refs later, from either side, and then removes the files in refs/.
    for name in (names | {"packed-refs"}) - {"info"}:
        os.symlink(f"{repository}/{name}", f"{target}/{name}")
    for name in ("exclude", "attributes"):
        with suppress(FileNotFoundError):
            shutil.copyfile(f"{repository}/info/{name}", f"{target}/info/{name}")


def _copy_index(source: str, target: str) -> None:
    for name in os.listdir(source):
        if name == "index" or name.startswith("sharedindex."):
            # Git compares the index's time with those of the files.
            shutil.copy2(f"{source}/{name}", f"{target}/{name}")


def _changes_of(root: str, commit: str) -> Changes:
    options = ("-z", "--name-status", "--no-renames", "--ignore-submodules=untracked")
    fields = split(run_git(root, "diff-index", *options, commit, "--"))
    changes = Changes(removed=[], modified=[])
    for status, path in zip(fields[::2], fields[1::2], strict=True):
        # After `git rm --cached`, Git reports a deletion although the file is still there.
        is_there = os.path.isfile(f"{root}/{path}") or os.path.islink(f"{root}/{path}")
        (changes.removed if status == "D" and not is_there else changes.modified).append(path)
    return changes


def _hide_tracked_files(directory: str, root: str, manifest: Manifest, removed: Iterable[str]) -> None:
    """Keep Git from committing the deletion of a file that was linked or left out."""
    own_links = (path for path, target in manifest.links.items() if _is_link_to(f"{root}/{path}", target))
    as_in_project = {*manifest.files, *manifest.directories, *own_links, *removed}
    # A file with a merge conflict has no entry of stage 0, and Git would refuse the whole list.
    entries = (line.split("\t", 1) for line in split(run_git(directory, "ls-files", "-z", "--stage")))
    hidden = [path for entry, path in entries if entry.endswith(" 0") and path not in as_in_project]
    if hidden:
        run_git(directory, "update-index", "--skip-worktree", "-z", "--stdin", stdin=joined(hidden))


def _is_link_to(path: str, target: str) -> bool:
    return os.path.islink(path) and os.readlink(path) == target


def _as_pattern(path: str) -> str:
    """A pattern cannot contain the end of a line, so a wildcard stands for it."""
    return re.sub(r"[\r\n]", "?", re.sub(r"[\\*?\[ ]", r"\\\g<0>", path))


def _git_directory(root: str) -> str:
    if os.path.isdir(f"{root}/.git"):
        return f"{root}/.git"
    return os.path.join(root, _read(f"{root}/.git").removeprefix("gitdir: "))


def _read(path: str) -> str:
    with open(path, "rb") as file:
        return os.fsdecode(file.readline()).rstrip("\r\n")


def write_text(path: str, text: str) -> None:
    with open(path, "wb") as file:
        file.write(os.fsencode(text))
