"""Apply .gitignore and .gpulayerignore files, for bundles and snapshots. Raises InvalidRequest for a faulty one."""

import os
from pathlib import Path
from typing import NamedTuple

from gpulayer.files.transfers.ignore_patterns import IgnorePatterns
from gpulayer.model.errors import InvalidRequest, escaped
from gpulayer.model.units import format_bytes
from gpulayer.system.files import LITTER, with_slashes

_IGNORE_FILES = (".gitignore", ".gpulayerignore")
_IGNORE_BYTES_MAX = 2**20
# A log that grows beside the code would fail every upload. An ignore file can override this.
_IGNORED_BY_DEFAULT = ("nohup.out", *LITTER)


class Rules(NamedTuple):
    base: str
    """The directory of the ignore file, with a trailing slash."""
    patterns: IgnorePatterns
    is_of_git: bool


def inherited_rules(root: str) -> list[Rules]:
    """Return the rules of the parent directories in the same Git repository, unless they exclude `root` itself."""
    rules: list[Rules] = []
    for below, parent in zip((Path(root), *Path(root).parents), Path(root).parents, strict=False):
        if os.path.exists(below / ".git"):
            return [] if _is_excluded_by_parents(Path(root), rules) else rules
        rules = rules_in(os.path.join(parent, "")) + rules
    return []


def _is_excluded_by_parents(root: Path, rules: list[Rules]) -> bool:
    """Return whether the rules exclude `root` or a directory above it."""
    paths = (os.path.join(each, "") for each in (root, *root.parents))
    return any(is_ignored(path, [each for each in rules if len(each.base) < len(path)]) for path in paths)


def rules_in(directory: str) -> list[Rules]:
    found = []
    for name in _IGNORE_FILES:
        if os.path.isfile(path := directory + name):
            with open(path, "rb") as file:
                content = file.read(_IGNORE_BYTES_MAX + 1)
            if len(content) > _IGNORE_BYTES_MAX:
                raise refusal(f"{path} exceeds {format_bytes(_IGNORE_BYTES_MAX)}", "use fewer patterns")
            # No pattern of such a file would match, and what it lists would be shipped.
            if b"\0" in content:
                raise refusal(f"{path} contains NUL bytes", "save all of it as UTF-8; PowerShell's >> appends UTF-16")
            text = content.decode("utf-8-sig", "surrogateescape").replace("\r\n", "\n").replace("\r", "\n")
            try:
                found.append(Rules(directory, IgnorePatterns(text), name == ".gitignore"))
            except ValueError as error:
                raise refusal(f"{path} has an invalid pattern: {error}", "fix or remove that line") from None
    return found


def is_spared(path: str, is_tracked: bool, rules: list[Rules]) -> bool:
    """Return whether an ignored path is shipped anyway: .gitignore does not apply to what Git tracks."""
    return is_tracked and not is_ignored(path, [each for each in rules if not each.is_of_git])


def is_ignored(path: str, rules: list[Rules]) -> bool:
    """Apply the innermost ignore file that has a matching pattern, as Git does."""
    for base, patterns, _ in reversed(rules):
        if (verdict := patterns.excludes(with_slashes(path[len(base) :]))) is not None:
            return verdict
    return os.path.basename(path) in _IGNORED_BY_DEFAULT


def refusal(problem: str, hint: str) -> InvalidRequest:
    return InvalidRequest(f"bundle: {escaped(problem)}", hint=hint, field="bundle")
