"""Decide what a snapshot has. The project's declaration decides that, and no name or size does.

| in the project                                          | in the snapshot    |
| a declared link, also inside an output; an environment  | a link             |
| a file that Git tracks                                  | a copy             |
| a part of an output that the command names              | a copy, if it fits |
| a small file beside such a part, or above it            | a copy             |
| the rest of an output                                   | nothing            |
| a cache, such as __pycache__                            | nothing            |
| anything else                                           | a copy             |

A *snapshot* is the copy of a project in which a job of `gpulayer run` works. The *declaration* is `links` and `outputs`
in pyproject.toml, or --link and --outputs: the paths to share, and the patterns of results.

For example, with the link `data` and the output `runs`, `train.py --resume runs/7` gets a link to `data`, a copy of
`runs/7` but of no other run, and a copy of everything else. client/run/run_sharing.py calls `private_plan_of`, which
writes nothing. undeclared.py refuses a project that needs a declaration.
"""

import os
from collections.abc import Collection, Sequence
from contextlib import suppress
from itertools import islice
from typing import NamedTuple

from gpulayer.files.jobs.project import is_among_outputs, is_output, parents_of
from gpulayer.files.snapshots.plan import ENTRIES_MAX, LARGE_BYTES, Plan, is_never_taken, is_setting, is_weights, marked
from gpulayer.files.snapshots.undeclared import Copies, pattern_for
from gpulayer.files.snapshots.whole_copy import whole_copy
from gpulayer.files.transfers.environments import is_environment
from gpulayer.files.transfers.git_tree import tracked_paths
from gpulayer.files.transfers.ignore_rules import Rules, is_ignored, is_spared, rules_in
from gpulayer.model.errors import InvalidRequest, escaped
from gpulayer.model.jobs.run.code import is_source
from gpulayer.model.units import format_bytes

NAMED_BYTES_MAX = 16 * 2**30
_SMALL_BYTES_MAX = 2**20
_SMALL_FILES_MAX = 1000


def private_plan_of(
    root: str,
    outputs: tuple[str, ...],
    named: Sequence[str],
    checkpoint: str | None,
    links: Collection[str],
    settings_path: str,
    wanted: Sequence[str],
) -> Plan:
    """`named` are the files and directories of the command line. Raises InvalidRequest and OSError.

    Earlier outputs may be copied only from the absolute paths in `wanted`.
    """
    planner = _Planner(root, outputs, checkpoint, links)
    planner.walk()
    prefixes = tuple(f"{path}/" for path in wanted)
    unwanted = [path for path in planner.with_results if not f"{root}/{path}".startswith(prefixes)]
    planner.copies.check(root, settings_path, unwanted)
    planner.plan.add_declared(root, links)
    take_outputs_named(root, planner.plan, named, checkpoint)
    return planner.plan


def take_outputs_named(root: str, plan: Plan, named: Sequence[str], checkpoint: str | None) -> None:
    """Copy what the command names of an output, outermost first. A part of it would be of no use to a resume."""
    left_bytes = NAMED_BYTES_MAX
    left_entries = ENTRIES_MAX
    names = set(named)
    for path in sorted(named, key=lambda path: path.count("/")):
        # The job's own saves start from nothing, although the command has to name their directory.
        if path == checkpoint or not _lacks_part_of(plan, path):
            continue
        skipped = {*plan.copies, *plan.links, *filter(None, [checkpoint])}
        copy = whole_copy(root, path, left_bytes, left_entries, skipped)
        if copy is None:
            plan.too_large.append(marked(path, os.path.isdir(f"{root}/{path}")))
            continue
        left_bytes -= copy.size_bytes
        left_entries -= copy.entry_count
        copy.add_to(plan, root)
        plan.left_out = [each for each in plan.left_out if not f"{each}/".startswith(f"{path}/")]
        for each in (*copy.files, *copy.directories):
            if each not in names:
                plan.copied_for[each] = next(parent for parent in reversed(parents_of(each)) if parent in names)
    _take_small_files(root, plan, [path for path in named if path != checkpoint])


def _take_small_files(root: str, plan: Plan, named: Sequence[str]) -> None:
    """A program that resumes from runs/7/weights/last.pt may also read runs/7/opt.yaml."""
    taken = {*plan.copies, *plan.links, *plan.directories}
    parents = sorted({parent for path in taken.intersection(named) for parent in parents_of(path)}, reverse=True)
    small = []
    for parent in parents:
        if is_among_outputs(f"{parent}/", plan.outputs):
            with suppress(OSError), os.scandir(f"{root}/{parent}") as listing:
                small += [f"{parent}/{entry.name}" for entry in islice(listing, ENTRIES_MAX) if _is_small(entry)]
    added = [path for path in small if path not in taken][:_SMALL_FILES_MAX]
    plan.copies += added
    plan.data += added
    plan.left_out = [path for path in plan.left_out if path not in added]


def _is_small(entry: os.DirEntry[str]) -> bool:
    is_copyable = entry.is_file(follow_symlinks=False) and _can_be_copied(entry)
    return is_copyable and not is_weights(entry.name) and entry.stat().st_size <= _SMALL_BYTES_MAX


def take_copied_outputs(root: str, plan: Plan, paths: Sequence[str]) -> None:
    """Copy the absolute paths of --copy-output. Raises InvalidRequest."""
    for path in paths:
        inside = os.path.relpath(path, root)
        if not path.startswith(f"{root}/") or not os.path.exists(path):
            raise _not_copied(f"{inside} does not exist in {root}", "name a directory of the project's outputs")
        if not plan.links.keys().isdisjoint((*parents_of(inside), inside)):
            raise _not_copied(f"{inside} is shared with the project", "list it under `outputs` instead of `links`")
        take_outputs_named(root, plan, [inside], checkpoint=None)
        if marked(inside, os.path.isdir(path)) in plan.too_large:
            message = f"{inside} has over {format_bytes(NAMED_BYTES_MAX)}, or a file that cannot be read"
            raise _not_copied(message, "name only the part that you need")
        # These stay, whatever an earlier job writes there.
        plan.copied_for = {each: by for each, by in plan.copied_for.items() if inside not in parents_of(each)}


def _not_copied(message: str, hint: str) -> InvalidRequest:
    return InvalidRequest(escaped(f"--copy-output: {message}"), hint=hint)


def _lacks_part_of(plan: Plan, path: str) -> bool:
    lineage = [*parents_of(path), path]
    if any(each in plan.links for each in lineage):
        return False
    if any(each.removesuffix("/") in lineage for each in plan.copied_whole):
        return False
    left_out = [each.removesuffix("/") for each in plan.left_out]
    is_in_output = any(is_output(each, plan.outputs) for each in lineage)
    has_left_out_part = is_in_output and any(each.startswith(f"{path}/") for each in left_out)
    return has_left_out_part or any(each in lineage for each in left_out)


class _Directory(NamedTuple):
    """What a directory hands down to its entries."""

    prefix: str
    rules: list[Rules]
    is_ignored: bool = False
    is_in_output: bool = False
    untracked_top: str | None = None
    """The outermost directory above the entries that has neither a tracked file nor a script."""
    is_in_copied_whole: bool = False
    """It lies in a directory of `Plan.copied_whole`."""


class _Planner:
    def __init__(self, root: str, outputs: tuple[str, ...], checkpoint: str | None, links: Collection[str]) -> None:
        self.plan = Plan(outputs)
        self.copies = Copies()
        self.with_results: set[str] = set()  # the directories with untracked files that a job may have written
        self._root = root
        self._checkpoint = checkpoint
        self._links = links
        self._tracked = tracked_paths(root)
        # Only a pattern such as *.pth matches files, so that out* leaves outline.txt alone.
        self._file_patterns = [each for each in outputs if "." in os.path.basename(each)]
        self._entry_count = 0

    def walk(self) -> None:
        unvisited = [_Directory("", [])]
        while unvisited and self._entry_count <= ENTRIES_MAX:
            directory = unvisited.pop()
            whole_path = f"{self._root}/{directory.prefix}"
            directory = directory._replace(rules=directory.rules + rules_in(whole_path))
            with os.scandir(whole_path) as listing:
                entries = sorted(islice(listing, ENTRIES_MAX + 1), key=lambda entry: entry.name)
            if any(entry.name.endswith(".py") for entry in entries):
                directory = directory._replace(untracked_top=None)
            for entry in entries:
                if (below := self._take(directory, entry)) is not None:
                    unvisited.append(below)
            if len(entries) > ENTRIES_MAX:  # the listing is incomplete, even if most of its entries are left out
                self.copies.counts[directory.untracked_top or directory.prefix.rstrip("/") or "."] += len(entries)

    def _take(self, directory: _Directory, entry: os.DirEntry[str]) -> _Directory | None:
        """Return the entry if it is a directory that has to be visited."""
        path = directory.prefix + entry.name
        if path in self._links or is_never_taken(entry.name):
            return None
        is_directory = entry.is_dir(follow_symlinks=False)
        is_tracked = path in self._tracked
        is_in_output = directory.is_in_output or self._is_output(path, entry)
        if is_directory and is_environment(entry.path):
            self.plan.share(self._root, path, is_directory=True)
        elif is_in_output and not is_tracked:
            self._leave_out_output(path, entry, is_top=not directory.is_in_output)
        elif entry.is_symlink():
            self._count(directory, path, 0, is_ignored=False)
            self.plan.take_link(self._root, path, _destination_of(entry.path, self._root))
        elif not _can_be_copied(entry):
            self.plan.left_out.append(marked(path, is_directory))
            self.plan.uncopyable.append(marked(path, is_directory))
        else:
            return self._copy(directory._replace(is_in_output=is_in_output), path, entry)
        return None

    def _is_output(self, path: str, entry: os.DirEntry[str]) -> bool:
        return path == self._checkpoint or is_output(path, self.plan.outputs if entry.is_dir() else self._file_patterns)

    def _leave_out_output(self, path: str, entry: os.DirEntry[str], *, is_top: bool) -> None:
        if entry.is_dir() and is_top:
            self.plan.directories.append(path)  # a program may expect it to exist
        if not _is_empty_directory(entry):
            self.plan.left_out.append(marked(path, entry.is_dir()))

    def _copy(self, directory: _Directory, path: str, entry: os.DirEntry[str]) -> _Directory | None:
        is_directory = entry.is_dir()
        is_tracked = path in self._tracked
        whole_path = marked(entry.path, is_directory)
        is_matched = directory.is_ignored or is_ignored(whole_path, directory.rules)
        is_excluded = is_matched and not is_spared(whole_path, is_tracked, directory.rules)
        if is_excluded and not directory.is_in_copied_whole:
            self.plan.copied_whole.append(marked(path, is_directory))
        if is_directory:
            untracked_top = directory.untracked_top or (None if is_tracked else path)
            self._count(directory._replace(untracked_top=untracked_top), path, 0, is_ignored=False)
            self.plan.directories.append(path)
            is_in_copied_whole = directory.is_in_copied_whole or is_excluded
            return _Directory(
                f"{path}/", directory.rules, is_matched, directory.is_in_output, untracked_top, is_in_copied_whole
            )
        try:
            size_bytes = entry.stat().st_size
        except FileNotFoundError:
            return None  # an editor's temporary file, for example, has just been removed
        self._count(directory, path, size_bytes, is_ignored=is_excluded)
        self.plan.copies.append(path)
        if not is_tracked and not is_source(path) and not entry.name.startswith("."):
            self.with_results.add(directory.prefix)
        if is_weights(path) or size_bytes >= LARGE_BYTES or (is_excluded and not is_setting(path)):
            self.plan.data.append(path)
        return None

    def _count(self, directory: _Directory, path: str, size_bytes: int, *, is_ignored: bool) -> None:
        is_tracked = path in self._tracked
        if is_tracked and size_bytes < LARGE_BYTES:
            group = path.partition("/")[0]
        else:
            group = directory.untracked_top or pattern_for(path)
        self._entry_count += 1
        self.copies.add(group, path, size_bytes, is_tracked=is_tracked, is_ignored=is_ignored)


def _destination_of(link: str, root: str) -> str:
    """A link that reaches the project by another path must lead to the copy too."""
    target = os.path.normpath(os.path.join(os.path.dirname(link), os.readlink(link)))
    return target if f"{target}/".startswith(f"{root}/") else os.path.realpath(link)


def _can_be_copied(entry: os.DirEntry[str]) -> bool:
    if entry.is_dir():
        return os.access(entry.path, os.R_OK | os.X_OK)
    return entry.is_file() and os.access(entry.path, os.R_OK)


def _is_empty_directory(entry: os.DirEntry[str]) -> bool:
    try:
        with os.scandir(entry.path) as listing:
            return next(listing, None) is None
    except OSError:
        return False
