"""Keep the working directories of jobs with --reuse, and pass each one from a stopped sandbox to a new one.

    sandboxes/reused/<key>/<first attempt>/work/   a directory; it never moves, since virtual environments hold its path
    sandboxes/<attempt>/work                       a symlink to it, in the one sandbox that owns it

The link is the only record of ownership, and one rename passes it on. A directory therefore never has two owners, even
after a crash, and a previous owner no longer leads to it. A directory without a link is garbage. All functions block.
"""

import errno
import os
import re
import threading
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from gpulayer.model.ids import NAME_PATTERN
from gpulayer.model.jobs.replicas.replica import SandboxState
from gpulayer.runtime.storage.removal import remove_tree, usage_below
from gpulayer.runtime.storage.transfers import Transfers

# The keys are part of the node's record and of the replicated state. Other keys are still reused, but not preferred.
KEYS_REPORTED_MAX = 32

_KEY = rf"{NAME_PATTERN.pattern}(?:@[^/]+)?"  # see model/nodes/accounts.py
_TARGET = re.compile(rf"\.\./reused/(?P<key>{_KEY})/(?P<name>j-[a-z0-9]+\.[0-9]+\.[0-9]+)/work")


class Link(NamedTuple):
    sandbox: Path
    key: str
    directory: Path
    """The parent of the working directory."""


class ReusedDirectories:
    def __init__(self, sandboxes: Path, transfers: Transfers) -> None:
        self._sandboxes = sandboxes
        self._transfers = transfers
        self._root = sandboxes / "reused"
        self._lock = threading.Lock()
        self._owners: set[Path] | None = None
        """The sandboxes that may have a link; None until all have been scanned."""
        self.keys: tuple[tuple[str, int], ...] = ()
        """The most recently used keys, sorted, each with its number of directories. Reading this does not block."""

    def attach(
        self,
        sandbox: Path,
        key: str,
        stopped_at: Callable[[Path], float | None],
        is_needed: Callable[[Path], bool],
        bytes_max: int = 0,
    ) -> SandboxState:
        """Give the sandbox the directory of the key's most recently stopped sandbox, or else a new one. Idempotent.

        `stopped_at` returns when a sandbox stopped, or None if its directory must not be taken. A directory
        above `bytes_max` is not taken either, because its new attempt would be killed at once. 0 is no limit.
        `is_needed` asks the leader, so it is called only for a directory that would otherwise be taken.
        """
        with self._lock:
            if not os.path.lexists(sandbox / "work"):
                owners = [(stopped_at(link.sandbox), link) for link in self._links() if link.key == key]
                stopped = sorted(((at, link) for at, link in owners if at is not None), reverse=True)
                fitting = (
                    link for _, link in stopped if not bytes_max or usage_below([link.directory])[0] <= bytes_max
                )
                if not any(self._take(link, sandbox) for link in fitting if not is_needed(link.sandbox)):
                    os.symlink(f"../reused/{key}/{sandbox.name}/work", sandbox / "work")
            if self._owners is not None:
                self._owners.add(sandbox)
            own = link_in(sandbox)
            if own is not None:
                (own.directory / "work").mkdir(mode=0o700, parents=True, exist_ok=True)
            self._count(self._links())
        return "fresh" if own is None or own.directory.name == sandbox.name else "reused"

    def has_been_used(self) -> bool:
        return os.path.isdir(self._root)

    def refresh(self) -> None:
        """Read `keys` from the disk."""
        with self._lock, suppress(OSError):
            self._owners = None
            self._count(self._links())

    def remove_unowned(self) -> None:
        """Remove the directories whose sandbox is gone. Removes nothing if a link cannot be read."""
        unowned: list[Path] = []
        with self._lock, suppress(OSError):
            keys = list(self._root.iterdir())
            self._owners = None
            links = self._links()
            self._count(links)
            owned = {link.directory for link in links}
            unowned = [directory for directory in self._root.glob("*/*") if directory not in owned]
            for key in keys:
                with suppress(OSError):
                    key.rmdir()  # only if it is empty
        for directory in unowned:
            remove_tree(directory)

    def _take(self, link: Link, sandbox: Path) -> bool:
        """Move the link into the sandbox. Return False if the directory is being copied, or has just been pruned."""
        try:
            with self._transfers.excluded_from(link.sandbox.name):
                os.rename(link.sandbox / "work", sandbox / "work")
        except BlockingIOError, FileNotFoundError:
            return False
        return True

    def _links(self) -> list[Link]:
        sandboxes = self._sandboxes.iterdir() if self._owners is None else self._owners
        links = [link for sandbox in sandboxes if (link := link_in(sandbox)) is not None]
        self._owners = {link.sandbox for link in links}
        return links

    def _count(self, links: list[Link]) -> None:
        counts = Counter(link.key for link in sorted(links, key=_last_used, reverse=True))
        self.keys = tuple(sorted(list(counts.items())[:KEYS_REPORTED_MAX]))


def link_in(sandbox: Path) -> Link | None:
    """Return the sandbox's link to a reused directory, or None if `work` is anything else."""
    try:
        found = _TARGET.fullmatch(os.readlink(sandbox / "work"))
    except OSError as error:
        if error.errno in (errno.ENOENT, errno.EINVAL, errno.ENOTDIR):
            return None
        raise
    return found and Link(sandbox, found["key"], sandbox.parent / "reused" / found["key"] / found["name"])


def _last_used(link: Link) -> float:
    try:
        return link.sandbox.stat().st_mtime
    except OSError:
        return 0.0
