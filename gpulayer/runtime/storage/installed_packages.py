"""Find and remove the packages that a job has installed below its working directory. Blocks.

Only directories that an installer fills count, because a job may save its results elsewhere in an environment.
No symlink is followed.
"""

import os
import re
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import islice
from pathlib import Path

from gpulayer.files.transfers.environments import is_environment
from gpulayer.runtime.storage.removal import remove_tree

# The search is bounded. An environment that it misses counts as a result.
DEPTH_MAX = 3
DIRECTORIES_MAX = 200
ENTRIES_MAX = 10_000
# A job's home may be its working directory. uv hard-links packages from its cache, so both must go to free anything.
_INSTALLER_CACHES = (Path(".cache/uv"), Path(".cache/pip"))
_PYTHON = re.compile(r"(python|pypy)[0-9.]+t?")
_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC


def package_directories(work: Path) -> list[Path]:
    """Return paths relative to `work`. There are none if it is a link, as with --reuse, or is itself an environment."""
    if is_environment(str(work)):
        return []
    found = []
    pending = deque(_subdirectories(work, Path()))
    for _ in range(DIRECTORIES_MAX):
        if not pending:
            break
        path = pending.popleft()
        if is_environment(str(work / path)):
            found += _site_packages(work, path)
        elif len(path.parts) < DEPTH_MAX and path not in _INSTALLER_CACHES:
            pending += _subdirectories(work, path)
    return found + [path for path in _subdirectories(work, Path(".cache")) if path in _INSTALLER_CACHES]


def environments_with_packages(work: Path) -> set[Path]:
    """Return the environments that `remove_packages` would empty, relative to `work`."""
    return {path.parents[2] for path in package_directories(work) if path not in _INSTALLER_CACHES}


def rename_environment(work: Path, path: Path, name: str) -> None:
    """Raises OSError."""
    with _opened(work, path.parent) as parent_fd:
        os.rename(path.name, name, src_dir_fd=parent_fd, dst_dir_fd=parent_fd)


def remove_packages(work: Path, trash: Path) -> None:
    """Move each package directory to `trash` and delete it there, so that a crash leaves none half removed."""
    remove_tree(trash)
    for path in package_directories(work):
        with suppress(OSError), _opened(work, path.parent) as parent_fd:
            os.rename(path.name, trash, src_dir_fd=parent_fd)
        remove_tree(trash)


def _site_packages(work: Path, environment: Path) -> list[Path]:
    versions = (path for path in _subdirectories(work, environment / "lib") if _PYTHON.fullmatch(path.name))
    return [path for version in versions for path in _subdirectories(work, version) if path.name == "site-packages"]


def _subdirectories(work: Path, path: Path) -> list[Path]:
    try:
        with _opened(work, path) as fd, os.scandir(fd) as entries:
            names = [entry.name for entry in islice(entries, ENTRIES_MAX) if entry.is_dir(follow_symlinks=False)]
    except OSError:
        return []
    return [path / name for name in sorted(names)[:DIRECTORIES_MAX]]


@contextmanager
def _opened(work: Path, path: Path) -> Iterator[int]:
    fd = os.open(work, _DIRECTORY)
    try:
        for name in path.parts:
            above = fd
            fd = os.open(name, _DIRECTORY, dir_fd=above)
            os.close(above)
        yield fd
    finally:
        os.close(fd)
