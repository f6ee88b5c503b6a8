"""Store the Raft log, hard state and snapshots durably in one SQLite file, with an async interface.

One thread owns the file and commits queued writes in groups. A caller is answered only once its write is durable. The
first I/O error fails the store permanently, because the state of the disk is then unknown; `refusal` warns before the
disk fills up. Payloads are opaque. A write that would break the log's invariants is a caller bug and raises ValueError.
"""

import math
import os
import time
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from threading import Condition, Thread

import trio

from gpulayer.model.errors import StorageFailed
from gpulayer.model.ids import NodeId
from gpulayer.runtime.storage.raft_db import (
    BROKEN,
    HardState,
    LogDamaged,
    LogFile,
    LogStats,
    Recovered,
    StoredEntry,
    Write,
    error_text,
)

# Large enough to share one fsync among many writes, and small enough to commit within milliseconds.
BATCH_ENTRIES_MAX = 256
BATCH_BYTES_MAX = 1024 * 1024
IDLE_SECONDS = 0.5
# Callers keep few writes in flight, so a longer queue means that they ignore the results.
QUEUE_MAX = 10_000
# A hung disk delays shutdown by at most this long. Acknowledged writes are already durable.
CLOSE_SECONDS_MAX = 10.0
RESERVE_BYTES = 8 * 1024 * 1024
DISK_FREE_MIN_BYTES = 64 * 1024 * 1024

Done = Callable[[StorageFailed | ValueError | None], None]


@dataclass(slots=True, eq=False)
class _QueuedWrite:
    """A queued write. `done` is called once, in the trio thread."""

    write: Write
    done: Done
    queued_at: float = field(default_factory=time.monotonic)


async def open_store(
    path: str | os.PathLike[str],
    *,
    node_id: NodeId,
    reserve_bytes: int = RESERVE_BYTES,
    disk_free_min_bytes: int = DISK_FREE_MIN_BYTES,
) -> tuple[LogStore, Recovered]:
    """Open or create the log at `path`, and read all of it. Raises StorageFailed."""
    store = LogStore(
        Path(path),
        node_id=node_id,
        reserve_bytes=reserve_bytes,
        disk_free_min_bytes=disk_free_min_bytes,
        token=trio.lowlevel.current_trio_token(),
    )
    # If this were cancelled, the thread would keep the file locked.
    with trio.CancelScope(shield=True):
        recovered = await store._start()
    return store, recovered


class LogStore:
    """An open Raft log; see `open_store`. Call all methods in the trio thread, and `close` before trio exits."""

    def __init__(
        self,
        path: Path,
        *,
        node_id: NodeId,
        reserve_bytes: int,
        disk_free_min_bytes: int,
        token: trio.lowlevel.TrioToken,
    ) -> None:
        self.path = path
        self.failed: StorageFailed | None = None
        """The first failure, after which nothing is written."""
        self._token = token
        self._file = LogFile(path, node_id, reserve_bytes, disk_free_min_bytes)
        self._queue: deque[_QueuedWrite] = deque()
        self._changed = Condition()
        self._writing: tuple[_QueuedWrite, ...] = ()
        self._closing = False
        self._thread = Thread(target=self._run, name="gpulayer-log", daemon=True)
        self._opened = trio.Event()
        self._outcome: Recovered | StorageFailed | None = None

    # --- trio thread ---

    async def _start(self) -> Recovered:
        self._thread.start()
        await self._opened.wait()
        if isinstance(self._outcome, Recovered):
            recovered = self._outcome
            self._outcome = None
            return recovered
        await trio.to_thread.run_sync(self._thread.join)
        assert isinstance(self._outcome, StorageFailed)
        raise self._outcome

    async def append(
        self, entries: Iterable[StoredEntry], *, hard_state: HardState | None = None, truncate_from: int | None = None
    ) -> None:
        """Atomically and durably truncate from `truncate_from`, append `entries` and replace the hard state.

        A cancelled call may still take effect. Raises StorageFailed (see `failed`), or ValueError without writing if
        the result would have a gap, a lower term or a changed vote.
        """
        await self._wait_for(
            lambda done: self.append_soon(entries, hard_state=hard_state, truncate_from=truncate_from, done=done)
        )

    def append_soon(
        self,
        entries: Iterable[StoredEntry],
        *,
        hard_state: HardState | None = None,
        truncate_from: int | None = None,
        done: Done,
    ) -> None:
        """Queue an `append`. `done` receives None or the error in the trio thread, in the order of the calls."""
        write = Write(entries=tuple(entries), hard_state=hard_state, truncate_from=truncate_from)
        self._put(write, done)

    async def save_snapshot(self, index: int, term: int, blob: bytes, *, keep_entries: int = 10_000) -> None:
        """Atomically and durably replace the snapshot, and drop the entries up to `index - keep_entries`.

        A log that does not contain (index, term) is dropped entirely, and continues at `index + 1` (Raft §7,
        InstallSnapshot). Allowed while `disk_low`, because it frees space.
        """
        await self._wait_for(
            lambda done: self.save_snapshot_soon(index, term, blob, keep_entries=keep_entries, done=done)
        )

    def save_snapshot_soon(self, index: int, term: int, blob: bytes, *, keep_entries: int = 10_000, done: Done) -> None:
        """Queue a `save_snapshot`, in order with the other writes."""
        self._put(Write(snapshot=(index, term, blob), keep_entries=keep_entries), done)

    def refusal(self, *, ends_something: bool) -> StorageFailed | None:
        """Return an error if the disk is too full for a new write. Advisory: a submitted write is still attempted.

        `ends_something` marks a write that stops or removes something, which may use the reserve.
        """
        return self._file.refusal(ends_something=ends_something)

    @property
    def disk_low(self) -> bool:
        """Whether the disk is too full for new work. Measured on each call, so it recovers without a write."""
        return self.refusal(ends_something=False) is not None

    def stats(self) -> LogStats:
        with self._changed:
            oldest = min((waiting.queued_at for waiting in (*self._writing, *self._queue)), default=math.inf)
            pending = len(self._writing) + len(self._queue)
        return self._file.stats(pending=pending, oldest_pending_seconds=max(0.0, time.monotonic() - oldest))

    async def close(self) -> None:
        """Flush the queue and close the file. Idempotent. Gives up on a hung disk."""
        with self._changed:
            self._closing = True
            self._changed.notify()
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(self._thread.join, CLOSE_SECONDS_MAX)

    async def _wait_for(self, ask: Callable[[Done], None]) -> None:
        finished = trio.Event()
        outcome: list[StorageFailed | ValueError | None] = []

        def done(error: StorageFailed | ValueError | None) -> None:
            outcome.append(error)
            finished.set()

        ask(done)
        await finished.wait()
        if outcome[0] is not None:
            raise outcome[0]

    def _put(self, write: Write, done: Done) -> None:
        with self._changed:
            if self.failed is not None:
                raise _copy(self.failed)
            if self._closing:
                raise StorageFailed(f"{self.path} is closed", hint="retry after the daemon has restarted")
            if len(self._queue) >= QUEUE_MAX:
                raise StorageFailed(
                    f"{QUEUE_MAX} writes to {self.path} are already queued", hint="wait until the disk responds"
                )
            self._queue.append(_QueuedWrite(write, done))
            self._changed.notify()

    # --- writer thread ---

    def _run(self) -> None:
        try:
            outcome: Recovered | StorageFailed = self._file.open()
        except StorageFailed as error:
            outcome = error
        except BaseException as error:
            bug = StorageFailed(f"cannot open {self.path}: {error_text(error)}")
            self._call_in_trio(lambda: self._set_opened(bug))
            raise
        self._call_in_trio(lambda: self._set_opened(outcome))
        if isinstance(outcome, StorageFailed):
            return
        try:
            while batch := self._take():
                self._answer(batch, self._file.write([waiting.write for waiting in batch]))
            self._file.close()
        except BROKEN as error:
            self._fail(error)
        except BaseException as error:
            # A bug: fail all waiters, then crash the thread visibly.
            self._fail(error)
            raise

    def _set_opened(self, outcome: Recovered | StorageFailed) -> None:
        self._outcome = outcome
        self._opened.set()

    def _take(self) -> tuple[_QueuedWrite, ...]:
        """Wait for the next batch. Return () once the store is closing and the queue is empty."""
        while True:
            with self._changed:
                self._writing = ()
                if not self._queue and not self._closing:
                    has_chores = self._file.wants_checkpoint or self._file.disk_low
                    self._changed.wait(IDLE_SECONDS if has_chores else None)
                if self._queue:
                    self._writing = _next_batch(self._queue)
                    return self._writing
                if self._closing:
                    return ()
            # A timeout or a spurious wakeup; no write is waiting.
            self._file.idle()

    def _answer(self, batch: tuple[_QueuedWrite, ...], answers: list[StorageFailed | ValueError | None]) -> None:
        def notify() -> None:
            for waiting, error in zip(batch, answers, strict=True):
                waiting.done(error)

        self._call_in_trio(notify)

    def _fail(self, cause: BaseException) -> None:
        failure = StorageFailed(
            f"voter: storage failed: cannot write {self.path}: {error_text(cause)}",
            hint=(
                "check the disk, then restart the daemon; until then this node does not vote, but its replicas keep "
                "running"
            ),
        )
        self._file.abandon()
        with self._changed:
            self.failed = failure
            unanswered = (*self._writing, *self._queue)
            self._queue.clear()
            self._writing = ()

        def notify() -> None:
            for waiting in unanswered:
                waiting.done(_copy(failure))

        self._call_in_trio(notify)

    def _call_in_trio(self, act: Callable[[], None]) -> None:
        with suppress(trio.RunFinishedError):
            self._token.run_sync_soon(act)


def _next_batch(queue: deque[_QueuedWrite]) -> tuple[_QueuedWrite, ...]:
    """Dequeue one transaction's writes: a single snapshot, or appends up to the batch limits."""
    taken = [queue.popleft()]
    if taken[0].write.snapshot is not None:
        return tuple(taken)
    entries = len(taken[0].write.entries)
    size = taken[0].write.payload_bytes
    while queue and queue[0].write.snapshot is None:
        entries += len(queue[0].write.entries)
        size += queue[0].write.payload_bytes
        if entries > BATCH_ENTRIES_MAX or size > BATCH_BYTES_MAX:
            break
        taken.append(queue.popleft())
    return tuple(taken)


def _copy(error: StorageFailed) -> StorageFailed:
    """Copy an exception, because raising one instance twice accumulates tracebacks."""
    return StorageFailed(error.message, hint=error.hint, code=error.code)


__all__ = ["HardState", "LogDamaged", "LogStats", "LogStore", "Recovered", "StoredEntry", "open_store"]
