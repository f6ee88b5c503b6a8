"""The user id of a root daemon's gateway workers."""

import pwd
import sys

assert sys.platform == "linux"  # for the type checker

# Not that of `nobody`, under which jobs may run. Neither systemd nor Debian gives out this one.
_UID = 65521


def gateway_uid() -> int | None:
    """Return None if an account has that id, and could therefore signal the workers and reach closed ports. Blocks."""
    try:
        pwd.getpwuid(_UID)
    except KeyError:
        return _UID
    return None
