"""Keep what has arrived of a tree, so that a later transfer continues it. Blocks, and raises OSError.

A file is held under a label that derives from its path, size and time at the source. A file that has changed there has
another label, and so arrives again. The caller keeps one directory for each source, out of the reach of other users.
"""

import os
import stat
from contextlib import suppress
lazy import hashlib

from gpulayer.system.files import O_BINARY, O_NOFOLLOW, PRIVATE_DIRECTORY_MODE

STAGING_PREFIX = ".gpulayer-copy-"
"""Begins the name of an unfinished copy's directory, which bundles and other copies leave out."""


def label_of(path: str, size: int, mtime_ns: int) -> str:
    """`path` is below the top of the tree, and empty for a tree that is one file."""
    described = f"{size} {mtime_ns // 100} {path}".encode(errors="surrogatepass")  # Windows stores no finer time
    return hashlib.blake2s(described, digest_size=12).hexdigest()


class HeldFiles:
    def __init__(self, directory: str) -> None:
        self.directory = directory
        os.makedirs(directory, PRIVATE_DIRECTORY_MODE, exist_ok=True)

    def path(self, label: str) -> str:
        return f"{self.directory}/{label}"

    def found(self) -> dict[str, os.stat_result]:
        with os.scandir(self.directory) as entries:
            return {each.name: each.stat(follow_symlinks=False) for each in entries}

    def sizes(self) -> dict[str, int]:
        """Return how many bytes of each file have arrived."""
        return {label: each.st_size for label, each in self.found().items() if each.st_size}

    def open_at(self, label: str, start: int) -> int:
        """Return a descriptor that writes after the first `start` bytes."""
        flags = os.O_WRONLY | O_NOFOLLOW | O_BINARY | (0 if start else os.O_CREAT | os.O_TRUNC)
        try:
            fd = os.open(self.path(label), flags, 0o600)
        except PermissionError:  # it has already got its final mode
            os.chmod(self.path(label), 0o600)
            fd = os.open(self.path(label), flags, 0o600)
        if start:
            os.lseek(fd, start, os.SEEK_SET)
        return fd

    def salvage(self, tree: str) -> None:
        """Take over the files of an unfinished tree. One that was cut off lacks its time, and so matches nothing."""
        pending = [""]
        while pending:
            path = pending.pop()
            whole_path = f"{tree}/{path}" if path else tree
            with suppress(FileNotFoundError):
                found = os.lstat(whole_path)
                if stat.S_ISDIR(found.st_mode):
                    pending += [f"{path}/{name}" if path else name for name in os.listdir(whole_path)]
                elif stat.S_ISREG(found.st_mode) and found.st_size:
                    os.replace(whole_path, self.path(label_of(path, found.st_size, found.st_mtime_ns)))
