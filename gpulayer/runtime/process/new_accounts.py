"""Create the Unix account of a person who has none (model/access/created_accounts.py). Blocks.

Nobody can log in to the account: it has expired, has no password, and has no home in which a job could leave a key.
It does have a shell, because the sshd of `job ssh-proxy` needs one. That sshd runs inside the job, and reads no expiry.
"""

import grp
import hashlib
import pwd
import shutil
import subprocess
import threading
from collections.abc import Callable
from contextlib import suppress

from gpulayer.model.access.created_accounts import account_name
from gpulayer.shim import tree

_MARK = "gpulayer person "
_PATH = "/usr/sbin:/usr/bin:/sbin:/bin"
_TOOL_SECONDS_MAX = 20.0
# Several replicas of one person may start at the same time.
_creating = threading.Lock()


class NotCreated(Exception):
    """The argument says why."""


class UidInUse(NotCreated):
    """This host uses the uid for something else."""


def is_created(entry: pwd.struct_passwd) -> bool:
    return entry.pw_gecos.startswith(_MARK)


def missing_tool() -> str:
    """Return why this host cannot create accounts, or ""."""
    missing = [tool for tool in ("useradd", "groupadd") if shutil.which(tool, path=_PATH) is None]
    return f"{missing[0]} is not installed" if missing else ""


def provide(user: str, uid: int) -> pwd.struct_passwd:
    """Return the account of `user` with this uid, and create it if necessary. Raises NotCreated."""
    with _creating:
        if (entry := _existing(user, uid)) is not None:
            return entry
        _require_unused(uid)
        _create(user, uid)
        if (entry := _existing(user, uid)) is None:
            raise NotCreated(f"the user database does not show the new account {account_name(uid)}")
        return entry


def _comment(user: str) -> str:
    """Identify the person, because a cluster that was restored from a backup has forgotten its later uids."""
    return _MARK + hashlib.sha256(user.encode()).hexdigest()[:32]


def _existing(user: str, uid: int) -> pwd.struct_passwd | None:
    entry = _found(lambda: pwd.getpwuid(uid)) or _found(lambda: pwd.getpwnam(account_name(uid)))
    if entry is None:
        return None
    if (entry.pw_name, entry.pw_uid, entry.pw_gecos) != (account_name(uid), uid, _comment(user)):
        raise UidInUse(f"the uid {uid} is in use by somebody else's account {entry.pw_name}")
    return entry


def _require_unused(uid: int) -> None:
    """The account's group has the same number. A group with its name remains from an interrupted creation."""
    group = _found(lambda: grp.getgrgid(uid))
    if group is not None and (group.gr_name != account_name(uid) or group.gr_mem):
        raise UidInUse(f"the uid {uid} is in use as the id of the group {group.gr_name}")
    # The holder of a subordinate range can act as each id in it.
    for path in ("/etc/subuid", "/etc/subgid"):
        for line in tree.read(path).decode(errors="replace").splitlines():
            with suppress(ValueError):
                holder, first, count = line.split(":")
                if int(first) <= uid < int(first) + int(count):
                    raise UidInUse(f"the uid {uid} is in use, because {path} gives it to {holder}")


def _create(user: str, uid: int) -> None:
    name = account_name(uid)
    if problem := missing_tool():
        raise NotCreated(f"cannot create the account {name}: {problem}")
    if _found(lambda: grp.getgrgid(uid)) is None:
        _run("groupadd", f"--gid={uid}", name)
    # Not --system, with which useradd ignores the expiry.
    _run(
        "useradd",
        f"--uid={uid}",
        f"--gid={uid}",
        f"--comment={_comment(user)}",
        "--expiredate=1970-01-02",  # day 0 would mean "never" to some programs
        "--no-create-home",
        "--home-dir=/nonexistent",
        "--shell=/bin/sh",
        "--no-log-init",
        "--key=SUB_UID_COUNT=0",
        "--key=SUB_GID_COUNT=0",
        name,
    )


def _run(tool: str, *arguments: str) -> None:
    failure = f"cannot create the account {arguments[-1]}"
    try:
        done = subprocess.run(
            [tool, *arguments],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            env={"PATH": _PATH, "LC_ALL": "C"},
            timeout=_TOOL_SECONDS_MAX,
        )
    except OSError, subprocess.TimeoutExpired:
        raise NotCreated(f"{failure}: {tool} has not finished") from None
    if done.returncode != 0:
        output = " ".join(done.stderr.decode(errors="replace").split())
        raise NotCreated(f"{failure}: {output[-200:]}")


def _found[Entry](look_up: Callable[[], Entry]) -> Entry | None:
    try:
        return look_up()
    except KeyError:
        return None
