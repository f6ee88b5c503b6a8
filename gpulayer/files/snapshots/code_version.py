"""List the files of one side of a patch: a commit, or the code that a snapshot has frozen. Blocks.

| at the submit, a file was                   | it is                                                        |
| copied, and tracked or not ignored          | in `entries`, with its frozen content                        |
| tracked, and missing from the project       | absent, so a patch deletes it                                |
| tracked and unchanged, but not copied       | in `entries`, as in the commit                               |
| anything else that a commit might not have  | in `uncovered`: a link, a submodule, an ignored copy, output |

A job may change its own copies. The frozen content then comes from the project or the commit, if either still has it.
"""

import hashlib
import os
import posixpath
import shutil
import stat
from collections.abc import Container, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from gpulayer.files.jobs.code_record import digest_of
from gpulayer.files.jobs.project import is_among_outputs
from gpulayer.files.snapshots.frozen_code import is_result, size_of
from gpulayer.files.snapshots.git_directory import Changes, recorded_changes
from gpulayer.files.snapshots.git_program import run_git, split
from gpulayer.files.snapshots.manifest import has_stamp, read_manifest
from gpulayer.files.snapshots.plan import LARGE_BYTES
from gpulayer.files.snapshots.scratch_repository import LINK_MODE, SUBMODULE_MODE, Entry, ScratchRepository
from gpulayer.model.jobs.run.code import Code, is_source

_RULE_FILES = (".gitignore", ".gitattributes")


class Frozen(NamedTuple):
    """What a job's status says of its code."""

    code: Code
    snapshot: str
    checkpoint: str | None = None
    """The directory that the snapshot has left out for the job's saves, relative to the project."""


@dataclass
class Version:
    committed: dict[str, Entry]
    entries: dict[str, Entry]
    work_tree: str = ""
    """A directory of the scratch repository, with the frozen .gitignore and .gitattributes files."""
    uncovered: dict[str, str | None] = field(default_factory=dict)
    """A text that is equal for equal content, or None if the content is unknown."""
    lost: list[str] = field(default_factory=list)
    """The uncovered files that belong to the code, but whose frozen content no longer exists."""


def committed_version(scratch: ScratchRepository, code: Code) -> Version:
    committed = scratch.entries_of(code)
    version = Version(committed, {path: each for path, each in committed.items() if each.mode != SUBMODULE_MODE})
    version.uncovered = {path: each.id for path, each in committed.items() if each.mode == SUBMODULE_MODE}
    return version


def uncommitted_paths(project: str) -> dict[str, bool]:
    """Return the files that differ from the project's last commit, each with whether Git tracks it."""
    options = ("--porcelain", "-z", "--no-renames", "--untracked-files=all", "--ignore-submodules")
    return {line[3:]: not line.startswith("??") for line in split(run_git(project, "status", *options))}


def present_version(scratch: ScratchRepository, head: Code, uncommitted: Mapping[str, bool], job: Version) -> Version:
    """Read the project as it is now. An untracked file counts only if it is source code, or if the `job` has it."""
    version = committed_version(scratch, head)
    version.work_tree = job.work_tree + "-present"
    shutil.copytree(job.work_tree, version.work_tree)
    # A file of the job may have become ignored since, and Git then does not list it.
    for path in uncommitted.keys() | (job.entries.keys() - version.entries.keys()):
        source = f"{head.project}/{path}"
        if not (uncommitted.get(path) or is_source(path) or path in job.entries):
            continue
        version.entries.pop(path, None)
        if not (os.path.islink(source) or os.path.isfile(source)):
            continue
        if path not in uncommitted or os.lstat(source).st_size >= LARGE_BYTES:
            version.uncovered[path] = None
        elif os.path.islink(source):
            version.entries[path] = _entry_of_link(scratch, os.readlink(source))
        else:
            version.entries[path] = _entry_of_file(scratch, source)
    return version


class FrozenVersion:
    """Reads a snapshot into `version`. Raises OSError."""

    def __init__(self, scratch: ScratchRepository, frozen: Frozen) -> None:
        self._scratch = scratch
        self._frozen = frozen
        self._manifest = read_manifest(frozen.snapshot)
        is_clean = frozen.code.basis == "git" and frozen.code.changes is None
        self._changes = recorded_changes(frozen.snapshot) or (Changes([], []) if is_clean else None)
        self._modified = set(self._changes.modified if self._changes else ())
        self.version = committed_version(scratch, frozen.code)
        self.version.work_tree = scratch.new_work_tree()

        copies = {path: self._intact_copy(path) for path in self._manifest.files if _is_inside(path)}
        for path, source in copies.items():
            if source is not None and posixpath.basename(path) in _RULE_FILES:
                scratch.place(self.version.work_tree, path, Entry("100644", "", source))
        submodules = self._take_submodules()
        copies = {path: source for path, source in copies.items() if not _is_below(path, submodules)}
        links = [path for path in self._manifest.links if _is_inside(path) and not _is_below(path, submodules)]
        self._take_absent(self.version.entries.keys() - copies.keys() - {*links})
        self._take_copies(copies)
        self._take_links(links)

    def may_have_had(self, paths: Iterable[str]) -> set[str]:
        """Return those of the paths that the project may have had, although the snapshot has not copied them."""
        untracked = [path for path in paths if path not in self.version.committed]
        elsewhere = {*self._manifest.links, *self.version.uncovered, self._frozen.checkpoint}
        found = self._scratch.ignored(self.version.work_tree, untracked)
        for path in untracked:
            # The output of an earlier job may have replaced the copy.
            is_replaced = os.path.lexists(f"{self._frozen.snapshot}/{path}")
            if is_replaced or _is_below(path, elsewhere) or is_among_outputs(path, tuple(self._manifest.outputs)):
                found.add(path)
        return found

    def _intact_copy(self, path: str) -> str | None:
        candidates = (f"{self._frozen.snapshot}/{path}", f"{self._frozen.code.project}/{path}")
        return next((each for each in candidates if has_stamp(each, self._manifest.files[path])), None)

    def _is_as_committed(self, path: str) -> bool:
        return self._changes is not None and path in self.version.committed and path not in self._modified

    def _is_tracked(self, path: str) -> bool:
        return path in self.version.committed or path in self._modified

    def _take_submodules(self) -> set[str]:
        """Their files belong to other repositories, where `git apply` in the project must not write."""
        added = self._modified.intersection(self._manifest.directories)
        submodules = added | self.version.uncovered.keys()
        removed = self._changes.removed if self._changes else ()
        for path in submodules:
            if path in removed or not self._is_as_committed(path):
                stamps = {each: stamp for each, stamp in self._manifest.files.items() if each.startswith(f"{path}/")}
                self._uncover(path, digest_of(stamps))
        return submodules

    def _take_absent(self, paths: Iterable[str]) -> None:
        removed = set(self._changes.removed if self._changes else ())
        for path in paths:
            if path in removed:
                del self.version.entries[path]
            elif not self._is_as_committed(path):
                self._uncover(path, None)

    def _take_copies(self, copies: dict[str, str | None]) -> None:
        untracked = {path for path in copies if not self._is_tracked(path)}
        ignored = self._scratch.ignored(self.version.work_tree, untracked)
        # A patch would have only their pointers. `git apply` then fails after it has removed the files to be patched.
        in_lfs = self._scratch.in_lfs(self.version.work_tree, copies)
        for path, source in copies.items():
            is_large = path in in_lfs or size_of(path, self._manifest) >= LARGE_BYTES
            is_no_code = path in untracked and (path in ignored or is_result(path, self._manifest))
            if (is_large or source is None) and self._is_as_committed(path):
                continue
            if is_large or is_no_code:
                self._uncover(path, self._manifest.files[path])
            elif source is None:
                self._uncover(path, None)
                self.version.lost.append(path)
            else:
                self.version.entries[path] = _entry_of_file(self._scratch, source)

    def _take_links(self, links: list[str]) -> None:
        # A pattern such as data/ matches only a directory, which the link stands for.
        marked = {path: f"{path}/" if os.path.isdir(self._manifest.links[path]) else path for path in links}
        ignored = self._scratch.ignored(self.version.work_tree, marked.values())
        for path in links:
            target = self._manifest.links[path]
            if self._is_as_committed(path) or (marked[path] in ignored and not self._is_tracked(path)):
                continue
            if os.path.isabs(target):  # the snapshot has made it, to share the project's file
                self._uncover(path, None)
            else:
                self.version.entries[path] = _entry_of_link(self._scratch, target)

    def _uncover(self, path: str, content: str | None) -> None:
        self.version.entries.pop(path, None)
        self.version.uncovered[path] = content


def _entry_of_link(scratch: ScratchRepository, target: str) -> Entry:
    content = os.fsencode(target)
    digest = hashlib.new(scratch.algorithm, b"blob %d\0%b" % (len(content), content))
    return Entry(LINK_MODE, digest.hexdigest(), target)


def _entry_of_file(scratch: ScratchRepository, source: str) -> Entry:
    with open(source, "rb") as file:
        found = os.fstat(file.fileno())
        header = b"blob %d\0" % found.st_size
        digest = hashlib.file_digest(file, lambda: hashlib.new(scratch.algorithm, header))
    return Entry("100755" if found.st_mode & stat.S_IXUSR else "100644", digest.hexdigest(), source)


def _is_inside(path: str) -> bool:
    return not path.startswith("/") and ".." not in path.split("/")


def _is_below(path: str, directories: Container[str | None]) -> bool:
    return any(each in directories for each in _upwards(path))


def _upwards(path: str) -> Iterator[str]:
    while path:
        yield path
        path = path.rpartition("/")[0]
