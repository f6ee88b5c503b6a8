"""Keep the directories of `--cache`, which outlive their sandboxes. Blocks.

    sandboxes/caches/<key>.<number>/files/     what the job sees
    sandboxes/caches/<key>.<number>/user       a symlink that names the latest run, until that run has been judged
    sandboxes/caches/<key>.<number>/unproven   that run is a service's, and has not been ready yet
    sandboxes/caches/<key>.<number>/doubted    the run before it was displaced before it was ready
    sandboxes/<attempt>/cache                  a symlink to the cache that the attempt uses

Invariants:

- A cache serves one run at a time, so its programs need no locks. A key has as many caches as it has had runs at once.
- A cache is used again only if its last run is known to have gone well. A damaged one therefore fails one run at most.
  A service that was displaced while it loaded is excused, but not twice in a row: it may have been hanging.
- A cache in use never moves, because compilers record its path.
"""

import itertools
import os
import secrets
from collections.abc import Callable
from contextlib import suppress
from enum import Enum, auto
from pathlib import Path
from typing import NamedTuple

from gpulayer.core.disk.items import Item
from gpulayer.core.disk.ranks import Kind
from gpulayer.runtime.storage.kept_directories import Assessment, KeptDirectories

_DISCARDED = "discarded-"


class Fate(Enum):
    """What has become of the run that used a cache last."""

    UNFINISHED = auto()
    """It may still be running, or its attempt may run again."""
    WENT_WELL = auto()
    DISPLACED = auto()
    """It was stopped for a reason that is not its own, such as a cancellation or a preemption."""
    FAILED = auto()
    """This includes a run whose end is unknown, as after a crash of the host."""


FateOf = Callable[[str, int], Fate]
"""Takes the name of a sandbox and the number of a run."""


class Claimed(NamedTuple):
    files: Path
    is_new: bool
    has_discarded: bool
    """A cache of the same key was discarded, because its last run failed."""


class JobCaches(KeptDirectories):
    def __init__(self, sandboxes: Path) -> None:
        super().__init__(sandboxes, store="caches", link_name="cache")

    def claim(self, key: str, sandbox: Path, run: int, fate_of: FateOf, *, must_be_ready: bool) -> Claimed:
        """Give a run the key's first free cache, which has seen the most runs, or a new one. Raises OSError."""
        with self._lock:
            self._root.mkdir(mode=0o700, exist_ok=True)
            fates = {each: self._judge(each, fate_of) for each in self._root.glob(f"{key}.*")}
            free = [each for each, fate in fates.items() if fate is Fate.WENT_WELL]
            if free:
                cache = min(free, key=lambda each: (len(each.name), each.name))
            else:
                numbered = (self._root / f"{key}.{number}" for number in itertools.count())
                cache = next(each for each in numbered if fates.get(each) is not Fate.UNFINISHED)
                cache.mkdir(mode=0o700)
                (cache / "files").mkdir(mode=0o700)
            if must_be_ready:
                (cache / "unproven").touch()
            (cache / "user").symlink_to(f"{sandbox.name}.{run}")
            self._assign(cache, sandbox)
            return Claimed(cache / "files", is_new=not free, has_discarded=Fate.FAILED in fates.values())

    def note_ready(self, sandbox: Path, run: int) -> None:
        """Record that a service's run has become ready. A start that hangs on a stale lock file never gets here."""
        with self._lock, suppress(OSError):
            if (files := self.files_of(sandbox)) is not None and _user_of(files.parent) == (sandbox.name, run):
                (files.parent / "unproven").unlink()

    def _judge(self, cache: Path, fate_of: FateOf) -> Fate:
        """Free a cache whose run went well, and discard one whose run failed. Never DISPLACED. Raises OSError."""
        user = _user_of(cache)
        fate = Fate.WENT_WELL if user is None else fate_of(*user)
        if fate is Fate.UNFINISHED:
            return fate
        files = cache / "files"
        unproven = cache / "unproven"
        doubted = cache / "doubted"
        is_excused = fate is Fate.DISPLACED and not doubted.exists()
        # The job may have removed or replaced the directory itself.
        is_intact = files.is_dir() and not files.is_symlink()
        if fate is Fate.FAILED or not is_intact or (unproven.exists() and not is_excused):
            # Removing it could take minutes, and is left to the disk budget.
            self._discard(cache)
            return Fate.FAILED
        if user is not None:
            if unproven.exists():
                unproven.rename(doubted)
            else:
                doubted.unlink(missing_ok=True)
            (cache / "user").unlink()  # this also sets the time of its last use
        return Fate.WENT_WELL

    def items(self, fate_of: FateOf) -> list[Item]:
        """List the caches for the disk budget."""
        for cache in self._root.glob("*.*"):
            with self._lock, suppress(OSError):
                self._judge(cache, fate_of)
        return self._items(self._root.glob("*"), _assess)

    def _withdraw(self, item: Item) -> Path | None:
        cache = self._root / item.name
        if item.name.startswith(_DISCARDED):
            return cache
        with self._lock:
            if _user_of(cache) is not None:
                return None
            return self._discard(cache)  # a half-removed cache must not keep its name

    def _discard(self, cache: Path) -> Path:
        return cache.rename(self._root / f"{_DISCARDED}{secrets.token_hex(8)}")


def _assess(cache: Path, used_at_utc: float) -> Assessment:
    kind: Kind
    if cache.name.startswith(_DISCARDED):
        kind = "leftover"
    elif _user_of(cache) is None:
        kind = "unused_cache"
    else:
        kind = "in_use"
    return Assessment(kind, size_key=(cache.name, used_at_utc), is_size_final=kind == "unused_cache")


def _user_of(cache: Path) -> tuple[str, int] | None:
    try:
        sandbox, _, run = os.readlink(cache / "user").rpartition(".")
    except OSError:
        return None
    return sandbox, int(run) if run.isdecimal() else 0
