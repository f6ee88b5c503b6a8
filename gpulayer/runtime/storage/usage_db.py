"""usage.db: spans of GPU usage, and the periods for which they are complete.

See docs/contributing/decisions/0043-usage-ledger.md.

Every function blocks, opens its own connection and is one transaction. They raise sqlite3.Error, and
usage_checksums.Damaged until `repair` has been called.

Invariant: every span lies within a covered period, and no covered period begins before the horizon.
"""

import sqlite3
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from msgspec import Struct
from msgspec.structs import astuple

from gpulayer.core.usage.spans import Account, Period, Refund, Segment, Span, Stay, clipped, joined, uncovered
from gpulayer.runtime.storage import usage_checksums as checksums
from gpulayer.runtime.storage.sqlite_file import ensure_schema

FILE_NAME = "usage.db"
HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
# A year, and a month in which to write its report.
RETENTION_MS = 400 * DAY_MS
# About 50 MB. Above this, spans are merged until a fifth is free.
SPANS_MAX = 500_000
# Keeps a response to a peer at about 1 MB.
PAGE_SPANS = 10_000
_BUSY_SECONDS = 30.0
_ALWAYS = 0, 2**62

_FORMAT = 0x67707575, 2
_ACCOUNT = ", ".join(Account.__struct_fields__)
_COLUMNS = f"since_ms, until_ms, milli, is_merged, {_ACCOUNT}"
_INSERT = f"INSERT INTO spans ({_COLUMNS}) VALUES (?, ?, ?, ?{', ?' * len(Account.__struct_fields__)})"
_SCHEMA = (
    f"CREATE TABLE spans ({_COLUMNS})",
    "CREATE INDEX spans_by_end ON spans (until_ms)",
    "CREATE TABLE covered (since_ms, until_ms)",
    "CREATE TABLE horizon (at_ms)",
    "INSERT INTO horizon VALUES (0)",
)
# Each step gives up more detail: the length of the periods within which spans merge, and the fields that are emptied.
_MERGE_STEPS: tuple[tuple[int, tuple[str, ...]], ...] = ((HOUR_MS, ()), (DAY_MS, ()), (DAY_MS, ("job_id", "job")))


class Coverage(Struct, frozen=True):
    periods: tuple[Period, ...] = ()
    horizon_ms: int = 0
    """Earlier records have expired, and are not accepted again."""

    def missing(self, period: Period) -> list[Period]:
        """Return the parts of `period` that a segment could add."""
        return uncovered((max(period[0], self.horizon_ms), period[1]), self.periods)


class Totals(Struct, frozen=True, kw_only=True):
    """The usage within a window."""

    milli_ms: dict[tuple[str, ...], float]
    gaps: list[Period]
    horizon_ms: int
    is_exact: bool
    """False if the window cuts a merged span, which then counts in proportion."""


@contextmanager
def _transaction(path: Path, *, writes: bool = False) -> Iterator[sqlite3.Connection]:
    """Begin a transaction. A reader sees a missing or empty file as an empty ledger, and writes nothing to the disk."""
    is_blank = not writes and not (path.exists() and path.stat().st_size)
    with closing(sqlite3.connect(":memory:" if is_blank else path, timeout=_BUSY_SECONDS, isolation_level=None)) as db:
        # The log is compacted on the strength of a write.
        db.execute("PRAGMA synchronous=EXTRA")
        db.execute("PRAGMA temp_store=MEMORY")
        found = db.execute("PRAGMA application_id").fetchone()[0], db.execute("PRAGMA user_version").fetchone()[0]
        if found != _FORMAT and ensure_schema(db, _SCHEMA, *_FORMAT) != _FORMAT:
            raise sqlite3.NotSupportedError("it was written by another version of gpulayer")
        db.execute("BEGIN IMMEDIATE" if writes else "BEGIN")
        if writes:
            checksums.add_tables(db)
        yield db
        if writes:
            checksums.update(db)
        db.execute("COMMIT")


def _coverage(db: sqlite3.Connection) -> Coverage:
    """Raise TypeError or ValueError if the file is damaged."""
    rows = db.execute("SELECT since_ms, until_ms FROM covered ORDER BY 1")
    periods = tuple((int(since), int(until)) for since, until in rows)
    return Coverage(periods, int(db.execute("SELECT at_ms FROM horizon").fetchone()[0]))


def _span(row: Sequence[Any]) -> Span:
    return Span(Account(*row[4:]), row[0], row[1], row[2], bool(row[3]))


def _row(span: Span) -> tuple[object, ...]:
    return span.since_ms, span.until_ms, span.milli, span.is_merged, *astuple(span.account)


# --- reading ----------------------------------------------------------------------------------------------------------


def coverage(path: Path) -> Coverage:
    with _transaction(path) as db:
        return _coverage(db)


def totals(
    path: Path,
    window: Period,
    fields: Sequence[str],
    unwritten: Iterable[Segment] = (),
    stays: Mapping[str, Iterable[Stay]] | None = None,
) -> Totals:
    """Sum the stored and the `unwritten` usage in a window, by these fields of Account.

    `stays` has the stays of the values of some fields, such as `node`. A span is cut wherever one of them ends, and
    each key ends with the teams of its stays.
    """
    assert fields
    assert {*fields, *(stays or ())} <= set(Account.__struct_fields__), fields
    with _transaction(path) as db:
        checksums.verify(db, window)
        known = _coverage(db)
        covered = list(known.periods)
        db.execute(f"CREATE TEMP TABLE unwritten ({_COLUMNS})")
        for segment in unwritten:
            for period in uncovered((max(segment.since_ms, window[0]), min(segment.until_ms, window[1])), covered):
                covered.append(period)
                db.executemany(_INSERT.replace("spans", "unwritten"), map(_row, segment.within(period).spans))
        for field, rows in (stays or {}).items():
            db.execute(f"CREATE TEMP TABLE of_{field} (name, start, end, teams, PRIMARY KEY (name, end)) WITHOUT ROWID")
            within = (each for each in rows if each.since_ms < window[1] and each.until_ms > window[0])
            db.executemany(f"INSERT INTO of_{field} VALUES (?, ?, ?, ?)", within)
        found = db.execute(_sums_query(fields, list(stays or ())), {"since": window[0], "until": window[1]}).fetchall()
    return Totals(
        milli_ms={row[2:]: row[0] for row in found},
        gaps=uncovered(window, covered),
        horizon_ms=known.horizon_ms,
        is_exact=not any(row[1] for row in found),
    )


def _sums_query(fields: Sequence[str], with_stays: Sequence[str]) -> str:
    """Return SQL for the rows (sum, whether a merged span was cut, *key). A name without stays has never had a team."""
    since = f"max(since_ms, :since{''.join(f', coalesce(of_{each}.start, 0)' for each in with_stays)})"
    until = f"min(until_ms, :until{''.join(f', coalesce(of_{each}.end, :until)' for each in with_stays)})"
    key = ", ".join([*fields, *(f"coalesce(of_{each}.teams, '')" for each in with_stays)])
    joins = (
        f"LEFT JOIN of_{each} ON of_{each}.name = {each} AND of_{each}.end > since_ms AND of_{each}.start < until_ms"
        for each in with_stays
    )
    return (
        f"SELECT total(1.0 * milli * ({until} - {since})),"
        f" max(is_merged AND (since_ms < {since} OR until_ms > {until})), {key}"
        f" FROM (SELECT * FROM spans UNION ALL SELECT * FROM unwritten) {' '.join(joins)}"
        f" WHERE until_ms > :since AND since_ms < :until AND {since} < {until} GROUP BY {key}"
        # SQLite sorts without the GIL, which leaves little for the report's own sort.
        f" ORDER BY 1 DESC, {key}"
    )


def first_segment(path: Path, period: Period, *, spans_max: int = PAGE_SPANS) -> Segment | None:
    """Return the first covered part of `period`, cut off where `spans_max` spans have ended; None if there is none."""
    with _transaction(path) as db:
        parts = ((max(since, period[0]), min(until, period[1])) for since, until in _coverage(db).periods)
        since, until = next((part for part in parts if part[0] < part[1]), (0, 0))
        if since == until:
            return None
        last = db.execute(
            "SELECT until_ms FROM spans WHERE until_ms > ? ORDER BY until_ms LIMIT 1 OFFSET ?", (since, spans_max - 1)
        ).fetchone()
        until = until if last is None else min(until, last[0])
        checksums.verify(db, (since, until))
        rows = db.execute(f"SELECT {_COLUMNS} FROM spans WHERE until_ms > ? AND since_ms < ?", (since, until))
        return Segment(since, until, tuple(clipped(map(_span, rows), (since, until))))


# --- writing ----------------------------------------------------------------------------------------------------------


def add(path: Path, segments: Iterable[Segment], now_ms: int, *, spans_max: int = SPANS_MAX) -> None:
    """Durably add the parts of the segments that are not covered yet, and enforce the retention and the size limit."""
    with _transaction(path, writes=True) as db:
        for segment in segments:
            # A new checksum must not hide old damage.
            checksums.verify(db, (segment.since_ms, segment.until_ms + DAY_MS))
            known = _coverage(db)
            missing = known.missing(segment.period)
            for period in missing:
                _insert(db, segment.within(period))
            db.execute("DELETE FROM covered")
            db.executemany("INSERT INTO covered VALUES (?, ?)", joined([*known.periods, *missing]))
        expired_ms = (now_ms - RETENTION_MS) // DAY_MS * DAY_MS
        if db.execute("SELECT 1 FROM spans WHERE until_ms <= ?", (expired_ms,)).fetchone():
            checksums.verify(db, (0, expired_ms + DAY_MS))
            _drop_before(db, expired_ms)
        if (count := db.execute("SELECT count(*) FROM spans").fetchone()[0]) > spans_max:
            checksums.verify(db, _ALWAYS)
            _shrink(db, count - spans_max * 4 // 5)


def drop_after(path: Path, at_ms: int) -> None:
    """Remove the records of the future, which would keep the true ones out."""
    with _transaction(path, writes=True) as db:
        for table in ("spans", "covered"):
            db.execute(f"DELETE FROM {table} WHERE since_ms >= ?", (at_ms,))
            db.execute(f"UPDATE {table} SET until_ms = :at WHERE until_ms > :at", {"at": at_ms})


def refund(path: Path, refunds: Iterable[Refund]) -> None:
    """Remove the refunded periods from the spans. Repeating a refund changes nothing."""
    overlapping = "FROM spans WHERE until_ms > ? AND since_ms < ? AND job_id = ? AND node = ?"
    with _transaction(path, writes=True) as db:
        for each in refunds:
            checksums.verify(db, (each.period[0] - DAY_MS, _ALWAYS[1]))  # a new checksum must not hide old damage
            values = (*each.period, each.job_id, each.node)
            spans = list(map(_span, db.execute(f"SELECT {_COLUMNS} {overlapping}", values)))
            db.execute(f"DELETE {overlapping}", values)
            db.executemany(_INSERT, map(_row, each.applied_to(spans)))


def repair(path: Path) -> None:
    """Turn the periods of damaged spans into gaps, which other nodes can fill."""
    with _transaction(path, writes=True) as db:
        for day, period in checksums.damaged(db, _ALWAYS):
            checksums.delete_day(db, day)
            cut = {"since": period[0], "until": period[1]}
            for table, columns in (("spans", _COLUMNS), ("covered", "since_ms, until_ms")):
                overlap = "until_ms > :since AND since_ms < :until"
                before = columns.replace("until_ms", ":since")
                db.execute(
                    f"INSERT INTO {table} SELECT {before} FROM {table} WHERE {overlap} AND since_ms < :since", cut
                )
                db.execute(f"DELETE FROM {table} WHERE {overlap} AND until_ms <= :until", cut)
                db.execute(f"UPDATE {table} SET since_ms = :until WHERE {overlap}", cut)


def _insert(db: sqlite3.Connection, segment: Segment) -> None:
    """Insert the spans. A hold that was cut at the segment's start extends its row, so that cuts cost no space."""
    cut: dict[tuple[Account, float, bool], list[int]] = {}
    for id, *row in db.execute(f"SELECT rowid, {_COLUMNS} FROM spans WHERE until_ms = ?", (segment.since_ms,)):
        span = _span(row)
        cut.setdefault((span.account, span.milli, span.is_merged), []).append(id)
    extended = []
    added = []
    for span in segment.spans:
        if span.since_ms == segment.since_ms and (ids := cut.get((span.account, span.milli, span.is_merged))):
            extended.append((span.until_ms, ids.pop()))
        else:
            added.append(_row(span))
    db.executemany("UPDATE spans SET until_ms = ? WHERE rowid = ?", extended)
    db.executemany(_INSERT, added)


def _drop_before(db: sqlite3.Connection, at_ms: int) -> None:
    for table in ("spans", "covered"):
        db.execute(f"DELETE FROM {table} WHERE until_ms <= ?", (at_ms,))
        db.execute(f"UPDATE {table} SET since_ms = :at WHERE since_ms < :at", {"at": at_ms})
    db.execute("UPDATE horizon SET at_ms = max(at_ms, ?)", (at_ms,))


def _shrink(db: sqlite3.Connection, excess: int) -> None:
    """Remove `excess` spans with the least loss of detail, oldest first. Dropping records is the last resort."""
    periods = _coverage(db).periods
    days = [day for (day,) in db.execute(f"SELECT DISTINCT (until_ms - 1) / {DAY_MS} FROM spans ORDER BY 1")]
    for length_ms, emptied in _MERGE_STEPS:
        for day in days:
            # A merged span must not reach across a gap.
            for since, until in periods:
                part = max(since, day * DAY_MS), min(until, (day + 1) * DAY_MS)
                if part[0] < part[1] and (excess := excess - _merge(db, part, length_ms, emptied)) <= 0:
                    return
    (at_ms,) = db.execute("SELECT until_ms FROM spans ORDER BY until_ms LIMIT 1 OFFSET ?", (excess - 1,)).fetchone()
    _drop_before(db, at_ms)


def _merge(db: sqlite3.Connection, period: Period, length_ms: int, emptied: tuple[str, ...]) -> int:
    """Merge an account's spans that lie in the same hour or day, and return how many fewer there are."""
    account = ", ".join("''" if field in emptied else field for field in Account.__struct_fields__)
    inside = (
        "FROM spans WHERE until_ms > :since AND until_ms <= :until AND since_ms >= :since"
        " AND since_ms / :length = (until_ms - 1) / :length AND rowid <= :last"
    )
    last = db.execute("SELECT max(rowid) FROM spans").fetchone()[0]
    values = {"since": period[0], "until": period[1], "length": length_ms, "last": last}
    groups = f"{inside} GROUP BY since_ms / :length, {account}"
    if not db.execute(f"SELECT 1 {groups} HAVING count(*) > 1", values).fetchone():
        return 0
    added = db.execute(
        f"INSERT INTO spans ({_COLUMNS}) SELECT min(since_ms), max(until_ms),"
        " total(1.0 * milli * (until_ms - since_ms)) / (max(until_ms) - min(since_ms)),"
        f" count(*) > 1 OR max(is_merged), {account} {groups}",
        values,
    ).rowcount
    return db.execute(f"DELETE {inside}", values).rowcount - added
