"""Let the jobs of this host's daemon outlive the user's last logout, or warn that they will not."""

import os
from pathlib import Path

from gpulayer.cli.connection import Connection
from gpulayer.cli.render import note, note_hint
from gpulayer.client.connecting.address import UnixSocket
from gpulayer.client.internal import transport_of
from gpulayer.client.sync import Client
from gpulayer.runtime.host.logind import enable_lingering, lingers, threat_of_logout


def prepare_own_daemon(cgroup: str) -> bool:
    """Let the user linger if a daemon that starts in this cgroup needs it. Return whether it must leave its session."""
    threat = threat_of_logout(os.geteuid(), cgroup)
    return threat is not None and _linger() and threat == "session"


def protect_job(client: Client, connection: Connection) -> None:
    """Call this before a submit. The daemon may be a root daemon, or have been started without this protection."""
    address = transport_of(client).address
    if not isinstance(address, UnixSocket) or "GPULAYER_JOB_ID" in os.environ:
        return
    uid = os.geteuid()
    threat = threat_of_logout(uid, cgroup_of(connection.starting_daemon()))
    ask_admin = f"sudo loginctl enable-linger {uid}"
    if threat == "session":
        note("warning: this host kills the daemon and its jobs when the login that has started the daemon ends")
        note_hint(f"run `{ask_admin}`, and then `gpulayer up --restart`; later jobs then outlive a logout")
    elif threat == "manager" and not _linger():
        note("warning: this host stops your daemon and its jobs at your last logout")
        note_hint(f"stay logged in, or run `{ask_admin}`")
    elif threat == "shared_memory" and not _linger():
        if _belongs_to_root(address.path):
            note("note: the daemon will enable lingering for your account when the job starts, and leave it enabled")
            note_hint("a logout before that start may delete your files in /dev/shm, and a later one does not")
        else:
            note("warning: this host may delete your files in /dev/shm at your last logout")
            note_hint(f"if the job needs them, stay logged in, or run `{ask_admin}`")


def _belongs_to_root(socket: str) -> bool:
    try:
        return Path(socket).stat().st_uid == 0
    except OSError:
        return False


def cgroup_of(pid: int | None) -> str:
    """Return /proc/PID/cgroup, or an empty string. The pid of another account's daemon is not known."""
    try:
        return "" if pid is None else Path(f"/proc/{pid}/cgroup").read_text(errors="replace")
    except OSError:
        return ""


def _linger() -> bool:
    if lingers(os.geteuid()):
        return True
    if not enable_lingering(os.geteuid()):
        return False
    note("gpulayer: ran `loginctl enable-linger`, so that your jobs and their files in /dev/shm outlive your logout")
    return True
