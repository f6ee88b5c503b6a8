"""Identify the format of a SQLite file, and create its schema if it is empty."""

import sqlite3
from collections.abc import Iterable


def ensure_schema(db: sqlite3.Connection, schema: Iterable[str], application_id: int, version: int) -> tuple[int, int]:
    """Return the file's application id and format version, which are the given ones if it was empty.

    This is one transaction, so an interrupted first start leaves an empty file.
    """
    db.execute("BEGIN IMMEDIATE")
    found = db.execute("PRAGMA application_id").fetchone()[0], db.execute("PRAGMA user_version").fetchone()[0]
    # The name `sqlite_schema` needs SQLite 3.33.
    if found == (0, 0) and not db.execute("SELECT count(*) FROM sqlite_master").fetchone()[0]:
        for statement in schema:
            db.execute(statement)
        db.execute(f"PRAGMA application_id={application_id}")
        db.execute(f"PRAGMA user_version={version}")
        found = application_id, version
    db.execute("COMMIT")
    return found
