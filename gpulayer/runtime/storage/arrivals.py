"""Keep the inputs and checkpoints that are on their way to this node, across attempts and restarts of the daemon.

    sandboxes/.arriving/BOOT/JOB.inputs-HASH/      a job's inputs (api/transfers/inputs.py)
    sandboxes/.arriving/BOOT/JOB.REPLICA.ATTEMPT/  files of the checkpoint that this attempt has written
    sandboxes/.arriving/loads/JOB.REPLICA.load-ID/ the files of an archive (archives/staged.py)

They lie beside the sandboxes, so that they can be moved there. Only a load is synced, so the others of an earlier boot
are not used. Each has a source elsewhere, and so can be removed whenever nobody has taken it.
A load stays until it is used or replaced, its job ends, or node/prefetch.py finds it too old.
"""

import os
import threading
import time
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path

import trio

from gpulayer.core.disk.items import Item, Size
from gpulayer.core.disk.ranks import Kind
from gpulayer.model.ids import JobId, ReplicaId
from gpulayer.model.meter import Meter
from gpulayer.runtime.storage.removal import freed_by_removing, remove_tree
from gpulayer.shim import linux

POLL_SECONDS = 0.02
_LOAD = ".load-"
# Written once all files of a load are on the disk.
LOAD_RECORD = "staged.json"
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


def load_key(replica: ReplicaId, load: str) -> str:
    return f"{replica.job}.{replica.index}{_LOAD}{load}"


def is_load(key: str) -> bool:
    return _LOAD in key


class Arrivals:
    """Any thread may use it."""

    def __init__(self, sandboxes: Path) -> None:
        self.root = sandboxes / ".arriving" / linux.boot_id()
        self._loads = self.root.with_name("loads")
        self.is_in_use = True
        """False if there is nothing to tidy."""
        self._lock = threading.Lock()
        self._taken: dict[str, Arrival] = {}

    @contextmanager
    def if_free(self, key: str, meter: Meter | None = None) -> Iterator[Arrival | None]:
        arrival = Arrival(self._path(key), meter or Meter())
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
        for directory in (self.root, self._loads):
            with suppress(FileNotFoundError), os.scandir(directory) as entries:
                for each in entries:
                    with suppress(FileNotFoundError):
                        found[each.name] = 0.0 if each.name in self._taken else time.time() - each.stat().st_mtime
        return found

    def items(self, kinds: Mapping[str, Kind], now_utc: float) -> list[Item]:
        """List them for the disk budget. Those without a kind are spare copies. Blocks."""
        return [
            Item(
                store="arriving",
                name=key,
                size=Size(*freed_by_removing([self._path(key)])),
                kind=self._kind_of(key, kinds),
                used_at_utc=now_utc - seconds,
            )
            for key, seconds in self.ages().items()
        ]

    def _kind_of(self, key: str, kinds: Mapping[str, Kind]) -> Kind:
        if key in self._taken:
            return "in_use"
        # The node cannot fetch a load again, and its replica may already have been stopped for it.
        return "in_use" if is_load(key) else kinds.get(key, "spare_arrival")

    def _path(self, key: str) -> Path:
        return (self._loads if is_load(key) else self.root) / key

    def remove_other_loads(self, replica: ReplicaId, load: str) -> None:
        """A replica has at most one staged load on a node. Blocks."""
        for key in self.ages():
            if key.startswith(load_key(replica, "")) and key != load_key(replica, load):
                self.remove(key)

    def remove(self, key: str) -> bool:
        """Return False if a transfer has taken it. Blocks."""
        with self.if_free(key) as arrival:
            if arrival is not None:
                arrival.remove()
        return arrival is not None

    def _remove_partial_loads(self) -> None:
        """Unlike the other transfers, a load that a crash has cut off is never continued."""
        for key in filter(is_load, self.ages()):
            with self.if_free(key) as arrival:
                if arrival is not None and not (arrival.path / LOAD_RECORD).exists():
                    arrival.remove()

    def tidy(self) -> dict[str, float]:
        """Remove what earlier boots and interrupted removals have left, and return `ages`. Blocks."""
        self._remove_partial_loads()
        self.is_in_use = False
        ages = self.ages()
        if ages or self._taken:
            self.is_in_use = True
        with suppress(FileNotFoundError):
            for path in self.root.parent.iterdir():
                if path not in (self.root, self._loads) and not path.name.startswith(_REMOVED):
                    remove_tree(path)
        return ages
