"""Plan the copy of a file or a directory that is of use only as a whole, such as a checkpoint to resume from."""

import os
import stat
from collections.abc import Container
from dataclasses import dataclass, field
from itertools import islice

from gpulayer.files.snapshots.plan import Plan, is_never_taken, marked
from gpulayer.files.transfers.environments import is_environment


@dataclass
class WholeCopy:
    """All paths are relative to the project."""

    path: str
    size_bytes: int = 0
    directories: list[str] = field(default_factory=list)
    files: list[str] = field(default_factory=list)
    links: list[str] = field(default_factory=list)
    environments: list[str] = field(default_factory=list)

    @property
    def entry_count(self) -> int:
        return len(self.directories) + len(self.files) + len(self.links) + len(self.environments)

    def add_to(self, plan: Plan, root: str) -> None:
        plan.add_parents(self.path)
        plan.directories = list(dict.fromkeys((*plan.directories, *self.directories)))
        plan.copies += self.files
        plan.data += self.files
        for path in self.links:
            plan.take_link(root, path, os.path.realpath(f"{root}/{path}"))
        for path in self.environments:
            plan.share(root, path, is_directory=True)
        plan.copied_whole.append(marked(self.path, bool(self.directories)))


def whole_copy(root: str, top: str, bytes_max: int, entries_max: int, skipped: Container[str] = ()) -> WholeCopy | None:
    """Return None if it exceeds a limit, or if a part cannot be read. It follows `top` if that is a link."""
    copy = WholeCopy(top)
    unvisited = [top]
    try:
        while unvisited:
            path = unvisited.pop()
            if path not in skipped:
                unvisited += _add(copy, root, path, entries_max)
            if copy.size_bytes > bytes_max or copy.entry_count + len(unvisited) > entries_max:
                return None
    except OSError:
        return None
    return copy


def _add(copy: WholeCopy, root: str, path: str, entries_max: int) -> list[str]:
    """Return the paths directly below this one."""
    whole_path = f"{root}/{path}"
    try:
        found = os.stat(whole_path, follow_symlinks=path == copy.path)
    except FileNotFoundError:
        return []  # it has just been removed
    if stat.S_ISLNK(found.st_mode):
        copy.links.append(path)
    elif stat.S_ISREG(found.st_mode):
        if not os.access(whole_path, os.R_OK):
            raise PermissionError
        copy.files.append(path)
        copy.size_bytes += found.st_size
    elif stat.S_ISDIR(found.st_mode) and is_environment(whole_path):
        copy.environments.append(path)
    elif stat.S_ISDIR(found.st_mode):
        copy.directories.append(path)
        with os.scandir(whole_path) as listing:
            names = [entry.name for entry in islice(listing, entries_max + 1)]
        return [f"{path}/{name}" for name in names if not is_never_taken(name)]
    return []
