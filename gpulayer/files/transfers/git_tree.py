"""Ask Git about a directory. Without Git, or outside a repository, nothing is tracked. Blocks."""

import os
import subprocess
from pathlib import Path
from typing import Literal, NamedTuple

from gpulayer.model.jobs.files.git import DIRTY, GIT_PATTERN

GIT_SECONDS_MAX = 30.0
_KINDS: dict[str, Literal["executable", "link"]] = {"100755": "executable", "120000": "link"}


def tracked_paths(directory: str) -> set[str]:
    """Return the relative paths of the tracked files below a directory, and of their parents."""
    found: set[str] = set()
    for path in (_git(directory, "ls-files", "-z", "--recurse-submodules") or "").split("\0"):
        while path and path not in found:
            found.add(path)
            path = path.rpartition("/")[0]
    return found


def is_ignored_by_git(directory: str) -> bool:
    """A directory that has a tracked file is not."""
    return _git(directory, "check-ignore", "--quiet", ".") is not None and not tracked_paths(directory)


class Indexed(NamedTuple):
    kind: Literal["file", "executable", "link"]
    has_added_returns: bool
    """Its lines end with CRLF here, and would end with LF in a checkout on Linux."""


def indexed_files(directory: str) -> dict[str, Indexed]:
    """Return what Git's index says about the tracked files below a directory, by their relative paths."""
    command = ("ls-files", "-z", "--stage", "--eol")
    # An older Git cannot combine these options with submodules.
    listing = _git(directory, *command, "--recurse-submodules") or _git(directory, *command) or ""
    found = {}
    for line in filter(None, listing.split("\0")):
        stage, endings, path = line.split("\t", 2)
        in_index, here, *attributes = endings.split()
        has_added_returns = in_index == "i/lf" and here in ("w/crlf", "w/mixed")
        is_meant = "eol=crlf" in attributes or "attr/-text" in attributes
        found[path] = Indexed(_KINDS.get(stage.split()[0], "file"), has_added_returns and not is_meant)
    return found


def git_state(directory: str) -> str | None:
    """Return the state as in model/jobs/files/git.py, or None unless a commit has files of this directory."""
    if not _git(directory, "ls-tree", "HEAD", "."):
        return None
    commit = (_git(directory, "rev-parse", "HEAD") or "").strip()
    changes = _git(directory, "status", "--porcelain", "--untracked-files=normal", "--", ".")
    if changes is None or not GIT_PATTERN.fullmatch(commit):
        return None
    return commit + DIRTY if changes else commit


def _git(directory: str, *arguments: str) -> str | None:
    root = Path(directory).resolve()
    if not any(os.path.exists(each / ".git") for each in (root, *root.parents)):
        return None
    # In a Git hook, these name the hook's repository.
    env = {key: value for key, value in os.environ.items() if key not in ("GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE")}
    command = ["git", "--no-optional-locks", "-c", "core.fsmonitor=", "-C", str(root), *arguments]
    try:
        done = subprocess.run(
            command, env=env, stdin=subprocess.DEVNULL, capture_output=True, timeout=GIT_SECONDS_MAX, check=True
        )
    except OSError, subprocess.SubprocessError:
        return None
    return os.fsdecode(done.stdout)
