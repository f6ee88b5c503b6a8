"""Record that a daemon which `gpulayer run` has started is meant to be running, and which release it is.

The daemon writes the record at its start, and removes it when it is stopped deliberately. A record without a daemon
therefore means a crash or a reboot. A second file has the daemon's variables, for the start that follows those.
"""

import json
import os
import platform
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from gpulayer import __version__
from gpulayer.files.atomic import atomic_write, sync_directory
from gpulayer.model.locations import OWN_LOG_NAME, OWN_RECORD_NAME, OWN_VARIABLES_NAME

_BYTES_MAX = 512
# More than Linux lets a process have, unless its stack limit was raised.
_VARIABLES_BYTES_MAX = 4 * 2**20


def is_own_daemon(pid: int, data_dir: Path) -> bool:
    """Return whether a daemon was started by `run`, which sends its output to the log in the data directory."""
    try:
        return os.path.samefile(f"/proc/{pid}/fd/2", data_dir / OWN_LOG_NAME)
    except OSError:
        return False


def note_start(data_dir: Path) -> None:
    """Record the start of this process. A daemon that was started in another way removes the record."""
    if not is_own_daemon(os.getpid(), data_dir):
        note_stop(data_dir)
        return
    with suppress(OSError):  # a full disk must not stop supervision (P10)
        atomic_write(data_dir / OWN_RECORD_NAME, f"{__version__} {platform.node()}\n".encode())


def note_stop(data_dir: Path) -> None:
    with suppress(OSError):
        (data_dir / OWN_RECORD_NAME).unlink()
        (data_dir / OWN_VARIABLES_NAME).unlink(missing_ok=True)
        sync_directory(data_dir)


def recorded_version(data_dir: Path) -> str | None:
    """Return the release of the daemon that should be running on this host, or None. A home may be shared by hosts."""
    try:
        with open(data_dir / OWN_RECORD_NAME, errors="replace") as file:
            version, _, host = file.read(_BYTES_MAX).strip().partition(" ")
    except OSError:
        return None
    return version if host == platform.node() else None


def record_variables(data_dir: Path, variables: Mapping[str, str]) -> None:
    """Only the owner can read the file, because a proxy's address may have a password."""
    with suppress(OSError):  # a full disk must not prevent the start
        atomic_write(data_dir / OWN_VARIABLES_NAME, json.dumps(variables).encode(), mode=0o600)


def recorded_variables(data_dir: Path) -> dict[str, str] | None:
    """Return the variables of the daemon that should be running on this host, or None."""
    if recorded_version(data_dir) is None:
        return None
    try:
        with open(data_dir / OWN_VARIABLES_NAME, "rb") as file:
            variables = json.loads(file.read(_VARIABLES_BYTES_MAX))
    except OSError, ValueError:
        return None
    is_valid = isinstance(variables, dict) and all(isinstance(value, str) for value in variables.values())
    return variables if is_valid else None
