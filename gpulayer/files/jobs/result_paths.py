"""Find the files that JOB:PATH names, for reading. Blocks, and runs under the job's account.

A path must stay inside the job's directory. The one exception is a link that gpulayer itself has made in the job's
snapshot: `serve train:saves/lora` reads the project's saves/lora, where the job has saved it.
"""

import os
import posixpath
from typing import NamedTuple

from gpulayer.files.snapshots.manifest import read_manifest
from gpulayer.files.transfers.tree_copy import Alias, inside
from gpulayer.model.errors import InvalidRequest


class ResultPath(NamedTuple):
    root: str
    """The job's working directory."""
    path: str
    real_path: str
    is_linked: bool = False


def find_result(root: str, path: str, alias: Alias | None, snapshot: str | None) -> ResultPath:
    """Raises InvalidRequest."""
    try:
        return ResultPath(root, path, inside(root, path, alias))
    except InvalidRequest:
        real_path = None if snapshot is None else _through_link(snapshot, root, path)
        if real_path is None:
            raise
        return ResultPath(root, path, real_path, is_linked=True)


def _through_link(snapshot: str, root: str, path: str) -> str | None:
    """Return None unless the path begins with one of the snapshot's links, and stays below that link's target."""
    named = posixpath.normpath(posixpath.join(root, path))
    if "\0" in path or ".." in path.split("/") or not named.startswith(f"{root}/"):
        return None
    try:
        for name, target in read_manifest(snapshot).links.items():
            link = posixpath.normpath(f"{snapshot}/{name}")
            is_named = named == link or named.startswith(f"{link}/")
            if is_named and os.path.isabs(target) and os.readlink(link) == target:
                return _below(os.path.realpath(target), os.path.realpath(named))
    except OSError, ValueError, TypeError:  # the job may have damaged its manifest
        return None
    return None


def _below(target: str, real_path: str) -> str | None:
    # A job without an account is read by a thread of the daemon, whose memory is in /proc/self.
    is_below = real_path == target or real_path.startswith(f"{target}/")
    return real_path if is_below and not f"{real_path}/".startswith("/proc/") else None
