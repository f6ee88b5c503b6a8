"""Before a command connects, check on the daemon that `gpulayer run` has started: it may be gone, or outdated.

Every command of that daemon's user passes here, so the code that starts a daemon is imported only when it is needed.
"""

import sys
from pathlib import Path
lazy import fcntl

from gpulayer import __version__
from gpulayer.cli.connection import Connection
from gpulayer.cli.render import note
from gpulayer.cli.run.own_release import own_directory, restart_command, upgrade_advice
from gpulayer.model.locations import OWN_LOG_NAME
lazy from gpulayer.cli.run.own_daemon import revive_own_daemon
lazy from gpulayer.files.own_daemon_record import recorded_version


def check_own_daemon(connection: Connection, *, may_start: bool) -> None:
    """Start the daemon again after a crash or a reboot. After an upgrade, only name the command that restarts it."""
    data_dir = own_directory(connection)
    if data_dir is None:
        return
    recorded = recorded_version(data_dir)
    if connection.starting_daemon() is not None:
        if may_start and _is_being_started(data_dir):
            _revive(connection, data_dir)  # it waits for the command that is starting the daemon
        elif recorded != __version__ and (advice := upgrade_advice(connection)):
            note(f"note: {advice}")
    elif recorded == __version__:
        if may_start:
            _revive(connection, data_dir)
    elif recorded is not None:
        # A start would upgrade the data, which only a backup undoes.
        command = restart_command(data_dir)
        note(f"note: your own daemon last ran gpulayer {recorded}; `{command}` starts it as {__version__}")


def _is_being_started(data_dir: Path) -> bool:
    """Return whether another command has locked the log, as it does until the daemon that it starts is ready."""
    if sys.platform != "linux":
        return False
    try:
        with open(data_dir / OWN_LOG_NAME, "rb") as log:
            fcntl.flock(log, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False


def _revive(connection: Connection, data_dir: Path) -> None:
    revive_own_daemon(connection, data_dir)
