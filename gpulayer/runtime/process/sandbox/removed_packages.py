"""Remember that a full disk has cost a directory its packages, so that a service that returns sets them up. Blocks.

For example, an update leaves the directory of web.0 behind, and the node removes the packages in its `.venv`. When the
owner restores that directory, `.venv` is renamed, and the setup runs. Installers such as `uv venv` and `conda create`
refuse an environment that exists. It is not deleted, because a job may have saved other files in it.
"""

import json
import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from gpulayer.files.atomic import atomic_write
from gpulayer.runtime.storage.installed_packages import rename_environment

# It exists until a command has started in the directory, and lists the environments that are yet to be renamed.
_MARKER = "setup.due"


def require_setup(holder: Path, emptied: Iterable[Path] = ()) -> None:
    """Record that the directory lacks what its setup has built. Raises OSError."""
    paths = {*_emptied(holder), *map(os.fspath, emptied)}
    atomic_write(holder / _MARKER, json.dumps(sorted(paths)).encode())


def is_setup_due(holder: Path) -> bool:
    return (holder / _MARKER).exists()


def set_aside_environments(holder: Path, attempt: int) -> list[str]:
    """Rename the emptied environments, and return lines for the replica's log. Raises OSError."""
    notes = []
    paths = _emptied(holder)
    for path in map(Path, paths):
        name = f"{path.name}.before-attempt-{attempt}"
        with suppress(OSError):  # it is gone, or the setup reports that it is in the way
            rename_environment(holder / "work", path, name)
            notes.append(f"the packages in {str(path)!r} were deleted to free disk space; the rest is now in {name!r}")
    if paths:
        atomic_write(holder / _MARKER, b"[]")
    return notes


def note_setup_done(holder: Path) -> None:
    """Raises OSError."""
    (holder / _MARKER).unlink(missing_ok=True)


def _emptied(holder: Path) -> list[str]:
    with suppress(OSError, ValueError):
        return list(json.loads((holder / _MARKER).read_bytes()))
    return []
