"""Name this system, and refuse what needs Linux. Every command imports this module, so keep it light."""

import errno
import os
import sys
from collections.abc import Mapping
lazy import ctypes

from gpulayer.model.errors import InvalidRequest, Unreachable
from gpulayer.model.locations import API_PORT

# Where a branch uses a name that another system lacks, compare sys.platform instead: mypy understands only that.
IS_LINUX = sys.platform == "linux"
IS_WINDOWS = sys.platform == "win32"
NAME = {"linux": "Linux", "darwin": "macOS", "win32": "Windows"}.get(sys.platform, sys.platform)

_LOGIN = f"gpulayer login https://HOST:{API_PORT}"


def needs_linux(what: str) -> InvalidRequest:
    return InvalidRequest(
        f"{what} needs a Linux host, and this is {NAME}",
        hint=f"run it on a Linux host; to use a cluster from here, run {_LOGIN}",
        code="needs_linux",
    )


def no_cluster() -> Unreachable:
    """Return the error for a system that cannot have a local daemon."""
    return Unreachable(
        "you are not logged in to a cluster", hint=f"run {_LOGIN}; the cluster's daemons run on Linux, not on {NAME}"
    )


def home(environ: Mapping[str, str]) -> str:
    # Only some shells on Windows set HOME, and all of them must find the same logins.
    return environ.get("USERPROFILE" if IS_WINDOWS else "HOME", "/nonexistent")


def reason_of(error: OSError) -> str:
    """Return the system's text for an error, which asyncio and `socket.create_server` replace with their own."""
    if not error.errno or error.errno < 0:  # the resolver's errors are negative
        return error.strerror or str(error)
    if sys.platform == "win32":
        if error.errno >= errno.WSABASEERR:  # the C library has no text for the errors of sockets
            return ctypes.FormatError(error.errno).rstrip(".")
    return os.strerror(error.errno)


def is_closed_pipe(error: OSError) -> bool:
    """Return whether a write has failed because the reader is gone. Windows reports that as EINVAL."""
    return isinstance(error, BrokenPipeError) or (IS_WINDOWS and error.errno == errno.EINVAL and not error.filename)
