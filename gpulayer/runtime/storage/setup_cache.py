"""Keep what setup commands have installed, so that each runs once per node and key. Blocks.

    sandboxes/setups/<key>                           a symlink to the key's latest build
    sandboxes/setups/<key>.<attempt>.<run>/done      the build's setup has succeeded
    sandboxes/setups/<key>.<attempt>.<run>/files/    what jobs see: env/, and the lock files in source/
    sandboxes/<attempt>/setup                        a symlink to the build that the attempt uses

A build never moves, because virtual environments hold its path. A failed one is never continued or reused.
"""

import os
import stat
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path

from gpulayer.core.disk.items import Item
from gpulayer.core.disk.ranks import Kind
from gpulayer.model.jobs.files.setup_cache import LOCK_FILE
from gpulayer.runtime.storage.kept_directories import Assessment, KeptDirectories, replace_link
from gpulayer.runtime.storage.removal import remove_tree

# A build that was claimed this recently may have a user that a survey does not know yet.
RECENT_SECONDS = 60.0
LOCK_BYTES_MAX = 32 * 2**20


class SetupCache(KeptDirectories):
    def __init__(self, sandboxes: Path) -> None:
        super().__init__(sandboxes, store="setups", link_name="setup")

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
                replace_link(latest, build.name)
            os.utime(build)
            self._assign(build, sandbox)
            return build

    def finish(self, sandbox: Path) -> None:
        """Record that the sandbox's setup has succeeded."""
        with self._lock:
            if (build := self.directory_of(sandbox)) is not None:
                (build / "done").touch()

    def items(self, live: Iterable[Path], now_utc: float) -> list[Item]:
        """List the builds for the disk budget. `live` has the sandboxes that may be using one."""
        builds = [each for each in self._root.glob("*") if not each.is_symlink()]
        in_use = set(map(self.directory_of, live))

        def assess(build: Path, used_at_utc: float) -> Assessment:
            is_finished = is_done(build)
            kind: Kind
            if build in in_use or now_utc - used_at_utc < RECENT_SECONDS:
                kind = "in_use"
            elif is_finished and self._is_latest(build):
                kind = "unused_setup"
            else:
                kind = "leftover"
            return Assessment(kind, size_key=build, is_size_final=is_finished)

        return self._items(builds, assess)

    def _withdraw(self, item: Item) -> Path | None:
        build = self._root / item.name
        with self._lock:
            if build.stat().st_mtime != item.used_at_utc:
                return None
            if self._is_latest(build):
                self._link_of(build).unlink()
        return build

    def _link_of(self, build: Path) -> Path:
        return self._root / build.name.partition(".")[0]

    def _is_latest(self, build: Path) -> bool:
        return self._link_of(build).resolve() == build.resolve()


def is_done(build: Path) -> bool:
    return (build / "done").exists()


def lock_files(work: Path) -> dict[str, bytes]:
    """Return the lock files at the top of a working directory, which its job may have filled with anything."""
    found = {}
    left = LOCK_BYTES_MAX
    owner = work.stat().st_uid
    for name in sorted(filter(LOCK_FILE.fullmatch, os.listdir(work))):
        with suppress(OSError), open(os.open(work / name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
            about = os.fstat(file.fileno())
            if stat.S_ISREG(about.st_mode) and about.st_uid == owner and about.st_size <= left:
                found[name] = file.read(about.st_size)
                left -= about.st_size
    return found
