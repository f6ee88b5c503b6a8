"""Decide what a snapshot of a project copies, links and leaves out.

| in the project                                       | in the snapshot    |
| a file that a bundle would take, and any source file | a copy             |
| what is ignored, an environment, a very large file   | a link             |
| an ignored directory with the name of an output      | an empty directory |
| a cache, such as __pycache__                         | nothing            |

A job that writes through a link changes the original, so nothing in a directory of outputs is linked unless the command
names it.
"""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice

from gpulayer.files.jobs.project import DATABASE_SUFFIXES, has_output_name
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
_WEIGHTS_DIRECTORY = re.compile(r"(.*/)?([^/]*[-_])?(models?|weights|ckpts?|checkpoints?|saves?|lightning_logs)/")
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
    data: list[str] = field(default_factory=list)
    """The copies that are not code."""


def plan_of(root: str, outputs: tuple[str, ...], named: Collection[str], checkpoint: str | None) -> Plan:
    """`named` are the files of the command line. Raises InvalidRequest and OSError."""
    planner = _Planner(root, outputs, checkpoint)
    planner.walk()
    for path in named:
        planner.take_named(path)
    return planner.plan


def copy_likely_outputs(root: str, plan: Plan, *, is_for_agent: bool) -> None:
    """Copy the linked weights that a trial may overwrite, such as an ignored best.pt, smallest first.

    An agent gets copies of all small files too, because it does not know which of the person's files matter.
    """
    sizes = {}
    for path in plan.shared:
        with suppress(OSError):
            found = os.lstat(f"{root}/{path}")
            is_likely = path.endswith(WEIGHTS_SUFFIXES) or (is_for_agent and found.st_size < LARGE_BYTES)
            # A database is shared together with its journal.
            is_database = path.endswith((*DATABASE_SUFFIXES, "-wal", "-shm", "-journal"))
            if stat.S_ISREG(found.st_mode) and is_likely and not is_database and os.access(f"{root}/{path}", os.R_OK):
                sizes[path] = found.st_size
    left_bytes = COPIED_BYTES_MAX
    for path in sorted(sizes, key=lambda path: sizes[path]):
        left_bytes -= sizes[path]
        if left_bytes >= 0:
            del plan.links[path]
            plan.copies.append(path)
            if not _is_setting(path):
                plan.data.append(path)
    plan.shared = [path for path in plan.shared if path.removesuffix("/") in plan.links]


def shared_weights(plan: Plan) -> list[str]:
    """Return the links through which a training might save. Only the user knows whether they are inputs instead."""
    return sorted(path for path in plan.shared if path.endswith(WEIGHTS_SUFFIXES) or _WEIGHTS_DIRECTORY.fullmatch(path))


def _is_setting(path: str) -> bool:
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


class _Planner:
    def __init__(self, root: str, outputs: tuple[str, ...], checkpoint: str | None) -> None:
        self.plan = Plan(outputs)
        self._root = root
        self._outputs = outputs
        self._checkpoint = checkpoint
        self._tracked = tracked_paths(root)
        self._copied_bytes = 0

    def walk(self) -> None:
        unvisited: list[tuple[str, list[Rules], bool, bool]] = [("", [], False, False)]
        while unvisited:
            prefix, rules, is_below_ignored, is_below_output = unvisited.pop()
            rules = rules + rules_in(f"{self._root}/{prefix}")
            with os.scandir(f"{self._root}/{prefix}") as listing:
                entries = sorted(listing, key=lambda entry: entry.name)
            for entry in entries:
                if entry.name in _NEVER_TAKEN or entry.name.startswith((STAGING_PREFIX, MARKER_PREFIX)):
                    continue
                path = prefix + entry.name
                is_directory = entry.is_dir(follow_symlinks=False)
                marked = f"{entry.path}/" if is_directory else entry.path
                is_matched = is_below_ignored or is_ignored(marked, rules)
                is_excluded = is_matched and not is_spared(marked, path in self._tracked, rules)
                is_output = is_below_output or self._is_output(path, entry, is_excluded)
                is_log = not is_directory and entry.name.endswith(".log")
                if path == self._checkpoint or (is_excluded and (is_output or is_log)):
                    self._leave_out(path, entry.is_dir())
                    if entry.is_dir() and not is_below_output:
                        self.plan.directories.append(path)  # a program may expect it to exist
                elif is_directory and self._is_shared(entry.path, is_excluded):
                    self._share(path, is_directory)
                elif is_excluded and not is_directory and not is_source(path):  # a linked script imports live modules
                    self._share(path, entry.is_dir())
                elif is_directory:
                    self.plan.directories.append(path)
                    unvisited.append((f"{path}/", rules, is_matched, is_output))
                else:
                    self._take_file(path, is_output=is_below_output and path not in self._tracked)
            self._check_size(prefix)

    def take_named(self, path: str) -> None:
        """Take a file of the command line, although it would be linked, or it or its directory has been left out."""
        if path in self.plan.shared and not path.endswith(DATABASE_SUFFIXES):
            self.plan.shared.remove(path)
            del self.plan.links[path]
            self._take_file(path, is_output=False, is_data=not _is_setting(path))
            return
        is_left_out = any(path == each or (each.endswith("/") and path.startswith(each)) for each in self.plan.left_out)
        if not is_left_out:
            return
        parts = path.split("/")
        parents = ["/".join(parts[:count]) for count in range(1, len(parts))]
        self.plan.directories += [parent for parent in parents if parent not in self.plan.directories]
        if path in self.plan.left_out:
            self.plan.left_out.remove(path)
        # A small one is copied, because the command may name it in order to overwrite it.
        self._take_file(path, is_output=False, is_data=not _is_setting(path))

    def _is_output(self, path: str, entry: os.DirEntry[str], is_excluded: bool) -> bool:
        if not entry.is_dir() or not has_output_name(entry.name, self._outputs):
            return False
        return is_excluded or not os.path.exists(f"{self._root}/{path}/__init__.py")

    def _is_shared(self, directory: str, is_excluded: bool) -> bool:
        if is_environment(directory) or not os.access(directory, os.R_OK | os.X_OK):
            return True
        return is_excluded and not _is_package_of_code(directory)

    def _take_file(self, path: str, *, is_output: bool, is_data: bool = False) -> None:
        whole_path = f"{self._root}/{path}"
        try:
            found = os.lstat(whole_path)
        except FileNotFoundError:
            return  # an editor's temporary file, for example, has just been removed
        if stat.S_ISLNK(found.st_mode):
            self._take_link(path)
        elif stat.S_ISREG(found.st_mode) and found.st_size < LARGE_BYTES:
            self.plan.copies.append(path)
            self._copied_bytes += found.st_size
            if is_data or path.endswith(WEIGHTS_SUFFIXES):
                self.plan.data.append(path)
        elif is_output:
            self._leave_out(path, is_directory=False)
        else:
            self._share(path, is_directory=False)

    def _take_link(self, path: str) -> None:
        """A link within the project leads to the snapshot's own copy. Any other keeps its destination."""
        directory = os.path.dirname(f"{self._root}/{path}")
        target = os.path.normpath(os.path.join(directory, os.readlink(f"{self._root}/{path}")))
        if target == self._root or target.startswith(f"{self._root}/"):
            self.plan.links[path] = os.path.relpath(target, directory)
        else:
            self._share(path, os.path.isdir(target))

    def _share(self, path: str, is_directory: bool) -> None:
        self.plan.links[path] = f"{self._root}/{path}"
        self.plan.shared.append(f"{path}/" if is_directory else path)

    def _leave_out(self, path: str, is_directory: bool) -> None:
        self.plan.left_out.append(f"{path}/" if is_directory else path)

    def _check_size(self, prefix: str) -> None:
        plan = self.plan
        has_too_many = len(plan.directories) + len(plan.copies) + len(plan.links) > ENTRIES_MAX
        if has_too_many or self._copied_bytes > COPIED_BYTES_MAX:
            limit = f"{ENTRIES_MAX} files" if has_too_many else format_bytes(COPIED_BYTES_MAX)
            message = f"a snapshot of {self._root} would copy over {limit}; the limit was reached in {prefix or './'}"
            hint = "list the directories of your data in .gitignore or .gpulayerignore, so that they are linked"
            raise InvalidRequest(escaped(message), hint=hint, field="snapshot")
