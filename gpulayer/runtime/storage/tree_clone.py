"""Copy a tree that only the daemon can change. No file is a hard link, so the copy may be written. Blocks."""

import os
import stat
from collections.abc import Callable
from pathlib import Path

from gpulayer.files.transfers.large_files import Appender


def clone_tree(source: Path, target: Path, on_bytes: Callable[[int], None]) -> None:
    """Raises OSError."""
    target.mkdir()
    pending = [(str(source), str(target))]
    while pending:
        directory, copy = pending.pop()
        with os.scandir(directory) as entries:
            for each in entries:
                path = f"{copy}/{each.name}"
                found = each.stat(follow_symlinks=False)
                if each.is_symlink():
                    os.symlink(os.readlink(each.path), path)
                elif each.is_dir():
                    os.mkdir(path, stat.S_IMODE(found.st_mode))
                    pending.append((each.path, path))
                else:
                    _clone_file(each.path, path, found, on_bytes)


def _clone_file(source: str, target: str, found: os.stat_result, on_bytes: Callable[[int], None]) -> None:
    with open(source, "rb", buffering=0) as original:
        fd = os.open(target, os.O_WRONLY | os.O_CREAT | os.O_EXCL, stat.S_IMODE(found.st_mode))
        try:
            Appender(fd).copy(original.fileno(), found.st_size, on_bytes)
            os.utime(fd, ns=(found.st_mtime_ns, found.st_mtime_ns))
        finally:
            os.close(fd)
