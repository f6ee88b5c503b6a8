"""Find the Unix account of a job in the user database, and check that this process can switch to it. Blocks.

docs/reference/accounts.md states the rules.
"""

import grp
import os
import pwd
import re
import threading
from contextlib import suppress

from msgspec import Struct
from msgspec.structs import replace

from gpulayer.core.views.account_outlook import AccountFacts
from gpulayer.model.access.created_accounts import AccountOffer
from gpulayer.model.access.people import is_derived_name
from gpulayer.runtime.process import new_accounts
from gpulayer.shim import tree
from gpulayer.shim.account import Account
from gpulayer.shim.mounts import cover, unshare_mounts

# Members can become root, or read what only root should. Their ids differ between hosts.
PRIVILEGED_GROUPS = frozenset(
    {"root", "wheel", "sudo", "admin", "adm", "disk", "kmem", "shadow", "systemd-journal"}
    | {"docker", "podman", "lxd", "incus", "incus-admin", "libvirt", "microk8s"}
)
# The only system groups that a job keeps.
SHARED_GROUPS = frozenset({"video", "render", "rdma", "users"})
FIRST_REGULAR_ID = 1000
_NOBODY = 65534
_OTHER_RANGE = "an admin can choose another range: gpulayer policy set --account-uids FIRST-LAST"
_CAPABILITIES = {"CHOWN": 0, "DAC_OVERRIDE": 1, "FOWNER": 3, "KILL": 5, "SETGID": 6, "SETUID": 7, "SYS_ADMIN": 21}


class AccountSettings(Struct, frozen=True, kw_only=True):
    run_as: str = ""
    """The account of jobs that have no `user`. Empty: the daemon's."""
    fallback_account: str = ""
    """The account of the users who have none of their own on this node."""


class NoAccount(Exception):
    """A job has no usable account. The argument says why."""


class UidTaken(NoAccount):
    """This host uses the uid that the cluster has allotted for something else."""


def is_root() -> bool:
    """The variable lets a test for an ordinary daemon pass when root runs it."""
    return os.geteuid() == 0 and not os.environ.get("GPULAYER_TEST_NOT_ROOT")


def switch_error() -> str:
    """Return why this process cannot start jobs under other accounts, or "" if it can."""
    if os.geteuid():
        return "the daemon does not run as root"
    held = re.search(rb"CapEff:\s*(\w+)", tree.read("/proc/self/status"))
    if missing := [f"CAP_{name}" for name, bit in _CAPABILITIES.items() if held and not int(held[1], 16) >> bit & 1]:
        return f"the daemon lacks {', '.join(missing)}"
    errors = []

    def try_mounts() -> None:
        try:
            unshare_mounts()
            cover("/proc")
        except OSError as error:
            errors.append(f"the daemon cannot create a mount namespace ({error.strerror})")

    # The namespace belongs to the thread and ends with it, so the thread must not come from a pool.
    (thread := threading.Thread(target=try_mounts)).start()
    thread.join()
    return "".join(errors)


def account_of(user: str | None, settings: AccountSettings, offer: AccountOffer | None = None) -> Account | None:
    """Return the account for a job with this `user`, or None for the daemon's own. Raises NoAccount.

    With an `offer`, this may create the account.
    """
    if user is None:
        entry = _entry(settings.run_as) if settings.run_as else None
        return None if entry is None or entry.pw_uid == os.geteuid() else _unprivileged(entry)
    if offer is not None and offer.rank == "first":
        return _created_account(user, offer.uid, settings)
    try:
        return _own_account(user, settings)
    except NoAccount as own:
        if offer is not None and (offer.rank == "after_own" or not settings.fallback_account):
            return _created_account(user, offer.uid, settings)
        if not settings.fallback_account:
            raise
        try:
            return fallback_account(settings)
        except NoAccount as shared:
            raise NoAccount(f"{own}, and for the fallback, {shared}") from None


def facts_of(user: str, settings: AccountSettings) -> AccountFacts:
    """Describe the accounts that this host has for a user. It creates none."""
    facts = AccountFacts(is_name_taken=is_name_taken(user), creation_problem=new_accounts.missing_tool())
    try:
        account = account_of(user, settings)
    except NoAccount as error:
        return replace(facts, problem=str(error))
    assert account is not None
    if account.name == settings.fallback_account:
        return replace(facts, fallback=account.name)
    return replace(facts, has_own=True)


def is_name_taken(user: str) -> bool:
    try:
        _entry(user)
    except NoAccount:
        return False
    return True


def _own_account(user: str, settings: AccountSettings) -> Account:
    if is_derived_name(user):
        raise NoAccount(f"{user} is not linked to a Unix account (gpulayer cluster link-person)")
    entry = _entry(user)
    if entry.pw_uid < _first_regular("UID_MIN") or entry.pw_uid == _NOBODY:
        raise NoAccount(f"{user} is a system account")
    if new_accounts.is_created(entry):
        raise NoAccount(f"{user} is the account of another person")
    return _of_a_user(entry, settings)


def _created_account(user: str, uid: int, settings: AccountSettings) -> Account:
    if not uid:
        raise NoAccount(f"the cluster has no uid left for a new account ({_OTHER_RANGE})")
    try:
        account = _of_a_user(new_accounts.provide(user, uid), settings)
    except new_accounts.UidInUse as error:
        raise UidTaken(f"{error} ({_OTHER_RANGE})") from None
    except new_accounts.NotCreated as error:
        raise NoAccount(str(error)) from None
    if not settings.fallback_account:
        return account
    # They are added for each job, so that a later change of the fallback's groups reaches everybody.
    groups = {*account.groups, *fallback_account(settings).groups}
    return account._replace(groups=tuple(sorted(groups)))


def fallback_account(settings: AccountSettings) -> Account:
    """Raises NoAccount."""
    return _of_a_user(_entry(settings.fallback_account), settings)


def _entry(name: str) -> pwd.struct_passwd:
    with suppress(KeyError, ValueError, OSError):
        # Some directories ignore case, which would give two users one account.
        if (entry := pwd.getpwnam(name)).pw_name == name:
            return entry
    raise NoAccount(f"there is no Unix account {name}")


def _of_a_user(entry: pwd.struct_passwd, settings: AccountSettings) -> Account:
    """Keep users out of the account that holds the secrets of administrators' jobs."""
    with suppress(KeyError):
        if settings.run_as and pwd.getpwnam(settings.run_as).pw_uid == entry.pw_uid:
            raise NoAccount(f"{entry.pw_name} is the run_as account")
    return _unprivileged(entry)


def _unprivileged(entry: pwd.struct_passwd) -> Account:
    name = entry.pw_name
    uid = entry.pw_uid
    gid = entry.pw_gid
    if uid <= 0 or uid == os.geteuid():
        raise NoAccount(f"{name} has the uid of root or of the daemon")
    privileged = {0, -1, os.getegid(), *_ids_of(PRIVILEGED_GROUPS)}
    if gid in privileged:
        raise NoAccount(f"the primary group of {name} is privileged")
    first = _first_regular("GID_MIN")
    shared = _ids_of(SHARED_GROUPS)
    groups = {each for each in os.getgrouplist(name, gid) if each >= first or each in shared} - privileged
    home = ""
    with suppress(OSError):
        home = entry.pw_dir if os.stat(entry.pw_dir).st_uid == uid else ""
    return Account(name, uid, gid, tuple(sorted({gid, *groups})), home, entry.pw_shell or "/bin/sh")


def _ids_of(groups: frozenset[str]) -> set[int]:
    found = set()
    for name in groups:
        with suppress(KeyError):
            found.add(grp.getgrnam(name).gr_gid)
    return found


def _first_regular(setting: str) -> int:
    """Return UID_MIN or GID_MIN of login.defs(5)."""
    found = re.search(rf"(?m)^[ \t]*{setting}\s+([0-9]{{1,10}})\s*$".encode(), tree.read("/etc/login.defs"))
    return int(found[1]) if found else FIRST_REGULAR_ID
