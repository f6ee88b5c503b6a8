"""Switch a forked process to a job's Unix account, with a view of the data directory that holds only its own files.

The data directory stays 0700. In a new mount namespace, the process covers it with an empty tmpfs and mounts its own
directories there (decision 0044):

    DATA/sandboxes/ATTEMPT/work    the working directory, at its usual path
    DATA/tmp                       the sandbox's tmp/, at a path that leaves room for the names of sockets
    DATA/weights/sets/KEY          each set of its weights, which only root can change
    DATA/tools                     the single executable's uv, likewise

No path that is used here with root's rights has a component that a job can replace.
"""

import ctypes
import os
import stat
import struct
from typing import Any, NamedTuple

from gpulayer.shim.mounts import bind, check, cover, unshare_mounts

TOOLS = "tools"
_PR_SET_DUMPABLE = 4
_PR_SET_NO_NEW_PRIVS = 38
_CAPABILITY_VERSION_3 = 0x20080522
_SYS_KEYCTL = {"x86_64": 250, "aarch64": 219, "riscv64": 219, "ppc64le": 271}.get(os.uname().machine)
_KEYCTL_JOIN_SESSION_KEYRING = 1
_LIBC = ctypes.CDLL(None, use_errno=True)


class Account(NamedTuple):
    """An unprivileged Unix account, as the daemon has resolved it. A shim never reads the user database."""

    name: str
    uid: int
    gid: int
    groups: tuple[int, ...]
    home: str
    """Empty if the account has no home directory of its own."""
    shell: str


def parse_account(content: Any) -> Account | None:
    """Return the account that `Account._asdict` has described, or None for null. Raises ValueError."""
    if content is None:
        return None
    try:
        account = Account(*(content[name] for name in Account._fields))
        ids = (account.uid, account.gid, *account.groups)
    except LookupError, TypeError:
        raise ValueError("the account is incomplete") from None
    # 2**32 - 1 would tell setresuid to keep root.
    if not all(type(each) is int and 0 < each < 2**32 - 1 for each in ids):
        raise ValueError("the account has an invalid or privileged id")
    return account._replace(groups=tuple(account.groups))


def temporary_directory(sandbox: str) -> str:
    """Return the path at which a job sees its sandbox's tmp/."""
    return os.path.join(os.path.dirname(os.path.dirname(sandbox)), "tmp")


def enter(account: Account, sandbox: str, shared: tuple[str, ...] = ()) -> None:
    """Become the account permanently. The process must have one thread. After an OSError, it must exit."""
    for fd in range(3):
        # Otherwise the job could not open /dev/stdout or its terminal by name.
        if stat.S_ISFIFO(os.fstat(fd).st_mode) or os.isatty(fd):
            os.fchown(fd, account.uid, -1)
    if _SYS_KEYCTL is not None:  # leave the daemon's keyring; this fails only where keyrings are unavailable
        _LIBC.syscall(*map(ctypes.c_long, (_SYS_KEYCTL, _KEYCTL_JOIN_SESSION_KEYRING, 0)))
    os.umask(0o022)
    os.setgroups(account.groups)
    os.setresgid(account.gid, account.gid, account.gid)
    os.setresuid(account.uid, 0, 0)  # os.access now answers for the account
    _mount_view(sandbox, shared)
    os.setresuid(account.uid, account.uid, account.uid)
    # Until exec, this process has the memory of a shim, which may have served other users.
    _prctl(_PR_SET_DUMPABLE, 0)
    # The unit's securebits may have kept the capabilities.
    check(_LIBC.capset(ctypes.create_string_buffer(struct.pack("Ii", _CAPABILITY_VERSION_3, 0)), bytes(24)), "capset")
    _prctl(_PR_SET_NO_NEW_PRIVS, 1)


def _mount_view(sandbox: str, shared: tuple[str, ...]) -> None:
    unshare_mounts()
    data = os.path.realpath(os.path.dirname(os.path.dirname(sandbox)))
    named = f"{data}/sandboxes/{os.path.basename(sandbox)}/work"
    work = os.path.realpath(f"{sandbox}/work")
    sources = {work: work, f"{data}/tmp": f"{sandbox}/tmp"}
    named_data = os.path.dirname(os.path.dirname(sandbox))
    shared = (*shared, f"{named_data}/{TOOLS}")
    sources |= {f"{data}/{os.path.relpath(path, named_data)}": path for path in shared if os.path.isdir(path)}
    fds = {target: os.open(source, os.O_RDONLY | os.O_DIRECTORY) for target, source in sources.items()}
    cover(data)
    for target, fd in fds.items():
        _make_reachable(target)
        bind(f"/proc/self/fd/{fd}", target)
        os.close(fd)
    if named != work:  # --reuse
        _make_reachable(os.path.dirname(named))
        os.symlink(work, named)


def _make_reachable(directory: str) -> None:
    """Create a directory in the view. An ancestor that the account cannot search is covered, which takes nothing."""
    path = ""
    for name in directory.split("/")[1:]:
        path = f"{path}/{name}"
        if not os.access(path, os.X_OK):
            try:
                os.mkdir(path)
            except FileExistsError:
                cover(path)


def _prctl(option: int, value: int) -> None:
    check(_LIBC.prctl(option, *map(ctypes.c_ulong, (value, 0, 0, 0))), "prctl")
