"""Record which snapshot a rerun with newer code continues, as after --resume --current-code. Raises OSError."""

import os
from collections.abc import Iterator
from contextlib import suppress

from gpulayer.model.jobs.run.code import OWN_DIRECTORY

_CONTINUES_PATH = f"{OWN_DIRECTORY}/continues"
_PATH_BYTES_MAX = 4096
_LINEAGE_MAX = 1000


def record_continuation(snapshot: str, earlier: str) -> None:
    with open(f"{snapshot}/{_CONTINUES_PATH}", "wb") as file:
        file.write(os.fsencode(earlier))


def continued_snapshot(snapshot: str) -> str | None:
    with suppress(FileNotFoundError), open(f"{snapshot}/{_CONTINUES_PATH}", "rb") as file:
        return os.fsdecode(file.read(_PATH_BYTES_MAX))
    return None


def lineage_of(snapshot: str) -> Iterator[str]:
    """Yield a snapshot, and then those that it continues, newest first."""
    current: str | None = snapshot
    for _ in range(_LINEAGE_MAX):
        if current is None:
            return
        yield current
        current = continued_snapshot(current)
