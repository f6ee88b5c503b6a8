"""Measure and remove directory trees that a replica has written. Blocks.

Their owner may be another account that is still changing them, so no symlink is followed, and no path is resolved
twice. `os.fwalk` does not suffice, because it opens links' targets.
"""

import os
import stat
from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from pathlib import Path

_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC


def remove_tree(root: Path) -> None:
    """Remove as much of a tree as possible, including read-only directories."""
    with suppress(OSError):
        make_writable(root)
        for directory_fd, name, found in _entries(root, unlocks=True):
            with suppress(OSError):
                (os.rmdir if stat.S_ISDIR(found.st_mode) else os.unlink)(name, dir_fd=directory_fd)
        root.rmdir()


def make_removable(root: Path) -> None:
    """Give this account full access to its own directories in a tree, as far as possible."""
    with suppress(OSError):
        for _ in _entries(root, unlocks=True):
            pass


def usage_below(roots: Iterable[Path], *, without: Collection[str] = ()) -> tuple[int, int]:
    """Return the bytes and inodes that trees occupy. A file with several hard links counts once.

    `without` has names at the top of the trees that do not count.
    """
    size = files = 0
    linked: set[tuple[int, int]] = set()
    for root in roots:
        files += 1
        with suppress(OSError):
            for _, _, found in _entries(root, unlocks=False, without=without):
                if found.st_nlink > 1 and not stat.S_ISDIR(found.st_mode):
                    if (found.st_dev, found.st_ino) in linked:
                        continue
                    linked.add((found.st_dev, found.st_ino))
                size = size + found.st_blocks * 512
                files = files + 1
    return size, files


def freed_by_removing(roots: Iterable[Path], *, without: Collection[str] = ()) -> tuple[int, int]:
    """Like `usage_below`, but leave out the files that also have a hard link elsewhere, and would stay on the disk."""
    size = files = 0
    links_seen: Counter[tuple[int, int]] = Counter()
    for root in roots:
        files += 1
        with suppress(OSError):
            for _, _, found in _entries(root, unlocks=False, without=without):
                if found.st_nlink > 1 and not stat.S_ISDIR(found.st_mode):
                    links_seen[found.st_dev, found.st_ino] += 1
                    if links_seen[found.st_dev, found.st_ino] != found.st_nlink:
                        continue
                size = size + found.st_blocks * 512
                files = files + 1
    return size, files


def make_writable(path: Path, directory_fd: int | None = None) -> bool:
    """Return whether `path` is a directory of this process's account, and if so, make sure that it has full access.

    Another account's directory is left alone: that account could replace it with a link at any moment.
    """
    found = os.lstat(path, dir_fd=directory_fd)
    is_own = stat.S_ISDIR(found.st_mode) and found.st_uid == os.geteuid()
    if is_own and not os.access(path, os.R_OK | os.W_OK | os.X_OK, dir_fd=directory_fd, effective_ids=True):
        os.chmod(path, stat.S_IMODE(found.st_mode) | stat.S_IRWXU, dir_fd=directory_fd)
    return is_own


def _entries(root: Path, *, unlocks: bool, without: Collection[str] = ()) -> Iterator[tuple[int, str, os.stat_result]]:
    """Yield each entry with the descriptor of its directory, a directory after its contents. Raises OSError.

    One descriptor serves any depth. The walk ends if a directory has been moved, because `..` then leads elsewhere.
    """
    fd = os.open(root, _DIRECTORY)
    try:
        path = [("", os.fstat(fd), [name for name in os.listdir(fd) if name not in without])]
        while True:
            name, directory, names = path[-1]
            if not names:
                path.pop()
                if not path:
                    return
                below, fd = fd, os.open("..", _DIRECTORY, dir_fd=fd)
                os.close(below)
                if not os.path.samestat(os.fstat(fd), path[-1][1]):
                    return
                yield fd, name, directory
                continue
            name = names.pop()
            try:
                found = os.lstat(name, dir_fd=fd)
            except OSError:
                continue
            if stat.S_ISDIR(found.st_mode) and (inner := _open_below(fd, name, unlocks=unlocks)) is not None:
                above = fd
                fd = inner
                os.close(above)
                path.append((name, os.fstat(fd), os.listdir(fd)))
            else:
                yield fd, name, found
    finally:
        os.close(fd)


def _open_below(fd: int, name: str, *, unlocks: bool) -> int | None:
    with suppress(OSError):
        if unlocks:
            make_writable(Path(name), fd)
        if os.access(name, os.X_OK, dir_fd=fd, effective_ids=True, follow_symlinks=False):
            return os.open(name, _DIRECTORY, dir_fd=fd)
    return None
