"""List the entries of a directory that belong in its bundle, and refuse what a bundle cannot hold.

A *bundle* is the copy of a project that goes to the job's node. For example, a project has `train.py`, `.git`, a
virtual environment, and `data/` in its .gitignore. `scan` returns only `train.py`, and reports `data` to `on_ignored`,
so that the user learns why it is missing. ignore_rules.py has the patterns. A file that Git tracks is *spared*: only
.gpulayerignore can exclude it.
"""

import heapq
import os
import posixpath
import stat
from collections.abc import Callable, Container, Iterator
from contextlib import closing
from functools import cache, cached_property
from pathlib import Path

from gpulayer.files.transfers.environments import is_environment
from gpulayer.files.transfers.git_tree import tracked_paths
from gpulayer.files.transfers.held_files import STAGING_PREFIX
from gpulayer.files.transfers.ignore_rules import Rules, inherited_rules, is_ignored, is_spared, refusal, rules_in
from gpulayer.files.transfers.tree_reader import TreeReader
from gpulayer.files.transfers.windows_checkout import WindowsCheckout
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.trees.bundle import BUNDLE_BYTES_MAX, ENTRIES_MAX, PATH_BYTES_MAX, BundleEntry
from gpulayer.model.trees.tree_rules import stays_inside
from gpulayer.model.units import format_bytes
from gpulayer.system.files import as_in_git, is_rooted, with_slashes
from gpulayer.system.host import IS_WINDOWS

_EXCLUDE = "list it in .gpulayerignore"


def scan(
    directory: str,
    only: str | None = None,
    *,
    uses_gitignore: bool = True,
    without: Container[str] = (),
    on_ignored: Callable[[str], None] = lambda _: None,
    on_left_out: Callable[[str], None] = lambda _: None,
) -> list[BundleEntry]:
    """Return the entries, parents first. Raises InvalidRequest.

    `only` selects one file by its relative path, and `without` leaves some out. `on_ignored` gets each path that only
    a .gitignore excludes, and `on_left_out` each environment that no rule names.
    """
    root = os.path.realpath(directory)
    entries: list[BundleEntry] = []
    try:
        found = _walk(root, uses_gitignore, on_ignored, on_left_out) if only is None else _single(root, only)
        for entry in found:
            if entry.path in without:
                continue
            entries.append(entry)
            if len(entries) > ENTRIES_MAX:
                where = entry.path.partition("/")[0]
                problem = f"{directory} has more than {ENTRIES_MAX} entries; the limit was reached in {where}"
                raise refusal(problem, "list directories that the job does not need in .gpulayerignore")
    except OSError as error:
        raise unreadable(error) from error
    if (size := sum(entry.size for entry in entries)) > BUNDLE_BYTES_MAX:
        raise refusal(
            f"{directory} has {format_bytes(size)}, and the limit is {format_bytes(BUNDLE_BYTES_MAX)}; the largest "
            f"files are {largest_files(entries)}",
            "list them in .gpulayerignore, and keep models and data sets in a volume",
        )
    return entries


def largest_files(entries: list[BundleEntry]) -> str:
    largest = heapq.nlargest(5, entries, key=lambda entry: entry.size)
    return ", ".join(f"{each.path} ({format_bytes(each.size)})" for each in largest if each.size)


def excluded_part(directory: str, path: str) -> str | None:
    """Return the outermost part of a relative path that the bundle of `directory` excludes. Raises InvalidRequest."""
    return Exclusions(directory).part_of(path)


class Exclusions:
    """Answer `excluded_part` for many paths, and ask Git only once."""

    def __init__(self, directory: str) -> None:
        self._root = os.path.realpath(directory)
        self._rules_in = cache(rules_in)

    @cached_property
    def _tracked(self) -> Container[str]:
        return tracked_paths(self._root)

    def part_of(self, path: str) -> str | None:
        current = root = self._root
        try:
            rules = inherited_rules(root)
            is_matched = False
            for name in Path(path).parts:
                rules = rules + self._rules_in(os.path.join(current, ""))
                current = os.path.join(current, name)
                part = with_slashes(os.path.relpath(current, root))
                marked = current + "/" if os.path.isdir(current) else current
                is_matched = is_matched or is_ignored(marked, rules)
                if (
                    name == ".git"
                    or name.startswith(STAGING_PREFIX)
                    or is_environment(current)
                    or (is_matched and not is_spared(marked, part in self._tracked, rules))
                ):
                    return part
        except OSError as error:
            raise unreadable(error) from error
        return None


def _single(root: str, path: str) -> Iterator[BundleEntry]:
    for parent in reversed(Path(path).parents[:-1]):
        yield BundleEntry(parent.as_posix(), "directory")
    entry = _file(path, os.stat(os.path.join(root, path)), _checkout_of(root))
    if entry.kind == "link":
        raise refusal(f"{path} is a link that Git has written as a file", f"name its target, {entry.target}")
    yield entry


def _checkout_of(root: str) -> WindowsCheckout | None:
    return WindowsCheckout(root) if IS_WINDOWS else None


def _walk(
    root: str, uses_gitignore: bool, on_ignored: Callable[[str], None], on_left_out: Callable[[str], None]
) -> Iterator[BundleEntry]:
    """Yield all entries of a directory before those of its subdirectories. The order is part of a bundle's digest."""
    unvisited = [("", inherited_rules(root), False)]
    tracked = tracked_paths(root)
    checkout = _checkout_of(root)
    with closing(TreeReader(root)) as reader:
        while unvisited:
            prefix, rules, is_below_ignored = unvisited.pop()
            directory = os.path.join(root, prefix)
            names = _names_in(reader, directory, prefix)
            rules = rules + rules_in(directory)
            if not uses_gitignore:
                rules = _without_gitignore(rules)
            for name in names:
                path = prefix + name
                whole_path = directory + name
                try:
                    found = reader.entry(path)
                except FileNotFoundError:
                    continue  # an editor's temporary file, for example, has just been removed
                marked = f"{whole_path}/" if found.kind == "directory" else whole_path
                is_matched = is_below_ignored or is_ignored(marked, rules)
                if name == ".git":
                    continue
                if found.kind in ("directory", "link") and is_environment(whole_path):
                    if not is_matched:
                        on_left_out(path)
                    continue
                # An ignored directory is still entered if something below it is spared, such as a tracked file.
                if is_matched and not is_spared(marked, path in tracked, rules):
                    if not is_ignored(marked, _without_gitignore(rules)):
                        on_ignored(path)
                    continue
                _check_name(path)
                if found.kind == "directory":
                    unvisited.append((path + "/", rules, is_matched))
                    yield BundleEntry(path, "directory")
                elif found.kind == "link":
                    yield _link(path, with_slashes(_relative_within(root, directory, found.target)))
                else:
                    yield _file(path, found.status, checkout)


def _names_in(reader: TreeReader, directory: str, prefix: str) -> list[str]:
    """Return a directory's names in order, without those of unfinished copies."""
    names = (as_in_git(directory, name) for name in reader.names_in(prefix.removesuffix("/")))
    return sorted(name for name in names if not name.startswith(STAGING_PREFIX))


def _without_gitignore(rules: list[Rules]) -> list[Rules]:
    """Return only the rules from .gpulayerignore."""
    return [each for each in rules if not each.is_of_git]


def _relative_within(root: str, directory: str, target: str) -> str:
    """Make an absolute link into the bundle relative, so that it leads to the job's own copy."""
    is_inside = os.path.isabs(target) and Path(os.path.realpath(target)).is_relative_to(root)
    return os.path.relpath(os.path.realpath(target), directory) if is_inside else target


def _link(path: str, target: str) -> BundleEntry:
    _check_name(target)
    if target.startswith("/"):
        return BundleEntry(path, "link", target=target)  # such as a data set that the nodes have too
    hint = f"link to the target's absolute path on the nodes, copy the target, or {_EXCLUDE}"
    if is_rooted(target):
        raise refusal(f"the link {path} is absolute: it leads to {target}", hint)
    if not stays_inside(path, posixpath.normpath(target)):
        raise refusal(f"the link {path} leads outside the bundle, to {target}", hint)
    if not stays_inside(path, target):
        hint = f"write its target with .. only at the start, or {_EXCLUDE}"
        raise refusal(f"the link {path} has .. after a name, in {target}, so it may leave the bundle", hint)
    return BundleEntry(path, "link", target=target)


def _file(path: str, found: os.stat_result, checkout: WindowsCheckout | None) -> BundleEntry:
    if not stat.S_ISREG(found.st_mode):
        raise refusal(f"{path} is a device, socket or named pipe", f"remove it, or {_EXCLUDE}")
    if checkout is None:
        return BundleEntry(path, "executable" if found.st_mode & stat.S_IXUSR else "file", found.st_size)
    entry = checkout.entry(path, found.st_size)
    return _link(path, entry.target) if entry.kind == "link" else entry


def _check_name(path: str) -> None:
    try:
        if len(path.encode()) > PATH_BYTES_MAX:
            raise refusal(f"the path {path[:200]}… exceeds {PATH_BYTES_MAX} bytes", f"shorten it, or {_EXCLUDE}")
    except UnicodeEncodeError:
        raise refusal(f"the name {path} is not valid UTF-8", f"rename it, or {_EXCLUDE}") from None


def unreadable(error: OSError) -> InvalidRequest:
    return refusal(f"cannot read {error.filename or 'a file'}: {error.strerror}", "check the path and its permissions")
