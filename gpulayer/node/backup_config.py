"""The `[backup]` table of the daemon's configuration."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from msgspec import Struct

from gpulayer.model.errors import InvalidRequest
from gpulayer.model.units import parse_count, parse_duration

KEYS: Mapping[str, Any] = {"directory": str, "every": str, "keep": int}


class BackupConfig(Struct, frozen=True, kw_only=True):
    directory: Path
    every_seconds: float
    keep: int


def backup_config(table: Mapping[str, Any]) -> BackupConfig | None:
    """Raises InvalidRequest."""
    if not table:
        return None
    if not (directory := table.get("directory", "")).startswith("/") or not directory.isprintable():
        hint = 'use a path such as "/mnt/backups/gpulayer"'
        raise InvalidRequest(f"backup.directory: {directory!r:.200} is not an absolute path", hint=hint)
    if (every_seconds := parse_duration(table.get("every", "24h"), "backup.every")) < 1:
        raise InvalidRequest("backup.every: must be at least 1s", hint="remove [backup] to make no backups")
    keep = parse_count(table.get("keep", 7), "backup.keep", least=1)
    return BackupConfig(directory=Path(directory), every_seconds=every_seconds, keep=keep)
