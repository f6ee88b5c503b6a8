"""Keep what setup commands have installed, so that each runs once per node and key. Blocks.

    sandboxes/setups/<key>                           a symlink to the key's latest build
    sandboxes/setups/<key>.<attempt>.<run>/done      the build's setup has succeeded
    sandboxes/setups/<key>.<attempt>.<run>/files/    what jobs see: env/, and the lock files in source/
    sandboxes/<attempt>/setup                        a symlink to the build that the attempt uses

A build never moves, because virtual environments hold its path. A failed one is never continued or reused.
"""

from __future__ import annotations

import os
import stat
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path

from gpulayer.model.setup_cache import LOCK_FILE
from gpulayer.runtime.storage.removal import remove_tree, usage_below

KEPT_SECONDS = 7 * 86400.0
KEPT_FRACTION_OF_DISK = 0.05
KEPT_COUNT = 64
# A build that was claimed this recently may have a user that the pruning does not know yet.
RECENT_SECONDS = 600.0
LOCK_BYTES_MAX = 32 * 2**20


class SetupCache:
    def __init__(self, sandboxes: Path) -> None:
        self._root, self._lock = sandboxes / "setups", threading.Lock()

    def build_of(self, sandbox: Path) -> Path | None:
        try:
            return self._root / os.path.basename(os.readlink(sandbox / "setup"))
        except OSError:
            return None

    def claim(self, key: str, sandbox: Path, run: int, is_building: Callable[[str, int], bool]) -> Path | None:
        """Give the sandbox the key's finished build, or a new one. Return None while another sandbox builds it."""
        with self._lock:
            latest = self._root / key
            build = self._root / os.readlink(latest) if latest.is_symlink() else None
            if build is None or not is_done(build):
                if build is not None:
                    builder, _, its_run = build.name.partition(".")[2].rpartition(".")
                    if builder != sandbox.name and is_building(builder, int(its_run)):
                        return None
                build = self._root / f"{key}.{sandbox.name}.{run}"
                remove_tree(build)
                build.mkdir(mode=0o700, parents=True)
                _link(latest, build.name)
            os.utime(build)
            _link(sandbox / "setup", f"../setups/{build.name}")
            return build

    def finish(self, sandbox: Path) -> None:
        """Record that the sandbox's setup has succeeded."""
        with self._lock:
            if (build := self.build_of(sandbox)) is not None:
                (build / "done").touch()

    def prune(self, live: Iterable[Path], *, now_utc: float | None = None, kept_count: int = KEPT_COUNT) -> None:
        """Remove failed builds, and the least recently used ones beyond the limits, unless `live` uses them."""
        with suppress(OSError):
            builds = [each for each in self._root.iterdir() if not each.is_symlink()]
            in_use, disk = set(map(self.build_of, live)), os.statvfs(self._root)
            room, now_utc = disk.f_blocks * disk.f_frsize * KEPT_FRACTION_OF_DISK, now_utc or time.time()
            for build in sorted(builds, key=lambda each: -each.stat().st_mtime):
                size, latest = usage_below([build])[0], self._root / build.name.partition(".")[0]
                with self._lock:
                    age, is_latest = now_utc - build.stat().st_mtime, latest.resolve() == build.resolve()
                    is_wanted = is_latest and is_done(build) and age < KEPT_SECONDS and size <= room and kept_count > 0
                    if is_wanted or build in in_use or age < RECENT_SECONDS:
                        room, kept_count = room - size, kept_count - 1
                        continue
                    if is_latest:
                        latest.unlink()
                remove_tree(build)


def is_done(build: Path) -> bool:
    return (build / "done").exists()


def lock_files(work: Path) -> dict[str, bytes]:
    """Return the lock files at the top of a working directory, which its job may have filled with anything."""
    found, left, owner = {}, LOCK_BYTES_MAX, work.stat().st_uid
    for name in sorted(filter(LOCK_FILE.fullmatch, os.listdir(work))):
        with suppress(OSError), open(os.open(work / name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
            about = os.fstat(file.fileno())
            if stat.S_ISREG(about.st_mode) and about.st_uid == owner and about.st_size <= left:
                found[name] = file.read(about.st_size)
                left -= about.st_size
    return found


def _link(path: Path, target: str) -> None:
    path.unlink(missing_ok=True)
    path.symlink_to(target)
