"""Guess what a snapshot of a project copies, links and leaves out. private_plan.py does it without guesses.

| in the project                                       | in the snapshot    |
| a declared link                                      | a link             |
| a file that a bundle would take, and any source file | a copy             |
| what is ignored, an environment, a very large file   | a link             |
| an ignored directory with the name of an output      | an empty directory |
| a cache, such as __pycache__                         | nothing            |

A job that writes through a link changes the original, so nothing in a directory of outputs is linked unless the command
names it.

A *snapshot* is the directory in which a job of `gpulayer run` works, so that later edits do not reach it. For example,
a project has `train.py`, and Git ignores its `data/` and `logs/`. The snapshot gets a copy of `train.py`, a link to
`data/` (which is thus *shared*), and an empty `logs/`. Begin with `plan_of`, which client/run_sharing.py calls.

An *output* is a directory for results, which the patterns in `outputs` match. A *declared* link is a path that the user
lists with --link or under `links` in pyproject.toml. A *bundle* is what `submit` would ship: the files that are not
ignored. A file is very large from 16 MiB on, and is then not copied even if it is a source file.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Collection
from dataclasses import dataclass, field
from itertools import islice
from typing import NamedTuple

from gpulayer.files.jobs.project import DATABASE_SUFFIXES, is_output, parents_of
from gpulayer.files.transfers.environments import is_environment
from gpulayer.files.transfers.git_tree import tracked_paths
from gpulayer.files.transfers.held_files import STAGING_PREFIX
from gpulayer.files.transfers.ignore_rules import Rules, is_ignored, is_spared, rules_in
from gpulayer.model.errors import InvalidRequest, escaped
from gpulayer.model.jobs.code import OWN_DIRECTORY, is_source
from gpulayer.model.jobs.origin import MARKER_PREFIX
from gpulayer.model.units import format_bytes

LARGE_BYTES = 16 * 2**20
COPIED_BYTES_MAX = 2**30
ENTRIES_MAX = 100_000
_PACKAGE_ENTRIES_MAX = 1000
WEIGHTS_SUFFIXES = (".pt", ".pth", ".ckpt", ".safetensors", ".h5", ".keras")
# Python would take the bytecode of another version of a file with the same size and second.
_NEVER_TAKEN = frozenset(
    (
        ".git",
        OWN_DIRECTORY,
        "__pycache__",
        ".pytest_cache",
        ".mypy_cache",
        ".ruff_cache",
        ".ipynb_checkpoints",
        "nohup.out",
    )
)


@dataclass
class Plan:
    """All paths are relative to the project."""

    outputs: tuple[str, ...]
    directories: list[str] = field(default_factory=list)
    copies: list[str] = field(default_factory=list)
    links: dict[str, str] = field(default_factory=dict)
    """The target of each link."""
    shared: list[str] = field(default_factory=list)
    """The links through which a job reaches the project's own files. A directory ends with a slash."""
    left_out: list[str] = field(default_factory=list)
    uncopyable: list[str] = field(default_factory=list)
    """The part of `left_out` that is no output, such as a pipe."""
    data: list[str] = field(default_factory=list)
    """The copies that are not code."""
    is_private: bool = False
    copied_whole: list[str] = field(default_factory=list)
    """The outermost paths of the copies that a user may not expect, such as an ignored directory."""
    too_large: list[str] = field(default_factory=list)
    """The outputs that the command names, and that are left out nevertheless."""
    copied_for: dict[str, str] = field(default_factory=dict)
    """As in Manifest."""
    declared_links: list[str] = field(default_factory=list)
    guessed_links: list[str] = field(default_factory=list)
    """The part of `shared` that is neither declared nor an environment."""

    def share(self, root: str, path: str, is_directory: bool) -> None:
        self.links[path] = os.path.normpath(f"{root}/{path}")
        self.shared.append(marked(path, is_directory))

    def take_link(self, root: str, path: str, target: str) -> None:
        """A link within the project leads to the snapshot's own copy. Any other keeps its destination."""
        if target == root or target.startswith(f"{root}/"):
            self.links[path] = os.path.relpath(target, os.path.dirname(f"{root}/{path}"))
        else:
            self.share(root, path, os.path.isdir(target))

    def add_parents(self, path: str) -> None:
        self.directories += [parent for parent in parents_of(path) if parent not in self.directories]

    def add_declared(self, root: str, links: Collection[str]) -> None:
        """Add the declared links, after the walk. One may lie in an output, or outside the project."""
        self.declared_links = [marked(path, os.path.isdir(f"{root}/{path}")) for path in links]
        for path in links:
            if not self.links.keys().isdisjoint(parents_of(path)):
                continue
            if not path.startswith("../"):
                self.add_parents(path)
            self.share(root, path, os.path.isdir(f"{root}/{path}"))


def marked(path: str, is_directory: bool) -> str:
    """Return the path with a trailing slash if it is a directory."""
    return f"{path}/" if is_directory else path


def is_never_taken(name: str) -> bool:
    return name in _NEVER_TAKEN or name.startswith((STAGING_PREFIX, MARKER_PREFIX))


def plan_of(
    root: str, outputs: tuple[str, ...], named: Collection[str], checkpoint: str | None, links: Collection[str] = ()
) -> Plan:
    """`named` are the files of the command line, and `links` are declared. Raises InvalidRequest and OSError."""
    planner = _Planner(root, outputs, checkpoint, links)
    planner.walk()
    plan = planner.plan
    plan.add_declared(root, links)
    for path in named:
        if {path, *parents_of(path)}.isdisjoint(links):
            planner.take_named(path)
    undeclared = (path for path in plan.shared if path.removesuffix("/") not in links)
    plan.guessed_links = [path for path in undeclared if not is_environment(f"{root}/{path}")]
    return plan


def is_setting(path: str) -> bool:
    """A person edits these between two submits, so they stay frozen like code."""
    return is_source(path) or path.endswith((".json", ".env")) or os.path.basename(path).startswith(".")


def _is_package_of_code(directory: str) -> bool:
    """A package such as data/ may also hold a data set, to which jobs add their caches. That one stays shared."""
    if not os.path.exists(f"{directory}/__init__.py"):
        return False
    with os.scandir(directory) as listing:
        entries = list(islice(listing, _PACKAGE_ENTRIES_MAX + 1))
    source_count = sum(is_source(entry.name) for entry in entries)
    return len(entries) <= _PACKAGE_ENTRIES_MAX and 2 * source_count >= sum(entry.is_file() for entry in entries)


class _Directory(NamedTuple):
    """A directory of the project, with what its entries inherit."""

    prefix: str
    """Its path with a slash at the end, or "" for the project itself."""
    rules: list[Rules]
    is_ignored: bool
    is_output: bool


class _Planner:
    def __init__(self, root: str, outputs: tuple[str, ...], checkpoint: str | None, links: Collection[str]) -> None:
        self.plan = Plan(outputs)
        self._root = root
        self._outputs = outputs
        self._checkpoint = checkpoint
        self._links = links
        self._tracked = tracked_paths(root)
        self._copied_bytes = 0

    def walk(self) -> None:
        unvisited = [_Directory("", [], is_ignored=False, is_output=False)]
        while unvisited:
            directory = unvisited.pop()
            whole_path = f"{self._root}/{directory.prefix}"
            directory = directory._replace(rules=directory.rules + rules_in(whole_path))
            with os.scandir(whole_path) as listing:
                entries = sorted(listing, key=lambda entry: entry.name)
            for entry in entries:
                is_skipped = directory.prefix + entry.name in self._links or is_never_taken(entry.name)
                if not is_skipped and (below := self._place(entry, directory)):
                    unvisited.append(below)
            self._check_size(directory.prefix)

    def _place(self, entry: os.DirEntry[str], parent: _Directory) -> _Directory | None:
        """Leave out, link or copy one entry. Return it if it is a directory whose entries are to be placed too."""
        path = parent.prefix + entry.name
        is_directory = entry.is_dir(follow_symlinks=False)  # `entry.is_dir()` is also true of a link to one
        whole_path = marked(entry.path, is_directory)
        is_matched = parent.is_ignored or is_ignored(whole_path, parent.rules)
        is_excluded = is_matched and not is_spared(whole_path, path in self._tracked, parent.rules)
        is_in_output = parent.is_output or self._is_output(path, entry, is_excluded)
        is_log = not is_directory and entry.name.endswith(".log")

        if path == self._checkpoint or (is_excluded and (is_in_output or is_log)):
            self._leave_out(path, entry.is_dir())
            if entry.is_dir() and not parent.is_output:
                self.plan.directories.append(path)  # a program may expect it to exist
        elif is_directory and self._is_shared(entry.path, is_excluded):
            self._share(path, is_directory)
        elif is_directory:
            self.plan.directories.append(path)
            return _Directory(f"{path}/", parent.rules, is_ignored=is_matched, is_output=is_in_output)
        elif is_excluded and not is_source(path):  # a linked script would import live modules
            self._share(path, entry.is_dir())
        else:
            self._take_file(path, is_in_output=parent.is_output and path not in self._tracked)
        return None

    def take_named(self, path: str) -> None:
        """Take a file of the command line, although it would be linked, or it or its directory has been left out."""
        if path in self.plan.shared and not path.endswith(DATABASE_SUFFIXES):
            self.plan.shared.remove(path)
            del self.plan.links[path]
            self._take_file(path, is_in_output=False, is_data=not is_setting(path))
            return
        is_left_out = any(path == each or (each.endswith("/") and path.startswith(each)) for each in self.plan.left_out)
        if not is_left_out:
            return
        self.plan.add_parents(path)
        if path in self.plan.left_out:
            self.plan.left_out.remove(path)
        # A small one is copied, because the command may name it in order to overwrite it.
        self._take_file(path, is_in_output=False, is_data=not is_setting(path))

    def _is_output(self, path: str, entry: os.DirEntry[str], is_excluded: bool) -> bool:
        if not entry.is_dir() or not is_output(path, self._outputs):
            return False
        return is_excluded or not os.path.exists(f"{self._root}/{path}/__init__.py")

    def _is_shared(self, directory: str, is_excluded: bool) -> bool:
        if is_environment(directory) or not os.access(directory, os.R_OK | os.X_OK):
            return True
        return is_excluded and not _is_package_of_code(directory)

    def _take_file(self, path: str, *, is_in_output: bool, is_data: bool = False) -> None:
        whole_path = f"{self._root}/{path}"
        try:
            found = os.lstat(whole_path)
        except FileNotFoundError:
            return  # an editor's temporary file, for example, has just been removed
        if stat.S_ISLNK(found.st_mode):
            target = os.path.join(os.path.dirname(whole_path), os.readlink(whole_path))
            self.plan.take_link(self._root, path, os.path.normpath(target))
        elif stat.S_ISREG(found.st_mode) and found.st_size < LARGE_BYTES:
            self.plan.copies.append(path)
            self._copied_bytes += found.st_size
            if is_data or path.endswith(WEIGHTS_SUFFIXES):
                self.plan.data.append(path)
        elif is_in_output:
            self._leave_out(path, is_directory=False)
        else:
            self._share(path, is_directory=False)

    def _share(self, path: str, is_directory: bool) -> None:
        self.plan.share(self._root, path, is_directory)

    def _leave_out(self, path: str, is_directory: bool) -> None:
        self.plan.left_out.append(marked(path, is_directory))

    def _check_size(self, prefix: str) -> None:
        plan = self.plan
        has_too_many = len(plan.directories) + len(plan.copies) + len(plan.links) > ENTRIES_MAX
        if has_too_many or self._copied_bytes > COPIED_BYTES_MAX:
            limit = f"{ENTRIES_MAX} files" if has_too_many else format_bytes(COPIED_BYTES_MAX)
            message = f"a snapshot of {self._root} would copy over {limit}; the limit was reached in {prefix or './'}"
            hint = "list the directories of your data under `links` in [tool.gpulayer] of pyproject.toml, or use --link"
            raise InvalidRequest(escaped(message), hint=hint, field="snapshot")
