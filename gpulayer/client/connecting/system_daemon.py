"""Detect root's daemon for a user who has none, and explain how to get access to it."""

import os
import sys

from gpulayer.model.errors import Unreachable
from gpulayer.model.locations import API_PORT, SOCKET_NAME, SYSTEM_SOCKET, default_data_dir


def no_access(socket_path: str) -> Unreachable | None:
    """Return the error to report if `socket_path` is this user's default and the system daemon runs, or else None."""
    if sys.platform != "linux":
        return None
    own = os.path.abspath(os.path.join(default_data_dir(os.environ, os.getuid()), SOCKET_NAME))
    if (
        os.environ.get("GPULAYER_DATA_DIR")
        or socket_path != own
        or own == SYSTEM_SOCKET
        or not _is_bound(SYSTEM_SOCKET)
    ):
        return None
    return Unreachable(
        f"the system daemon runs on this host ({SYSTEM_SOCKET}), but this user has no access to it",
        hint=(
            "use sudo, join the daemon's user_group if it has one, or get a token from `sudo gpulayer token create` "
            f"and set GPULAYER_TOKEN and GPULAYER_URL=http://127.0.0.1:{API_PORT}; if the daemon has --bind, use "
            f"gpulayer login https://HOST:{API_PORT} instead"
        ),
    )


def _is_bound(path: str) -> bool:
    """Ask the kernel's socket table, because only root can look into the data directory."""
    ending = b" " + os.fsencode(path) + b"\n"
    try:
        with open("/proc/net/unix", "rb") as table:
            return any(line.endswith(ending) for line in table)
    except OSError:
        return False
