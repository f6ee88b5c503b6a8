"""Read a backup of either kind, and restore its bundles and usage records. Every function blocks."""

import os
import sqlite3
from collections.abc import Iterator
from pathlib import Path

import msgspec

from gpulayer.core.usage.spans import Segment
from gpulayer.files.atomic import sync_directory
from gpulayer.files.text import read_bytes
from gpulayer.model.errors import InvalidRequest, StorageFailed
from gpulayer.model.trees.bundle import checked_digest
from gpulayer.runtime.storage import usage_db
from gpulayer.runtime.storage.chunk_store import ChunkStore
from gpulayer.wire.backup import STATE_BYTES_MAX, Backup, read_backup
from gpulayer.wire.backup_archive import CHUNKS, STATE, USAGE, is_archive, members


def read_file(name: str) -> tuple[Backup, bool]:
    """Verify a whole file. Return its state, and whether it has more. Raises InvalidRequest."""
    path = os.path.expanduser(name)
    if os.path.isfile(path) and os.access(path, os.R_OK):
        with open(path, "rb") as file:
            is_whole = is_archive(file.read(100))
        if is_whole:
            return read_backup([content for each, content in _members(name) if each == STATE][0], name), True  # noqa: RUF015
    # base64 adds a third to the state. The JSON parser detects a byte order mark and UTF-16 by itself.
    if is_archive(content := read_bytes(name, "backup", 2 * STATE_BYTES_MAX)):
        raise InvalidRequest(f"{name} is a whole backup, which is read twice", hint="save it as a file first")
    return read_backup(content, name), False


def _members(name: str) -> Iterator[tuple[str, bytes]]:
    try:
        with open(os.path.expanduser(name), "rb") as file:
            yield from members(file, name)
    except OSError as error:
        raise InvalidRequest(f"cannot read {name}: {error.strerror}", hint="check the file and its disk") from error


def restore_data(name: str, data_dir: Path) -> None:
    """Store an archive's chunks and usage durably. This can be repeated. Raises InvalidRequest and StorageFailed."""
    store = ChunkStore(data_dir)
    try:
        (data_dir / usage_db.FILE_NAME).unlink(missing_ok=True)  # from an interrupted restore, perhaps of another file
        for member, content in _members(name):
            if member.startswith(CHUNKS):
                store.write(checked_digest(member.removeprefix(CHUNKS)), content)
            elif member.startswith(USAGE):
                segment = msgspec.json.decode(content, type=Segment)
                usage_db.add(data_dir / usage_db.FILE_NAME, [segment], segment.until_ms)
        if store.root.exists():
            sync_directory(store.root)
    except msgspec.DecodeError as error:
        raise InvalidRequest(f"{name} cannot be read: {error}", hint="use the version that wrote it") from error
    except (OSError, sqlite3.Error) as error:
        raise StorageFailed(f"cannot write to {data_dir}: {error}", hint="make room, and run this again") from error
