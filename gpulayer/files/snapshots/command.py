"""Rewrite a command line, so that it means in a snapshot what it has meant in the project."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence

from gpulayer.files.jobs.project import is_among_outputs, parents_of
from gpulayer.files.snapshots.manifest import Manifest
from gpulayer.model.jobs.code import OWN_DIRECTORY, RUNS_DIRECTORY, is_source

_PATH_END = r"""[^\s'":;,&|<>()]*"""
_PATH_START = r"""(?<![^\s'"=:,(])"""
_RUNS = rf"(?:\./)?{re.escape(RUNS_DIRECTORY)}/"


def moved_command(argv: Sequence[str], directory: str, root: str, snapshot: str, manifest: Manifest) -> tuple[str, ...]:
    """An absolute path to the project's code leads to the copy. A relative path out of the project becomes absolute.

    Any other absolute path stays, so `--out /home/me/project/results` still writes there. Only a private snapshot
    takes every path into the project that does not lead to a link. A path into an earlier snapshot means that one.
    """
    code = set() if manifest.is_private else _code_paths(root, manifest)

    def is_moved(path: str) -> bool:
        return _is_private_path(path, root, manifest) if manifest.is_private else path in code

    def moved(path: str) -> str:
        whole_path = os.path.normpath(os.path.join(directory, path))
        if not os.path.isabs(path):
            if whole_path.startswith(f"{root}/{RUNS_DIRECTORY}/"):
                return whole_path + ("/" if path.endswith("/") else "")
            stays_inside = not os.path.normpath(os.path.join(os.path.relpath(directory, root), path)).startswith("..")
            # It may begin in another directory of the project, as in `cd src && cat ../conf/a.yaml`.
            name = next((each for each in path.split("/") if each != ".."), "")
            begins_elsewhere = not os.path.exists(whole_path) and os.path.exists(f"{root}/{name}")
            if stays_inside or begins_elsewhere:
                return path
            path = whole_path + ("/" if path.endswith("/") else "")
        # The user's $PWD may lead through a link. The last name is kept, because a script may itself be one.
        parent, name = os.path.split(whole_path)
        spellings = [os.path.join(os.path.realpath(parent), name), os.path.realpath(whole_path)]
        if manifest.is_private:
            spellings.append(whole_path)  # an output may be a link to another disk
        for real in filter(is_moved, spellings):
            # A program may append a name to the slash.
            slash = "/" if manifest.is_private and path.endswith("/") else ""
            return snapshot + real.removeprefix(root) + slash
        return path

    def moved_word(word: str) -> str:
        if word.startswith(("/", "../")) and os.path.exists(os.path.join(directory, word)):
            return moved(word)  # it may contain spaces
        return re.sub(
            rf"{_PATH_START}(?:{re.escape(root)}|/|\.\./|{_RUNS}){_PATH_END}", lambda found: moved(found[0]), word
        )

    return tuple(map(moved_word, argv))


def _is_private_path(path: str, root: str, manifest: Manifest) -> bool:
    if not f"{path}/".startswith(f"{root}/"):
        return False
    inside = path.removeprefix(root).removeprefix("/")
    is_shared = any(os.path.isabs(manifest.links.get(each, "")) for each in (*parents_of(inside), inside))
    # A path into an earlier snapshot means that one.
    return not is_shared and inside.partition("/")[0] not in (OWN_DIRECTORY, ".git")


def _is_saved_setting(path: str, manifest: Manifest) -> bool:
    return is_among_outputs(path, tuple(manifest.outputs)) and not path.endswith((".py", ".sh"))


def _code_paths(root: str, manifest: Manifest) -> set[str]:
    """Return the copied sources and programs, and the directories that have them."""
    found = set()
    for path in manifest.files:
        is_program = "." not in os.path.basename(path) and os.access(f"{root}/{path}", os.X_OK)
        # Hydra and Lightning leave configurations among their outputs.
        if (is_source(path) or is_program) and not _is_saved_setting(path, manifest):
            found.add(root)
            while path and f"{root}/{path}" not in found:
                found.add(f"{root}/{path}")
                path = os.path.dirname(path)
    return found
