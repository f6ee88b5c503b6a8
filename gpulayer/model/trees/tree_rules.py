"""The one rule that keeps a copied tree inside its directory. files/transfers/tree_writer.py enforces it. Pure.

A tree is a sequence of entries with relative paths. It is safe to create in an empty directory if:

1. No path has an empty name, `.`, `..` or a NUL.
2. Every entry's parent is a directory that an earlier entry has created, so no path leads through a link.
3. Every link is relative, and climbs only at its start and only as far as the top.

The third rule needs no file system. A link may lead to another link, but that one stays inside too.
"""

from typing import Literal

type Fault = Literal["path", "parent", "link"]
"""Which of the three rules an entry breaks."""


def stays_inside(path: str, target: str) -> bool:
    """Return whether a link stays in the tree. `..` may only come first, because a name before it could be a link."""
    names = [name for name in target.split("/") if name not in ("", ".")]
    climbs = names.count("..")
    is_relative = bool(target) and not target.startswith("/") and "\0" not in target
    return is_relative and climbs <= path.count("/") and ".." not in names[climbs:]


class TreeCheck:
    """Checks the entries of one tree in their order. The caller must refuse a path that it already has."""

    def __init__(self) -> None:
        self._directories = {""}

    def fault_of(self, path: str, kind: str, target: str = "") -> Fault | None:
        """Check the next entry. Any `kind` other than "directory" and "link" counts as a file."""
        if {"", ".", ".."} & set(path.split("/")) or "\0" in path:
            return "path"
        if path.rpartition("/")[0] not in self._directories:
            return "parent"
        if kind == "link" and not stays_inside(path, target):
            return "link"
        if kind == "directory":
            self._directories.add(path)
        return None
