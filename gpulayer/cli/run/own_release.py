"""Find the daemon that `gpulayer run` has started, and tell its user how to upgrade it."""

import os
import shlex
import sys
from pathlib import Path

from gpulayer import __version__
from gpulayer.cli.connection import Connection
from gpulayer.client.connecting.address import UnixSocket
from gpulayer.client.connecting.discovery import find_address
from gpulayer.client.connecting.http_common import older_daemon_hint
from gpulayer.client.internal import connect_as_account
from gpulayer.model.errors import GpulayerError
from gpulayer.model.locations import OWN_LOG_NAME, SOCKET_NAME, default_data_dir
lazy from gpulayer.files.own_daemon_record import is_own_daemon


def upgrade_advice(connection: Connection) -> str:
    """Return how to upgrade the user's own daemon if it runs an earlier release, or else an empty string."""
    data_dir = own_directory(connection)
    pid = connection.starting_daemon()
    if data_dir is None or pid is None or not is_own_daemon(pid, data_dir):
        return ""
    try:
        running = connect_as_account(str(data_dir)).status()["version"]
    except GpulayerError:
        return ""  # the command's own request reports the problem
    if not older_daemon_hint(running):
        return ""
    command = restart_command(data_dir)
    return f"your own daemon runs gpulayer {running}; `{command}` upgrades it to {__version__}, and keeps its jobs"


def restart_command(data_dir: Path) -> str:
    is_default = sys.platform == "linux" and data_dir == Path(default_data_dir(os.environ, os.getuid()))
    return "gpulayer up --restart" + ("" if is_default else f" --data-dir {shlex.quote(str(data_dir))}")


def own_directory(connection: Connection) -> Path | None:
    """Return the data directory that the connection selects, if this user's `run` has ever started a daemon there."""
    if sys.platform != "linux":
        return None
    has_url = connection.url or (os.environ.get("GPULAYER_URL") and not connection.data_dir)
    if has_url or "GPULAYER_JOB_ID" in os.environ:
        return None
    address = find_address(None, connection.data_dir, os.environ)
    if not isinstance(address, UnixSocket) or os.path.basename(address.path) != SOCKET_NAME:
        return None
    data_dir = Path(address.path).parent
    try:
        return data_dir if (data_dir / OWN_LOG_NAME).stat().st_uid == os.geteuid() else None
    except OSError:
        return None
