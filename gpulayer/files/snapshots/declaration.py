"""Turn what a project has declared, and what a command names, into paths relative to the project."""

import glob
import os
import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice

from gpulayer.files.jobs.project import parents_of
from gpulayer.model.errors import InvalidRequest, escaped
from gpulayer.model.jobs.run.code import OWN_DIRECTORY

LINKS_MAX = 1000
_WORDS_MAX = 1000


def declared_links(root: str, links: Iterable[str]) -> list[str]:
    """Return the outermost links. One that ends with a slash is made if it is missing.

    Raises InvalidRequest and OSError.
    """
    found = {_relative(root, path) for link in links for path in _existing(root, link)}
    if len(found) > LINKS_MAX:
        raise _refusal(f"the links match over {LINKS_MAX} paths", "list their directory instead")
    return sorted(path for path in found if found.isdisjoint(parents_of(path)))


def _existing(root: str, link: str) -> list[str]:
    path = link.removesuffix("/")
    if os.path.lexists(path):
        return [path]
    # The directories above the project are not patterns, whatever their names are.
    common = os.path.commonpath((root, path))
    pattern = os.path.relpath(path, common)
    if pattern != glob.escape(pattern):
        return [os.path.join(common, each) for each in islice(glob.iglob(pattern, root_dir=common), LINKS_MAX + 1)]
    if link.endswith("/"):
        os.makedirs(path)
        return [path]
    # A link to nothing would break a program that makes the directory, and no link would hide what it downloads.
    shown = os.path.relpath(path, root)
    hint = f"correct its name, or create it; a directory is created for you if you write {shown}/"
    raise _refusal(f"the link {shown} does not exist in {root}", hint)


def _relative(root: str, path: str) -> str:
    parent, name = os.path.split(path)
    real = os.path.join(os.path.realpath(parent), name)
    inside = os.path.relpath(real if real.startswith(f"{root}/") else path, root)
    if set(inside.split("/")) <= {".", ".."}:
        raise _refusal(f"the link {inside} would share the whole project", "list its parts, or use --no-snapshot")
    if inside.partition("/")[0] in (".git", OWN_DIRECTORY):
        raise _refusal(f"{inside} cannot be a link", "remove it from the list; a job can use its absolute path")
    return inside


def _refusal(message: str, hint: str) -> InvalidRequest:
    return InvalidRequest(escaped(message), hint=escaped(hint), field="link")


def declared_outputs(root: str, patterns: Iterable[str]) -> tuple[str, ...]:
    """A pattern for a path then begins with a slash, which stands for the project."""
    top = glob.escape(root)
    return tuple(each.removeprefix(top) for each in patterns if each.startswith(f"{top}/") or "/" not in each)


def named_paths(words: Sequence[str], directory: str, root: str) -> list[str]:
    """Return the project's files and directories that a command names, as in `--out_dir=out` or `sh -c '…'`."""
    parts = [part for word in words for part in re.split(r"""[\s=:,;&|<>()\[\]'"]+""", word)]
    values = [word.partition("=")[2] for word in words]  # they may contain spaces
    candidates = islice(filter(None, dict.fromkeys([*words, *values, *parts])), _WORDS_MAX)
    return list(dict.fromkeys(path for word in candidates for path in _spellings(os.path.join(directory, word), root)))


def _spellings(path: str, root: str) -> Iterator[str]:
    """A link such as last.ckpt needs its destination too."""
    if os.path.exists(path):
        for each in (os.path.normpath(path), os.path.realpath(path)):
            if each.startswith(f"{root}/"):
                yield each.removeprefix(f"{root}/")
