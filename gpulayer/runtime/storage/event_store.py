"""Store the node's event feed in its own SQLite file, written by a background thread.

Readers get the events of each source in order and exactly once, even across restarts and repeated adds. A reader that
falls behind retention is told that events were lost. The feed is not critical: a damaged file is moved aside and
recreated.

Pruning spares the newest changes of each topic. A reader gets those first, and then the notice of the loss.

An offset holds one position per source, such as `log.0.41000_n-8c1f.3.17`, so it is valid on every node. Other modules
treat it as opaque.
"""

import json
import os
import re
import sqlite3
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from threading import Condition, Thread
from typing import Any, NewType

import structlog
import trio
from msgspec import Struct

from gpulayer.model.errors import InvalidRequest, StorageFailed
from gpulayer.model.state.event import TOPIC, Event
from gpulayer.runtime.failpoints import failpoint
from gpulayer.runtime.storage.sqlite_file import ensure_schema
from gpulayer.runtime.ticks import Pace

Offset = NewType("Offset", str)
_Number = tuple[int, int]

log = structlog.get_logger()

FORMAT = 1
APPLICATION_ID = 0x67706C45  # "gplE"
KEEP = 10_000
# Besides these, each topic keeps this share of older changes.
TOPIC_SHARE = 0.2
# Equal to KEEP: events dropped from a longer queue would be pruned anyway.
QUEUE_MAX = 10_000
BATCH_MAX = 1_000
# At most 50 fsyncs per second, and 10 after a burst, so that an event storm does not starve the Raft log.
COMMIT_INTERVAL_SECONDS = (0.02, 0.1)
COMMIT_BURST = 20
READ_MAX = 1_000
# Repeated damage means a bad disk, so the feed is then disabled until the next start.
RESETS_MAX = 3
CLOSE_SECONDS_MAX = 10.0
OFFSET_LENGTH_MAX = 64 * 1024
_START = "start"
_BEFORE_ALL: _Number = (-1, -1)
_SOURCE = re.compile(r"[A-Za-z0-9-]{1,64}")
_MARK = re.compile(r"([A-Za-z0-9-]{1,64})\.([0-9]{1,18})\.([0-9]{1,18})")
# The source of the feed's own `events_lost` events.
FEED = "feed"
EVENTS_LOST = "events_lost"

_SCHEMA = (
    # AUTOINCREMENT never reuses a position, even after all rows were pruned.
    "CREATE TABLE events (position INTEGER PRIMARY KEY AUTOINCREMENT, source TEXT NOT NULL, epoch INTEGER NOT NULL,"
    " seq INTEGER NOT NULL, at_utc REAL NOT NULL, kind TEXT NOT NULL, job TEXT NOT NULL, replica INTEGER,"
    " node TEXT NOT NULL, text TEXT NOT NULL, data TEXT NOT NULL, UNIQUE (source, epoch, seq))",
    "CREATE TABLE sources (source TEXT PRIMARY KEY, epoch INTEGER NOT NULL, seq INTEGER NOT NULL,"
    " pruned_epoch INTEGER NOT NULL DEFAULT -1, pruned_seq INTEGER NOT NULL DEFAULT -1,"
    " pruned_count INTEGER NOT NULL DEFAULT 0)",
)
_COLUMNS = "source, epoch, seq, at_utc, kind, job, replica, node, text, data"


class Page(Struct, frozen=True, kw_only=True):
    """Events, each with the offset that follows it. `next` also skips the trailing events that were filtered out."""

    items: list[tuple[Offset, Event]]
    next: Offset


def format_offset(marks: Mapping[str, _Number]) -> Offset:
    return Offset("_".join(f"{source}.{epoch}.{seq}" for source, (epoch, seq) in sorted(marks.items())) or _START)


def parse_offset(text: str) -> dict[str, _Number]:
    """Return the offset's position for each source. Raises InvalidRequest."""
    marks: dict[str, _Number] = {}
    if text == _START:
        return marks
    for part in text.split("_") if len(text) <= OFFSET_LENGTH_MAX else [""]:
        match = _MARK.fullmatch(part)
        if match is None or match[1] in marks:
            raise InvalidRequest(
                f"invalid event offset {text[:80]!r}", hint="use an offset returned with an event, or omit it"
            )
        marks[match[1]] = (int(match[2]), int(match[3]))
    return marks


async def open_event_store(path: str | os.PathLike[str], *, keep: int = KEEP) -> EventStore:
    """Open or create the feed, moving a damaged file to `<path>.corrupt-<n>`. Raises StorageFailed if unwritable."""
    store = EventStore(Path(path), keep=keep, token=trio.lowlevel.current_trio_token())
    with trio.CancelScope(shield=True):
        await store._start()
    return store


def is_event(event: Event) -> bool:
    """Return whether `add` accepts the event. Check events from other nodes with this first."""
    number = (event.epoch, event.seq)
    return bool(_SOURCE.fullmatch(event.source)) and min(number) >= 0 and max(number) < 10**18


class EventStore:
    """An open feed; see `open_event_store`. Call all methods in the trio thread, and `close` before trio exits."""

    def __init__(self, path: Path, *, keep: int, token: trio.lowlevel.TrioToken) -> None:
        self.path = path
        self.written = 0
        """Incremented after each committed batch; see `wait_for_more`."""
        self._token = token
        self._file = _FeedFile(path, keep)
        self._last: dict[str, _Number] = {}
        self._more = trio.Event()
        self._changed = Condition()
        # Guarded by _changed:
        self._pending: deque[Event] = deque()
        self._requests: deque[_Request[Any]] = deque()
        self._added = self._done = self._dropped = 0
        self._closing = False
        self._thread = Thread(target=self._run, name="gpulayer-events", daemon=True)

    # --- trio thread ---

    async def _start(self) -> None:
        request = _Request(self._file.open)
        self._requests.append(request)
        self._thread.start()
        try:
            self._last = await request.result()
        except BaseException:
            await self.close()
            raise

    def last(self, source: str) -> _Number:
        """Return (epoch, seq) of a source's newest event, including queued ones, or (0, 0)."""
        return self._last.get(source, (0, 0))

    def add(self, events: Iterable[Event]) -> None:
        """Queue events without blocking, skipping those that are not newer than their source's last event.

        If more than QUEUE_MAX are queued, the oldest are dropped and the feed records the loss.
        """
        fresh = []
        for event in events:
            number = (event.epoch, event.seq)
            if not is_event(event):
                raise ValueError(f"invalid event: source {event.source!r}, number {number}")
            if number > self._last.get(event.source, _BEFORE_ALL):
                self._last[event.source] = number
                fresh.append(event)
        with self._changed:
            if fresh and not self._pending:  # otherwise the writer is already waiting for its next commit
                self._changed.notify()
            self._pending.extend(fresh)
            self._added += len(fresh)
            while len(self._pending) > QUEUE_MAX:
                self._pending.popleft()
                self._done += 1
                self._dropped += 1

    async def flush(self) -> None:
        """Wait until all events added so far are durable, or were dropped with a warning. Never raises."""
        with suppress(StorageFailed):  # the store is closing, which flushes the queue
            await self._request(lambda: None, after=self._added)

    async def read(
        self, after: Offset | str | None = None, limit: int = 100, job: str | None = None
    ) -> list[tuple[Offset, Event]]:
        """Return the events after an offset, or from the oldest, each with the offset that follows it.

        If some were pruned, an `events_lost` event follows the spared changes. Its `count` is an upper bound. Raises
        InvalidRequest for an invalid offset.
        """
        return (await self.read_page(after, limit, job)).items

    async def read_page(self, after: Offset | str | None = None, limit: int = 100, job: str | None = None) -> Page:
        """Like `read`, but also return the offset from which a filtered reader should continue."""
        marks = None if after is None else parse_offset(after)
        return await self._request(lambda: self._file.read(marks, max(1, min(limit, READ_MAX)), job))

    async def read_source(self, source: str, after: _Number, limit: int) -> tuple[Event, ...]:
        """Return a source's events after an (epoch, seq), oldest first. Raises StorageFailed."""
        return await self._request(lambda: self._file.read_source(source, after, limit))

    async def now(self) -> Offset:
        """Return the offset of the end of the feed."""
        return await self._request(self._file.end)

    async def wait_for_more(self, since: int | None = None) -> int:
        """Wait until `written` exceeds `since` (by default its current value), and return it.

        To avoid missing an event, save `written` before reading and pass it here.
        """
        since = self.written if since is None else since
        while self.written <= since:
            await self._more.wait()
        return self.written

    async def close(self) -> None:
        """Flush the queue and close the file. Idempotent. Gives up on a hung disk."""
        with self._changed:
            self._closing = True
            self._changed.notify()
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(self._thread.join, CLOSE_SECONDS_MAX)

    async def _request[T](self, act: Callable[[], T], after: int = 0) -> T:
        request = _Request(act, after=after)
        with self._changed:
            if self._closing:
                raise self._closed()
            self._requests.append(request)
            self._changed.notify()
        return await request.result()

    def _closed(self) -> StorageFailed:
        return StorageFailed(f"{self.path} is closed", hint="retry after the daemon has restarted")

    def _notify_readers(self) -> None:
        self.written += 1
        self._more.set()
        self._more = trio.Event()

    # --- writer thread ---

    def _run(self) -> None:
        try:
            self._work()
        except BaseException:
            # A bug: fail all waiters, then crash the thread visibly.
            self._give_up()
            raise
        finally:
            self._file.close()

    def _work(self) -> None:
        """Serve writes and requests until the store is closed and the queue is empty."""
        not_before = 0.0
        pace = Pace(burst=COMMIT_BURST, seconds_min=COMMIT_INTERVAL_SECONDS[0], seconds_max=COMMIT_INTERVAL_SECONDS[1])
        while True:
            batch, dropped, requests = self._take(not_before)
            if batch:
                if self._file.write(batch, dropped):
                    self._call_in_trio(self._notify_readers)
                now = time.monotonic()
                not_before = now + (pace.pause_after(now) if len(batch) < BATCH_MAX else COMMIT_INTERVAL_SECONDS[0])
                with self._changed:
                    self._done += len(batch)
            for request in requests:
                request.perform(self._call_in_trio)
            with self._changed:
                if self._closing and not self._pending and not self._requests:
                    return

    def _give_up(self) -> None:
        with self._changed:
            self._closing = True
            unanswered = list(self._requests)
            self._requests.clear()
        for request in unanswered:
            request.refuse(self._closed(), self._call_in_trio)

    def _take(self, not_before: float) -> tuple[list[Event], int, list[_Request[Any]]]:
        """Wait for work. Return the events to write, the number dropped, and the requests that are ready."""
        with self._changed:
            while not (ready := self._ready()) and not self._closing:
                if self._pending and any(request.after > self._done for request in self._requests):
                    break  # a flush is waiting
                wait = not_before - time.monotonic() if self._pending else None
                if wait is not None and wait <= 0:
                    break
                self._changed.wait(wait)
            for request in ready:
                self._requests.remove(request)
            batch: list[Event] = []
            if not ready or time.monotonic() >= not_before:
                batch = [self._pending.popleft() for _ in range(min(BATCH_MAX, len(self._pending)))]
            dropped = 0
            if batch:
                dropped = self._dropped
                self._dropped = 0
            return batch, dropped, ready

    def _ready(self) -> list[_Request[Any]]:
        return [request for request in self._requests if request.after <= self._done]

    def _call_in_trio(self, act: Callable[[], None]) -> None:
        with suppress(trio.RunFinishedError):
            self._token.run_sync_soon(act)


class _Request[T]:
    """A call to run in the writer thread, once `after` events have been processed."""

    def __init__(self, act: Callable[[], T], *, after: int = 0) -> None:
        self.after = after
        self._act = act
        self._outcome: list[T] = []
        self._error: BaseException | None = None
        self._finished = trio.Event()

    def perform(self, call_in_trio: Callable[[Callable[[], None]], None]) -> None:
        try:
            self._outcome.append(self._act())
        except BaseException as error:  # noqa: BLE001 - re-raised in the caller
            self._error = error
        call_in_trio(self._finished.set)

    def refuse(self, error: StorageFailed, call_in_trio: Callable[[Callable[[], None]], None]) -> None:
        self._error = error
        call_in_trio(self._finished.set)

    async def result(self) -> T:
        await self._finished.wait()
        if self._error is not None:
            raise self._error
        return self._outcome[0]


class _FeedFile:
    """The database, used by one thread. On errors it recreates the file, disables the feed or fails one read."""

    def __init__(self, path: Path, keep: int) -> None:
        self._path = path
        self._keep = keep
        self._db: sqlite3.Connection | None = None
        self._spared = 0
        self._resets = 0
        self._lost = 0
        self._is_failing = False

    def open(self) -> dict[str, _Number]:
        """Open the file, and return the newest (epoch, seq) of each source."""
        try:
            return self._open()
        except (sqlite3.Error, OSError, _Foreign) as exc:
            if not _is_damage(exc) or not self._recreate(exc):
                self._abandon()
                raise StorageFailed(
                    f"cannot open {self._path}: {exc}",
                    hint="check the disk, and whether another process is using the file",
                ) from exc
        return self._numbers()

    def _open(self) -> dict[str, _Number]:
        os.close(os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600))
        db = self._db = sqlite3.connect(self._path, isolation_level=None, timeout=0.0)
        db.execute("PRAGMA locking_mode=EXCLUSIVE")
        db.execute("PRAGMA journal_mode=WAL")
        db.execute("PRAGMA synchronous=FULL")
        application_id, found = ensure_schema(db, _SCHEMA, APPLICATION_ID, FORMAT)
        if (application_id, found) != (APPLICATION_ID, FORMAT):
            raise _Foreign(f"written by another program or version (format {found}; this version reads {FORMAT})")
        (check,) = db.execute("PRAGMA quick_check(1)").fetchone()
        if check != "ok":
            raise sqlite3.DatabaseError(str(check).replace("\n", " "))
        return self._numbers()

    def _numbers(self) -> dict[str, _Number]:
        rows = self._connection.execute("SELECT source, epoch, seq FROM sources")
        return {source: (epoch, seq) for source, epoch, seq in rows}

    def _recreate(self, cause: Exception) -> bool:
        """Move the file aside and create a new one that records the loss. Return False if the feed is now disabled."""
        self._abandon()
        self._resets += 1
        try:
            if self._resets > RESETS_MAX:
                raise OSError(f"damaged {self._resets} times") from cause
            aside = self._move_aside()
            log.warning("events.moved_aside", path=str(self._path), to=aside, reason=str(cause))
            self._open()
            db = self._connection
            db.execute("BEGIN IMMEDIATE")
            self._insert(
                db, [self._loss("the event store was damaged and has been recreated; earlier events are lost", ())]
            )
            db.execute("COMMIT")
        except (sqlite3.Error, OSError, _Foreign) as exc:
            self._abandon()
            log.error("events.off", path=str(self._path), reason=str(exc), cause=str(cause))
            return False
        return True

    def _move_aside(self) -> str:
        number = 1
        while os.path.lexists(f"{self._path}.corrupt-{number}"):
            number += 1
        aside = f"{self._path}.corrupt-{number}"
        os.replace(self._path, aside)
        with suppress(FileNotFoundError):
            os.replace(f"{self._path}-wal", f"{aside}-wal")
        return aside

    @property
    def _connection(self) -> sqlite3.Connection:
        if self._db is None:
            raise StorageFailed(f"the event feed {self._path} is disabled", hint="check the disk and the daemon's log")
        return self._db

    def _abandon(self) -> None:
        db = self._db
        self._db = None
        if db is not None:
            with suppress(sqlite3.Error):
                db.close()

    def close(self) -> None:
        self._abandon()

    def write(self, events: list[Event], dropped: int) -> bool:
        """Insert events and prune old ones. Return False on failure; the next successful write records the loss."""
        self._lost += dropped
        for _ in range(2):
            if self._db is None:
                break
            try:
                self._write(self._db, events)
            except (sqlite3.Error, OSError) as exc:
                self._roll_back()
                if _is_damage(exc) and self._recreate(exc):
                    continue
                self._warn(exc, len(events))
                break
            self._lost = 0
            if self._is_failing:
                self._is_failing = False
                log.info("events.written_again", path=str(self._path))
            return True
        self._lost += len(events)
        return False

    def _write(self, db: sqlite3.Connection, events: list[Event]) -> None:
        db.execute("BEGIN IMMEDIATE")
        if self._lost:
            self._insert(
                db,
                [
                    self._loss(
                        f"{self._lost} events were lost because they could not be written",
                        (("count", str(self._lost)),),
                    )
                ],
            )
        self._insert(db, events)
        (count,) = db.execute("SELECT count(*) FROM events").fetchone()
        # Allow 10% extra, so that not every batch prunes.
        if count - self._spared > self._keep + self._keep // 10:
            self._prune(db, count - self._keep)
        failpoint("events.before_commit")
        db.execute("COMMIT")

    def _insert(self, db: sqlite3.Connection, events: list[Event]) -> None:
        db.executemany(
            f"INSERT OR IGNORE INTO events ({_COLUMNS}) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)", map(_as_row, events)
        )
        db.executemany(
            "INSERT INTO sources (source, epoch, seq) VALUES (?, ?, ?) ON CONFLICT (source) DO UPDATE"
            " SET epoch = excluded.epoch, seq = excluded.seq WHERE (excluded.epoch, excluded.seq) > (epoch, seq)",
            [(source, *number) for source, number in {e.source: (e.epoch, e.seq) for e in events}.items()],
        )

    def _prune(self, db: sqlite3.Connection, surplus: int) -> None:
        (upto,) = db.execute(
            "SELECT position FROM events ORDER BY position LIMIT 1 OFFSET ?", (surplus - 1,)
        ).fetchone()
        spared = self._changes_to_spare(db, upto)
        self._spared = len(spared)
        pruned = f"position <= ? AND position NOT IN ({', '.join(map(str, spared))})"
        # With max(), SQLite takes the other columns from the same row: each source's newest pruned event.
        gone = db.execute(
            f"SELECT source, epoch, seq, count(*), max(position) FROM events WHERE {pruned} GROUP BY source",
            (upto,),
        ).fetchall()
        # A change that was spared before is older than its source's mark, which must not go back.
        marks = {source: number for source, number, _ in self._pruned(db)}
        db.executemany(
            "UPDATE sources SET pruned_epoch = ?, pruned_seq = ?, pruned_count = pruned_count + ? WHERE source = ?",
            [(*max(marks[source], (epoch, seq)), count, source) for source, epoch, seq, count, _ in gone],
        )
        db.execute(f"DELETE FROM events WHERE {pruned}", (upto,))

    def _changes_to_spare(self, db: sqlite3.Connection, upto: int) -> list[int]:
        """Return the positions of each topic's newest changes up to a position."""
        query = "SELECT position, data FROM events WHERE position <= ? AND source = 'log' ORDER BY position DESC"
        counts: Counter[str] = Counter()
        spared = []
        for position, data in db.execute(query, (upto,)).fetchall():
            topic = dict(json.loads(data)).get(TOPIC)
            if topic and counts[topic] < self._keep * TOPIC_SHARE:
                counts[topic] += 1
                spared.append(position)
        return spared

    def _loss(self, text: str, details: tuple[tuple[str, str], ...]) -> Event:
        now = time.time()
        epoch, _ = self._numbers().get(FEED, _BEFORE_ALL)
        # Numbered by the clock, so that a recreated feed does not repeat numbers.
        return Event(
            source=FEED,
            epoch=max(epoch + 1, int(now * 1000)),
            seq=0,
            at_utc=now,
            kind=EVENTS_LOST,
            text=text,
            data=details,
        )

    def _roll_back(self) -> None:
        with suppress(sqlite3.Error):
            if self._db is not None and self._db.in_transaction:
                self._db.execute("ROLLBACK")

    def _warn(self, exc: Exception, count: int) -> None:
        if not self._is_failing:  # warn once, not per batch
            self._is_failing = True
            log.warning("events.not_written", path=str(self._path), reason=str(exc), count=count)

    def read(self, marks: dict[str, _Number] | None, limit: int, job: str | None) -> Page:
        with self._reading():
            return self._read(marks, limit, job)

    def read_source(self, source: str, after: _Number, limit: int) -> tuple[Event, ...]:
        query = f"SELECT {_COLUMNS} FROM events WHERE source = ? AND (epoch, seq) > (?, ?) ORDER BY epoch, seq LIMIT ?"
        with self._reading():
            return tuple(map(_as_event, self._connection.execute(query, (source, *after, limit)).fetchall()))

    @contextmanager
    def _reading(self) -> Iterator[None]:
        try:
            yield
        except sqlite3.Error as exc:
            if _is_damage(exc):
                self._recreate(exc)
            raise StorageFailed(f"cannot read {self._path}: {exc}", hint="retry, and check the daemon's log") from exc

    def _read(self, after: dict[str, _Number] | None, limit: int, job: str | None) -> Page:
        db = self._connection
        marks = dict(after or {})
        items: list[tuple[Offset, Event]] = []
        for event in self._spared_changes(db, marks.get("log", _BEFORE_ALL), limit, job):
            marks[event.source] = (event.epoch, event.seq)
            items.append((format_offset(marks), event))
        if items:
            return Page(items=items, next=format_offset(marks))
        start: int | None = None
        lost = 0
        for source, pruned, count in self._pruned(db):
            mark = marks.get(source, _BEFORE_ALL)
            if mark < pruned:
                # The reader of a spared change may also have missed events before it.
                is_countable = mark[0] == pruned[0] and not self._has(db, source, mark)
                lost += min(count, pruned[1] - mark[1]) if is_countable else count
                marks[source] = mark = pruned
            row = db.execute(
                "SELECT position FROM events WHERE source = ? AND (epoch, seq) > (?, ?) ORDER BY epoch, seq LIMIT 1",
                (source, *mark),
            ).fetchone()
            if row is not None:
                start = row[0] if start is None else min(start, row[0])
        if lost and after is not None:  # a reader without an offset has missed nothing
            text = f"up to {lost} events are no longer retained"
            items.append((format_offset(marks), self._loss(text, (("count", str(lost)),))))
        if start is not None:
            with closing(
                db.execute(f"SELECT {_COLUMNS} FROM events WHERE position >= ? ORDER BY position", (start,))
            ) as rows:
                for row in rows:
                    if len(items) >= limit:
                        break
                    source, number = row[0], (row[1], row[2])
                    if number <= marks.get(source, _BEFORE_ALL):
                        continue
                    marks[source] = number
                    if job is None or row[5] == job:
                        items.append((format_offset(marks), _as_event(row)))
        return Page(items=items, next=format_offset(marks))

    def _spared_changes(self, db: sqlite3.Connection, after: _Number, limit: int, job: str | None) -> list[Event]:
        """Return the log's events that are older than its newest pruned one."""
        pruned = db.execute("SELECT pruned_epoch, pruned_seq FROM sources WHERE source = 'log'").fetchone()
        if pruned is None or after >= pruned:
            return []
        query = (
            f"SELECT {_COLUMNS} FROM events WHERE source = 'log' AND (epoch, seq) > (?, ?) AND (epoch, seq) < (?, ?)"
            " AND job = coalesce(?, job) ORDER BY epoch, seq LIMIT ?"
        )
        return list(map(_as_event, db.execute(query, (*after, *pruned, job, limit)).fetchall()))

    def _has(self, db: sqlite3.Connection, source: str, number: _Number) -> bool:
        query = "SELECT 1 FROM events WHERE source = ? AND epoch = ? AND seq = ?"
        return db.execute(query, (source, *number)).fetchone() is not None

    def _pruned(self, db: sqlite3.Connection) -> list[tuple[str, _Number, int]]:
        rows = db.execute("SELECT source, pruned_epoch, pruned_seq, pruned_count FROM sources ORDER BY source")
        return [(source, (epoch, seq), count) for source, epoch, seq, count in rows.fetchall()]

    def end(self) -> Offset:
        return format_offset(self._numbers())


class _Foreign(Exception):
    """A valid database of another program or version."""


def _is_damage(exc: Exception) -> bool:
    """Return whether the file is corrupt. An OperationalError (full disk, lock, I/O error) may be transient."""
    return isinstance(exc, sqlite3.DatabaseError | _Foreign) and not isinstance(exc, sqlite3.OperationalError)


def _as_row(event: Event) -> tuple[object, ...]:
    return (
        event.source,
        event.epoch,
        event.seq,
        event.at_utc,
        event.kind,
        event.job,
        event.replica,
        event.node,
        event.text,
        json.dumps(event.data),
    )


def _as_event(row: tuple[Any, ...]) -> Event:
    source, epoch, seq, at_utc, kind, job, replica, node, text, data = row
    return Event(
        source=source,
        epoch=epoch,
        seq=seq,
        at_utc=at_utc,
        kind=kind,
        job=job,
        replica=replica,
        node=node,
        text=text,
        data=tuple((key, value) for key, value in json.loads(data)),
    )
