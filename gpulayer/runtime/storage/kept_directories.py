"""Link, list and remove the directories that outlive their sandboxes: cached setups and `--cache`. Blocks.

    sandboxes/<store>/<name>/      a kept directory
    sandboxes/<attempt>/<link>    a symlink to the directory that the attempt uses

A subclass decides which directory a run gets, and what losing one costs. The link only records that choice. With
`--reuse` the link owns its directory, which goes with the sandbox, so process/sandbox/reused_directories.py has other
rules.
"""

import os
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from gpulayer.core.disk.items import Item, Size, Store
from gpulayer.core.disk.ranks import Kind
from gpulayer.runtime.storage.removal import freed_by_removing, remove_tree

KEPT_SECONDS = 7 * 86400.0


class Assessment(NamedTuple):
    kind: Kind
    size_key: Hashable
    """Identifies the directory's contents from one listing to the next."""
    is_size_final: bool
    """The directory need not be measured again while `size_key` stays the same."""


class KeptDirectories(ABC):
    def __init__(self, sandboxes: Path, *, store: Store, link_name: str) -> None:
        self._root = sandboxes / store
        self._store = store
        self._link_name = link_name
        self._lock = threading.Lock()
        self._sizes: dict[Hashable, Size] = {}

    def files_of(self, sandbox: Path) -> Path | None:
        """Return the part of the sandbox's kept directory that its job sees."""
        directory = self.directory_of(sandbox)
        return None if directory is None else directory / "files"

    def directory_of(self, sandbox: Path) -> Path | None:
        """Return the kept directory that the sandbox uses. The link only supplies a name, and is not followed."""
        try:
            return self._root / os.path.basename(os.readlink(sandbox / self._link_name))
        except OSError:
            return None

    def remove(self, item: Item) -> None:
        """Remove a directory, unless it has been claimed since it was listed."""
        with suppress(OSError):
            withdrawn = self._withdraw(item)
            if withdrawn is not None:
                remove_tree(withdrawn)

    @abstractmethod
    def _withdraw(self, item: Item) -> Path | None:
        """Keep further claims from a directory and return its path, or None if it has been claimed. Raises OSError."""

    def _assign(self, directory: Path, sandbox: Path) -> None:
        replace_link(sandbox / self._link_name, f"../{self._store}/{directory.name}")

    def _items(self, directories: Iterable[Path], assess: Callable[[Path, float], Assessment]) -> list[Item]:
        """List directories for the disk budget. `assess` gets each one with the time of its last use."""
        known = self._sizes
        self._sizes = {}
        found = []
        for directory in directories:
            with suppress(OSError):
                used_at_utc = directory.stat().st_mtime
                assessment = assess(directory, used_at_utc)
                size = known.get(assessment.size_key) or Size(*freed_by_removing([directory]))
                if assessment.is_size_final:
                    self._sizes[assessment.size_key] = size
                kept_seconds = 0.0 if assessment.kind == "leftover" else KEPT_SECONDS
                found.append(
                    Item(
                        store=self._store,
                        name=directory.name,
                        kind=assessment.kind,
                        size=size,
                        used_at_utc=used_at_utc,
                        expires_at_utc=used_at_utc + kept_seconds,
                    )
                )
        return found


def replace_link(path: Path, target: str) -> None:
    path.unlink(missing_ok=True)
    path.symlink_to(target)
