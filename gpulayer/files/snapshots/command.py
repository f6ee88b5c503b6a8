"""Rewrite a command line, so that it means in a snapshot what it has meant in the project."""

import os
import re
from collections.abc import Sequence

from gpulayer.files.jobs.project import parents_of
from gpulayer.files.snapshots.manifest import Manifest
from gpulayer.model.jobs.run.code import OWN_DIRECTORY, RUNS_DIRECTORY

_PATH_END = r"""[^\s'":;,&|<>()]*"""
_PATH_START = r"""(?<![^\s'"=:,(])"""
_RUNS = rf"(?:\./)?{re.escape(RUNS_DIRECTORY)}/"


def moved_command(argv: Sequence[str], directory: str, root: str, snapshot: str, manifest: Manifest) -> tuple[str, ...]:
    """Each path into the project leads to the snapshot, unless it leads to a link or into an earlier snapshot.

    A relative path out of the project becomes absolute.
    """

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
        # The third spelling is for an output that is a link to another disk.
        for real in (os.path.join(os.path.realpath(parent), name), os.path.realpath(whole_path), whole_path):
            if _is_private_path(real, root, manifest):
                # A program may append a name to the slash.
                return snapshot + real.removeprefix(root) + ("/" if path.endswith("/") else "")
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
