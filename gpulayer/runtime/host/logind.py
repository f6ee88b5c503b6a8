"""Ask systemd-logind what a user's last logout would do to their jobs, and prevent it by letting the user linger.

At the last logout, logind stops the user's service manager with every terminal pane below it, and with RemoveIPC it
deletes the user's files in /dev/shm. It does neither for a user who *lingers*. With KillUserProcesses, it also kills
what is left in each login session, whether the user lingers or not.
"""

import os
import pwd
import re
import subprocess
from typing import Literal, NamedTuple

lazy from gpulayer.runtime.host.environments import REGULAR_UID_MIN

LOGINCTL_SECONDS_MAX = 5.0
# It exists while logind runs.
USERS_DIRECTORY = "/run/systemd/users"
LINGER_DIRECTORY = "/var/lib/systemd/linger"

# session: the daemon and its jobs are killed with the login session that has started the daemon.
# manager: they are stopped with the user's service manager.
# shared_memory: they go on, but lose the user's files in /dev/shm.
type Threat = Literal["session", "manager", "shared_memory"]


class Settings(NamedTuple):
    """What logind does to one user."""

    kills_sessions: bool
    removes_shared_memory: bool


def threat_of_logout(uid: int, daemon_cgroup: str) -> Threat | None:
    """Return what the user's jobs would lose, given /proc/PID/cgroup of their daemon. Blocks."""
    if uid == 0 or not os.path.isdir(USERS_DIRECTORY):
        return None
    is_in_session = re.search(rf"/user-{uid}\.slice/session-[^/]+\.scope", daemon_cgroup) is not None
    if not is_in_session and lingers(uid):
        return None
    if (shown := _loginctl("show-user")) is None:
        return None
    settings = parse_settings(shown, _name_of(uid), uid)
    if is_in_session:
        # A session with processes stays open, and to logind its user has then not left.
        return "session" if settings.kills_sessions else None
    if f"/user@{uid}.service/" in daemon_cgroup:
        return "manager"
    return "shared_memory" if settings.removes_shared_memory else None


def parse_settings(shown: str, name: str, uid: int) -> Settings:
    """Read the output of `loginctl show-user` without a user, which shows logind's own properties."""
    values = dict(line.partition("=")[::2] for line in shown.splitlines())
    if name in values.get("KillExcludeUsers", "").split():
        kills_sessions = False
    elif only := values.get("KillOnlyUsers", "").split():
        kills_sessions = name in only
    else:
        kills_sessions = values.get("KillUserProcesses") == "yes"
    return Settings(kills_sessions, removes_shared_memory=values.get("RemoveIPC") == "yes" and uid >= REGULAR_UID_MIN)


def lingers(uid: int) -> bool:
    return os.path.exists(f"{LINGER_DIRECTORY}/{_name_of(uid)}")


def enable_lingering(uid: int) -> bool:
    """Return whether the user lingers now. polkit decides whether users may ask for that themselves. Blocks."""
    return _loginctl("enable-linger", str(uid)) is not None


def _name_of(uid: int) -> str:
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)


def _loginctl(*arguments: str) -> str | None:
    """Return the output, or None after a failure."""
    try:
        done = subprocess.run(
            ["loginctl", "--no-ask-password", *arguments],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=LOGINCTL_SECONDS_MAX,
        )
    except OSError, subprocess.TimeoutExpired:
        return None
    return os.fsdecode(done.stdout) if done.returncode == 0 else None
