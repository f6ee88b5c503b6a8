"""A log replica's record of GPU usage: a meter in memory, and usage.db for what the log can no longer replay.

Commits never wait for the file. It is written before each snapshot and once a minute, and a restart derives the rest
from the log again. A failed write is retried, and stops nothing else (P10).
"""

import shutil
import sqlite3
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

import structlog
import trio
from msgspec.structs import replace

from gpulayer.core.usage.meter import HoldChange, Meter, UsageChange
from gpulayer.core.usage.spans import Period, Refund, Segment, Stay, to_ms, uncovered
from gpulayer.files.atomic import atomic_write
from gpulayer.model.errors import StorageFailed
from gpulayer.model.state.cluster import ClusterState
from gpulayer.runtime.storage import usage_db
from gpulayer.runtime.storage.usage_checksums import Damaged
from gpulayer.runtime.ticks import next_tick
from gpulayer.runtime.watch import Watch

log = structlog.get_logger()

FLUSH_SECONDS = 60.0
# About 20 MB. While writes fail, older segments are dropped and become gaps.
UNWRITTEN_MAX = 100_000
DAMAGED_NAME = "usage-damaged.db"
REWOUND_PATTERN = "usage-rewound-*.db"
REWOUND_MAX = 4


class UsageLedger:
    def __init__(self, data_dir: Path) -> None:
        self.path = data_dir / usage_db.FILE_NAME
        self.warning = ""
        """Why the last write failed; empty if it succeeded."""
        self.resets: Watch[int] = Watch(0)
        """Increases whenever a gap may have appeared."""
        self._meter = Meter(ClusterState())
        self._unwritten: list[Segment] = []
        self._certain_ms = 0
        self._wrong_since_ms: int | None = None
        """The file has records from this time on that a wrong clock has made."""
        self._refunds: list[Refund] = []
        """Those that have yet to be applied to the file."""
        self._writing = trio.Lock()
        self._reading = trio.CapacityLimiter(1)

    def follow(self, state: ClusterState, changes: Sequence[UsageChange] | None) -> None:
        """Take a committed state. `changes` lead to it from the previous one, or are None if it is a snapshot."""
        self._certain_ms = to_ms(state.certain_time_utc)
        if changes is None:
            self._cut()
            self._meter = Meter(state)
            self.resets.set(self.resets.value + 1)
            return
        holds = [change for change in changes if isinstance(change, HoldChange)]
        for change in holds:
            if change.attempt is None:
                self._drop_after(change.at_ms)
        self._meter.advance(holds, state.time_utc)
        for refund in changes:
            if isinstance(refund, Refund):
                self._refund(refund)

    def _refund(self, refund: Refund) -> None:
        self._cut()
        self._unwritten = [replace(each, spans=tuple(refund.applied_to(each.spans))) for each in self._unwritten]
        self._refunds = [*self._refunds, refund][-UNWRITTEN_MAX:]

    def _drop_after(self, at_ms: int) -> None:
        self._wrong_since_ms = min(at_ms, self._wrong_since_ms or at_ms)
        begun = (each for each in self._unwritten if each.since_ms < at_ms)
        self._unwritten = [each.within((each.since_ms, min(each.until_ms, at_ms))) for each in begun]

    def _cut(self) -> None:
        if self._meter.since_ms < self._meter.until_ms:
            self._unwritten.append(self._meter.cut())
        size = sum(len(segment.spans) + 1 for segment in self._unwritten)
        while size > UNWRITTEN_MAX and len(self._unwritten) > 1:
            size -= len(self._unwritten.pop(0).spans) + 1

    @property
    def _is_file_outdated(self) -> bool:
        """Whether the file may have records that a later entry has taken back."""
        return self._wrong_since_ms is not None or bool(self._refunds)

    async def run(self) -> None:
        while True:
            await next_tick(FLUSH_SECONDS)
            await self.flush()

    async def flush(self) -> None:
        """Write the usage up to the last committed entry. A failure sets `warning`."""
        async with self._writing:
            self._cut()
            segments = tuple(self._unwritten)
            if not segments and not self._is_file_outdated:
                return
            try:
                await self._add(segments)
            except StorageFailed as error:
                if error.message != self.warning:
                    log.warning("usage.not_written", reason=error.message, hint=error.hint)
                self.warning = error.message
            else:
                written = set(map(id, segments))
                self._unwritten = [segment for segment in self._unwritten if id(segment) not in written]
                self.warning = ""

    async def add(self, segment: Segment) -> None:
        """Store a segment from another node. Raise StorageFailed."""
        async with self._writing:
            await self._add((segment,))

    async def _add(self, segments: Sequence[Segment]) -> None:
        # One clock that is far ahead must not expire the records.
        now_ms = min(to_ms(time.time()), self._certain_ms)
        if self._wrong_since_ms is not None:
            await self._in_thread("write", partial(self._set_aside_after, self._wrong_since_ms))
            self._wrong_since_ms = None
        await self._in_thread("write", partial(usage_db.add, self.path, segments, now_ms))
        # This comes last, because a refund may have arrived while its period was being written.
        if refunds := tuple(self._refunds):
            await self._in_thread("write", partial(usage_db.refund, self.path, refunds))
            del self._refunds[: len(refunds)]

    def _set_aside_after(self, at_ms: int) -> None:
        """Keep a copy of the file first, because the clock that is behind may be the wrong one."""
        copy = self.path.with_name(REWOUND_PATTERN.replace("*", str(at_ms // 1000)))
        # A replay of the log comes here again.
        if self.path.exists() and not copy.exists():
            atomic_write(copy, self.path.read_bytes())
        copies = sorted(self.path.parent.glob(REWOUND_PATTERN), key=lambda each: each.stat().st_mtime)
        for old in copies[:-REWOUND_MAX]:
            old.unlink()
        usage_db.drop_after(self.path, at_ms)

    async def totals(
        self, window: Period, fields: Sequence[str], now_ms: int, stays: Mapping[str, list[Stay]] | None = None
    ) -> usage_db.Totals:
        """Sum the usage in a window. The current holds count until `now_ms`. Raise StorageFailed."""
        if self._is_file_outdated:
            await self.flush()  # its records would hide the true ones
        unwritten = (*self._unwritten, self._meter.peek(now_ms))
        return await self._in_thread("read", partial(usage_db.totals, self.path, window, fields, unwritten, stays))

    async def gaps(self) -> list[Period]:
        """Return the periods that only another node can provide. Raise StorageFailed."""
        unwritten = [segment.period for segment in self._unwritten]
        until_ms = self._meter.since_ms
        known = await self._in_thread("read", partial(usage_db.coverage, self.path))
        return uncovered((known.horizon_ms, until_ms), [*known.periods, *unwritten])

    async def first_segment(self, period: Period) -> Segment | None:
        """Return the first part of `period` that this node has stored. Raise StorageFailed."""
        await self.flush()
        return await self._in_thread("read", partial(usage_db.first_segment, self.path, period))

    async def _in_thread[T](self, verb: str, call: Callable[[], T]) -> T:
        """Run a transaction. A damaged file is set aside, so that recording continues and other nodes can refill it."""
        run = partial(
            trio.to_thread.run_sync, limiter=self._reading if verb == "read" else None, abandon_on_cancel=True
        )
        try:
            try:
                try:
                    return await run(call)
                except Damaged as error:
                    log.error("usage.damaged", path=str(self.path), reason=str(error), kept_as=DAMAGED_NAME)
                    await run(shutil.copyfile, self.path, self.path.with_name(DAMAGED_NAME))
                    await run(usage_db.repair, self.path)
                    self.resets.set(self.resets.value + 1)
                    return await run(call)
            except sqlite3.DatabaseError as error:
                # Corruption is the only error that has no subclass.
                if type(error) is not sqlite3.DatabaseError:
                    raise
                log.error("usage.damaged", path=str(self.path), reason=str(error), kept_as=DAMAGED_NAME)
                with suppress(FileNotFoundError):
                    await run(self.path.replace, self.path.with_name(DAMAGED_NAME))
                self.resets.set(self.resets.value + 1)
                return await run(call)
        # Damage that SQLite does not notice yields values of any type. That file stays, because this may be a bug.
        except (sqlite3.Error, Damaged, OSError, TypeError, ValueError, ArithmeticError) as error:
            raise StorageFailed(
                f"cannot {verb} the usage records in {self.path}: {error}",
                hint="check the disk and its free space; if the file is damaged, move it away and restart the daemon",
            ) from error
