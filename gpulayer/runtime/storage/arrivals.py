"""Keep the inputs and checkpoints that are on their way to this node, across attempts and restarts of the daemon.

    sandboxes/.arriving/BOOT/JOB.inputs-HASH/      a job's inputs (api/transfers/inputs.py)
    sandboxes/.arriving/BOOT/JOB.REPLICA.ATTEMPT/  files of the checkpoint that this attempt has written

They lie beside the sandboxes, so that they can be moved there. Nothing is synced, so those of an earlier boot are not
used. Each has a source elsewhere, and so can be removed whenever nobody has taken it.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path

import trio

from gpulayer.core.disk.items import Cost, Item, Size
from gpulayer.model.ids import JobId
from gpulayer.model.meter import Meter
from gpulayer.runtime.storage.removal import freed_by_removing, remove_tree
from gpulayer.shim import linux

POLL_SECONDS = 0.02
# Marks the directories that this process is removing.
_REMOVED = f"removed-{os.urandom(4).hex()}-"


class Arrival:
    """What one transfer has to itself."""

    def __init__(self, path: Path, meter: Meter) -> None:
        self.path = path
        self.meter = meter

    def prepare(self) -> None:
        """Create the directory, and note its use. Blocks."""
        self.path.parents[1].mkdir(mode=0o700, parents=True, exist_ok=True)
        self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        os.utime(self.path)

    def remove(self) -> None:
        """Blocks. A half-removed directory must not keep its name."""
        removed = self.path.parents[1] / f"{_REMOVED}{os.urandom(6).hex()}"
        with suppress(FileNotFoundError):
            remove_tree(self.path.rename(removed))


def job_of(key: str) -> JobId:
    return JobId(key.partition(".")[0])


class Arrivals:
    """Any thread may use it."""

    def __init__(self, sandboxes: Path) -> None:
        self.root = sandboxes / ".arriving" / linux.boot_id()
        self.is_in_use = True
        """False if there is nothing to tidy."""
        self._lock = threading.Lock()
        self._taken: dict[str, Arrival] = {}

    @contextmanager
    def if_free(self, key: str, meter: Meter | None = None) -> Iterator[Arrival | None]:
        arrival = Arrival(self.root / key, meter or Meter())
        with self._lock:
            is_free = self._taken.setdefault(key, arrival) is arrival
        self.is_in_use = True
        try:
            yield arrival if is_free else None
        finally:
            if is_free:
                del self._taken[key]

    @asynccontextmanager
    async def taken(self, key: str, meter: Meter) -> AsyncIterator[Arrival]:
        """Wait for any other transfer of the same files. Meanwhile `meter` shows that one's progress."""
        while True:
            with self.if_free(key, meter) as arrival:
                if arrival is not None:
                    meter.become(Meter())
                    yield arrival
                    return
            if (other := self._taken.get(key)) is not None:
                meter.become(other.meter)
            await trio.sleep(POLL_SECONDS)

    def ages(self) -> dict[str, float]:
        """Return for how many seconds each has been unused. Blocks."""
        found = {}
        with suppress(FileNotFoundError), os.scandir(self.root) as entries:
            for each in entries:
                with suppress(FileNotFoundError):
                    found[each.name] = 0.0 if each.name in self._taken else time.time() - each.stat().st_mtime
        return found

    def items(self, costs: Mapping[str, Cost], now_utc: float) -> list[Item]:
        """List them for the disk budget. Those without a cost are spare copies. Blocks."""
        return [
            Item(
                kind="arriving",
                name=key,
                size=Size(*freed_by_removing([self.root / key])),
                cost=Cost.IN_USE if key in self._taken else costs.get(key, Cost.SPARE),
                used_at_utc=now_utc - seconds,
            )
            for key, seconds in self.ages().items()
        ]

    def remove(self, key: str) -> bool:
        """Return False if a transfer has taken it. Blocks."""
        with self.if_free(key) as arrival:
            if arrival is not None:
                arrival.remove()
        return arrival is not None

    def tidy(self) -> dict[str, float]:
        """Remove what earlier boots and interrupted removals have left, and return `ages`. Blocks."""
        self.is_in_use = False
        ages = self.ages()
        if ages or self._taken:
            self.is_in_use = True
        with suppress(FileNotFoundError):
            for path in self.root.parent.iterdir():
                if path != self.root and not path.name.startswith(_REMOVED):
                    remove_tree(path)
        return ages
