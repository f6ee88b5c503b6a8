"""Give the sandbox of an ended attempt to another user's account. Blocks, and needs root.

Every copy from a sandbox runs as the account in its attempt.json. If that stayed the former owner's, the new owner
could read whatever she can, for example through a link to her home.

Nothing outside the sandbox changes: no link is followed, and a file that has another name elsewhere keeps its owner.

If work/ was her `$HOME`, its personal entries first move to held-back/. No job and no copy sees that directory, and it
is removed with the sandbox.
"""

import json
import os
import secrets
import shutil
import stat
from collections.abc import Container, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any, BinaryIO

from msgspec import Struct

from gpulayer.core.cluster.access.given_results import is_personal
from gpulayer.files.atomic import atomic_write, sync_directory
from gpulayer.runtime.process.sandbox.sandbox_account import account_in
from gpulayer.shim.account import Account, parse_account

HELD_BACK = "held-back"


class Division(Struct, kw_only=True):
    """How a hand-over divides the entries at the top of some sandboxes. The names are printable."""

    given: set[str] = set()
    held_back: set[str] = set()
    places: set[str] = set()
    """The directories that have the entries of `held_back`, or will have them."""


def divide(sandboxes: Iterable[Path], own: Container[Path], *, moves: bool) -> Division:
    """List the entries. With `moves`, also take the personal ones out of work/. Raises OSError or ValueError.

    The sandboxes in `own` already belong to the new owner, so their hidden entries are his.
    """
    found = Division()
    for sandbox in sandboxes:
        names = _names_in(sandbox / "work")
        is_home = bool(names) and sandbox not in own and _was_home(_record_of(sandbox))
        personal = {name for name in names if is_home and is_personal(name)}
        held_back = personal | _names_in(sandbox / HELD_BACK)
        found.given.update(map(_printable, names - personal))
        found.held_back.update(map(_printable, held_back))
        if held_back:
            found.places.add(str(sandbox / HELD_BACK))
        if moves and personal:
            _hold_back(sandbox, personal)
    return found


def _names_in(directory: Path) -> set[str]:
    # A link leads to the directory of an earlier attempt, which has its own turn.
    return set(os.listdir(directory)) if directory.is_dir() and not directory.is_symlink() else set()


def _printable(name: str) -> str:
    return name if name.isprintable() else ascii(name)


def _record_of(sandbox: Path) -> dict[str, Any]:
    return dict(json.loads((sandbox / "attempt.json").read_bytes()))


def _was_home(record: dict[str, Any]) -> bool:
    """Mirrors start/environment.py. A hand-over records the result, because it replaces the account."""
    account = parse_account(record.get("account"))
    lacks_home = account is not None and not account.home
    return bool(record.get("was_home", lacks_home or "image" in record))


def _hold_back(sandbox: Path, names: Iterable[str]) -> None:
    """A rename moves a link and not its target, and no job can replace work/ itself."""
    (sandbox / HELD_BACK).mkdir(mode=0o700, exist_ok=True)
    for name in names:
        target = sandbox / HELD_BACK / name
        while os.path.lexists(target):  # it is from an earlier owner
            target = target.with_name(f"{target.name}~")
        with suppress(FileNotFoundError):  # a concurrent request has moved it
            (sandbox / "work" / name).rename(target)
    for directory in (sandbox / HELD_BACK, sandbox / "work", sandbox):
        sync_directory(directory)


def give_to_account(sandboxes: Iterable[Path], user: str | None, account: Account) -> None:
    """Can be repeated after an interruption. Raises OSError or ValueError."""
    for sandbox in sandboxes:
        _give_sandbox(sandbox, user, account)


def record_owner(sandboxes: Iterable[Path], owner: str, user: str | None) -> None:
    """Once the job is unlisted, only this record says who may copy or delete its files. Raises OSError, ValueError."""
    for sandbox in sandboxes:
        content = {**_record_of(sandbox), "owner": owner, "user": user}
        atomic_write(sandbox / "attempt.json", json.dumps(content).encode() + b"\n")


def _give_sandbox(sandbox: Path, user: str | None, account: Account) -> None:
    former = account_in(sandbox)
    former_uid = os.geteuid() if former is None else former.uid
    (sandbox / "tmp").mkdir(mode=0o700, exist_ok=True)  # a job under the daemon's account may have none
    for tree in (sandbox / "work", sandbox / "tmp"):
        # A link leads to the directory of an earlier attempt, which has its own turn.
        if former_uid != account.uid and tree.is_dir() and not tree.is_symlink():
            _give_tree(tree, former_uid, account)
    record = _record_of(sandbox)
    content = {**record, "user": user, "account": account._asdict(), "was_home": _was_home(record)}
    atomic_write(sandbox / "attempt.json", json.dumps(content).encode() + b"\n")


def _give_tree(tree: Path, former_uid: int, account: Account) -> None:
    """Work by descriptors, because another process of the former owner may still have a directory open."""
    device = tree.lstat().st_dev
    for _, folders, files, directory in os.fwalk(tree, onerror=_raise):
        found = os.fstat(directory)
        if found.st_dev != device:  # a mount
            folders.clear()
            continue
        if found.st_uid == former_uid:
            os.fchown(directory, account.uid, account.gid)
        for name in files:
            with suppress(FileNotFoundError):
                _give_file(directory, name, former_uid, account)


def _raise(error: OSError) -> None:
    raise error


def _give_file(directory: int, name: str, former_uid: int, account: Account) -> None:
    if not stat.S_ISREG(os.lstat(name, dir_fd=directory).st_mode):
        return
    fd = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC, dir_fd=directory)
    with open(fd, "rb") as source:
        found = os.fstat(fd)
        if not stat.S_ISREG(found.st_mode) or found.st_uid != former_uid:
            return
        if found.st_nlink == 1:
            os.fchown(fd, account.uid, account.gid)
        elif not found.st_mode & stat.S_IROTH:
            _replace_by_copy(directory, name, source, account)


def _replace_by_copy(directory: int, name: str, source: BinaryIO, account: Account) -> None:
    found = os.fstat(source.fileno())
    staged = f".given-{secrets.token_hex(8)}"
    fd = os.open(staged, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600, dir_fd=directory)
    try:
        with open(fd, "wb") as copy:
            shutil.copyfileobj(source, copy)
            copy.flush()
            os.fchown(fd, account.uid, account.gid)
            os.fchmod(fd, found.st_mode & 0o777)
            os.utime(fd, ns=(found.st_atime_ns, found.st_mtime_ns))
            os.fsync(fd)
        os.rename(staged, name, src_dir_fd=directory, dst_dir_fd=directory)
    except OSError:
        os.unlink(staged, dir_fd=directory)
        raise
