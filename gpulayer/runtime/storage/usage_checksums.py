"""A checksum for each day of usage.db, because SQLite does not notice a changed or lost row.

Triggers delete a day's checksum when its spans change, and each write then adds the missing ones.
"""

import sqlite3
import zlib

from gpulayer.core.usage.spans import Account, Period

DAY_MS = 86_400_000
# In place of a day: the tables `covered` and `horizon`.
_COVERAGE = -1
# SQLite versions format a real number differently.
_ROW = "||','||".join(
    f"quote({each})"
    for each in ("since_ms", "until_ms", "CAST(milli * 1000 AS INTEGER)", "is_merged", *Account.__struct_fields__)
)
_OF_DAY = f"FROM spans WHERE until_ms >= :day * {DAY_MS} AND until_ms < (:day + 1) * {DAY_MS}"


class Damaged(Exception):
    """Some days' spans do not match their checksums."""


def add_tables(db: sqlite3.Connection) -> None:
    if _exist(db):
        return
    db.execute("CREATE TABLE checksums (day INTEGER PRIMARY KEY, since_ms, crc)")
    for change, rows in (("INSERT", ["new"]), ("DELETE", ["old"]), ("UPDATE", ["old", "new"])):
        for table in ("spans", "covered", "horizon"):
            days = ", ".join(f"{row}.until_ms / {DAY_MS}" for row in rows) if table == "spans" else _COVERAGE
            forget = f"DELETE FROM checksums WHERE day IN ({days})"
            db.execute(f"CREATE TRIGGER {table}_{change} AFTER {change} ON {table} BEGIN {forget}; END")


def _exist(db: sqlite3.Connection) -> bool:
    return db.execute("SELECT 1 FROM sqlite_master WHERE name = 'checksums'").fetchone() is not None


def _computed(db: sqlite3.Connection, day: int) -> tuple[int | None, int]:
    """Return the earliest start of a day's spans, and their checksum. SQLite joins the rows without the GIL."""
    rows = f"SELECT since_ms, {_ROW} AS text {_OF_DAY} ORDER BY until_ms, rowid"
    if day == _COVERAGE:
        periods = "SELECT since_ms, until_ms FROM covered UNION ALL SELECT at_ms, 0 FROM horizon"
        rows = f"SELECT since_ms, quote(since_ms)||','||quote(until_ms) AS text FROM ({periods}) ORDER BY 1, 2"
    query = f"SELECT min(since_ms), CAST(group_concat(text, ';') AS BLOB) FROM ({rows})"
    since_ms, content = db.execute(query, {"day": day}).fetchone()
    return since_ms, zlib.crc32(content or b"")


def update(db: sqlite3.Connection) -> None:
    """Add the checksums that are missing."""
    known = {each for (each,) in db.execute("SELECT day FROM checksums")}
    day = _COVERAGE
    while day is not None:
        if day not in known:
            db.execute("INSERT INTO checksums VALUES (?, ?, ?)", (day, *_computed(db, day)))
        (day,) = db.execute(
            f"SELECT min(until_ms) / {DAY_MS} FROM spans WHERE until_ms >= ? AND typeof(until_ms) = 'integer'",
            ((day + 1) * DAY_MS,),
        ).fetchone()


def damaged(db: sqlite3.Connection, period: Period) -> list[tuple[int, Period]]:
    """Return the damaged days that have spans in a period, each with the period that its spans covered.

    Raises sqlite3.DatabaseError if the record of what the file covers is damaged.
    """
    if not _exist(db):
        return []
    found = db.execute(
        "SELECT day, since_ms, crc FROM checksums WHERE day = ? OR (day >= ? AND since_ms < ?)",
        (_COVERAGE, period[0] // DAY_MS, period[1]),
    ).fetchall()
    wrong = [(day, (since_ms, (day + 1) * DAY_MS)) for day, since_ms, crc in found if _computed(db, day)[1] != crc]
    if any(day == _COVERAGE for day, _ in wrong):
        raise sqlite3.DatabaseError("the covered periods do not match their checksum")
    return wrong


def verify(db: sqlite3.Connection, period: Period) -> None:
    if wrong := damaged(db, period):
        raise Damaged(f"the records of {len(wrong)} of its days do not match their checksums")


def delete_day(db: sqlite3.Connection, day: int) -> None:
    db.execute(f"DELETE {_OF_DAY}", {"day": day})
    db.execute("DELETE FROM checksums WHERE day = ?", (day,))
