"""Identify the callers of the unix sockets by their peer credentials."""

import os
import pwd
import socket
import struct
from functools import cache

import trio

from gpulayer.api.http.caller import Caller
from gpulayer.model.access.owners import USER_PATTERN
from gpulayer.model.access.people import is_derived_name
from gpulayer.model.errors import PermissionDenied, Unreachable

# struct ucred: pid, uid and gid (unix(7)).
_CREDENTIALS = struct.Struct("iII")
# The user database may be a directory service.
LOOKUP_SECONDS_MAX = 5.0
_lookups = trio.CapacityLimiter(4)


def peer_uid(connection: trio.socket.SocketType) -> int:
    raw = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    return int(_CREDENTIALS.unpack(raw)[1])


def is_local_admin(name: str) -> bool:
    return name in ("root", admin_name(os.geteuid()))


@cache
def admin_name(uid: int) -> str:
    """Return the owner name of root or of the daemon's own account."""
    return _name_of(uid) or f"uid-{uid}"


async def local_caller(uid: int, user_gid: int | None) -> Caller:
    """Return the caller with this uid. `user_gid` is None at the admin's socket, whose mode is its only protection."""
    if uid in (0, os.geteuid()) or user_gid is None:
        return Caller(role="admin", name=admin_name(uid))
    with trio.move_on_after(LOOKUP_SECONDS_MAX):
        name = await trio.to_thread.run_sync(_member, uid, user_gid, limiter=_lookups, abandon_on_cancel=True)
        return Caller(role="user", name=name)
    raise Unreachable(
        f"the user database did not respond within {LOOKUP_SECONDS_MAX:g}s", hint="try again, or use a token"
    )


def _member(uid: int, gid: int) -> str:
    """Check the database too, because a running process keeps a group that its account has lost."""
    if (name := _name_of(uid)) is None:
        raise PermissionDenied(f"uid {uid} has no valid account name on this host", hint="ask an admin for a token")
    if gid not in os.getgrouplist(name, pwd.getpwuid(uid).pw_gid):
        raise PermissionDenied(f"{name} is not a member of the daemon's user_group", hint="ask an admin for access")
    return name


def _name_of(uid: int) -> str | None:
    try:
        name = pwd.getpwuid(uid).pw_name
    except KeyError:
        return None
    # An account must not own what belongs to a person who signs in under the same name.
    return name if USER_PATTERN.fullmatch(name) and not is_derived_name(name) else None
