"""Keep the reason why the daemon last failed, for `gpulayer doctor`. No function raises."""

from contextlib import suppress
from pathlib import Path

import msgspec

from gpulayer.files.atomic import atomic_write
from gpulayer.model.reasons.reason import Reason

FILE_NAME = "last-failure.json"
_BYTES_MAX = 64 * 1024


def note_failure(data_dir: Path, reason: Reason) -> None:
    # Only a node's directory is written to, and only once for a start that keeps failing.
    with suppress(OSError):
        if (data_dir / "lock").exists() and last_failure(data_dir) != reason:
            atomic_write(data_dir / FILE_NAME, msgspec.json.encode(reason))


def last_failure(data_dir: Path) -> Reason | None:
    with suppress(OSError, ValueError, RecursionError, msgspec.DecodeError), open(data_dir / FILE_NAME, "rb") as file:
        return msgspec.json.decode(file.read(_BYTES_MAX), type=Reason)
    return None


def forget_failure(data_dir: Path) -> None:
    with suppress(OSError):
        (data_dir / FILE_NAME).unlink()
