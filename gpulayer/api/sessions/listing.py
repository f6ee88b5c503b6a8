"""List one directory of a replica, under the rules of a copy (files/transfers/tree_copy.py). Blocks."""

import os
import stat
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from typing import NamedTuple

from gpulayer.files.transfers.tree_copy import Alias, explained, inside
from gpulayer.files.transfers.tree_reader import DIRECTORY_FLAGS
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.jobs.replicas.session import Frame, Kind

# Bounds the time and the memory for a directory that holds a data set.
NAMES_READ_MAX = 100_000
ENTRIES_MAX = 1000


class Listing(NamedTuple):
    frames: list[Frame]
    is_complete: bool


def list_directory(root: str, path: str, alias: Alias | None) -> Listing:
    """Return the first entries of a directory. Raises GpulayerError."""
    directory = inside(root, path, alias)
    with explained("read", directory):
        fd = os.open(directory, DIRECTORY_FLAGS)
        try:
            with os.scandir(fd) as scan:
                entries = list(islice(scan, NAMES_READ_MAX))
            entries.sort(key=_rank_of)
            frames = list(_frames(entries[:ENTRIES_MAX], root, directory, alias))
        finally:
            os.close(fd)
    return Listing(frames, is_complete=len(entries) <= ENTRIES_MAX)


def _rank_of(entry: os.DirEntry[str]) -> tuple[bool, bool, str]:
    """Directories come before files, and hidden names last."""
    return entry.name.startswith("."), not entry.is_dir(follow_symlinks=False), entry.name


def _frames(entries: list[os.DirEntry[str]], root: str, directory: str, alias: Alias | None) -> Iterator[Frame]:
    """A link appears as its target if a copy would follow it. Nothing is revealed about any other target."""
    for entry in entries:
        path = os.path.join(directory, entry.name)
        if alias is not None and path == alias.temporary:
            continue
        try:
            status = entry.stat(follow_symlinks=False)
        except FileNotFoundError:
            continue
        if stat.S_ISLNK(status.st_mode):
            with suppress(InvalidRequest, OSError, RecursionError):
                status = os.lstat(inside(root, path, alias))
        kind = {stat.S_IFDIR: "directory", stat.S_IFREG: "file"}.get(stat.S_IFMT(status.st_mode), "skipped")
        size = status.st_size if kind == "file" else 0
        yield Frame.of(Kind.ENTRY, {"path": entry.name, "type": kind, "size": size, "mtime_ns": status.st_mtime_ns})
