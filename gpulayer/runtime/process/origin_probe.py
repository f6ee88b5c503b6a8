"""Find out whether this node has the account, the directory and the program of a shell that calls `gpulayer run`."""

import os
import subprocess
from functools import partial
from typing import Any

import trio

from gpulayer.model.jobs.run.origin import MARKER_PREFIX
from gpulayer.runtime.process.account_lookup import NoAccount
from gpulayer.runtime.process.node_accounts import NodeAccounts
from gpulayer.runtime.process.start.environment import with_user
from gpulayer.shim import linux
from gpulayer.shim.account import Account
from gpulayer.wire.api.origins import Lack, SurveyBody

# An automounter may have to mount the home first.
SECONDS_MAX = 3.0
# The most threads that a dead file system may hold, for each kind of check.
_stat_threads = trio.CapacityLimiter(4)
_shell_threads = trio.CapacityLimiter(4)
_NO_DIRECTORY = 3
_SCRIPT = f'test -e "$0" || exit {_NO_DIRECTORY}; for program; do test -x "$program" || exit 1; done'


async def own_account(accounts: NodeAccounts, user: str | None, uid: int) -> Account | None:
    """Return the account of the user's jobs on this node. Raises NoAccount unless it has the client's uid."""
    try:
        account = await accounts.find(user)
    except NoAccount as error:
        raise NoAccount(f"has no account for the job: {error}") from None
    used = os.geteuid() if account is None else account.uid
    if used != uid:
        name = _daemons_name() if account is None else account.name
        raise NoAccount(f"would run the job as {name} (uid {used}), and not as you (uid {uid})")
    return account


def _daemons_name() -> str:
    return with_user({}).get("USER", "its daemon")


def is_same_host(boot_id: str) -> bool:
    return boot_id == linux.boot_id()


async def find_lack(survey: SurveyBody, account: Account | None) -> tuple[Lack, str] | None:
    """Return what this node lacks, with a reason that can follow its name. `account` is the job's."""
    with trio.move_on_after(SECONDS_MAX):
        if is_same_host(survey.boot_id):
            compare = partial(_has_same_inode, survey)
            if await trio.to_thread.run_sync(compare, limiter=_stat_threads, abandon_on_cancel=True):
                return None
        if survey.marker is None:
            return "directory", "does not see this directory"
        look = partial(_look_as, account, survey)
        return await trio.to_thread.run_sync(look, limiter=_shell_threads, abandon_on_cancel=True)
    return "response", f"could not look at this directory within {SECONDS_MAX:g}s"


def _has_same_inode(survey: SurveyBody) -> bool:
    """This proves it only under one kernel: two clones of a disk image have the same numbers."""
    try:
        found = os.stat(survey.directory)
    except OSError, ValueError:
        return False  # also for root below a home with root_squash, where the marker decides
    return survey.inode == f"{found.st_dev}:{found.st_ino}"


def _look_as(account: Account | None, survey: SurveyBody) -> tuple[Lack, str] | None:
    marker = os.path.join(survey.directory, f"{MARKER_PREFIX}{survey.marker}")
    switch: dict[str, Any] = {}
    if account is not None:
        switch = {"user": account.uid, "group": account.gid, "extra_groups": account.groups}
    try:
        done = subprocess.run(
            ["/bin/sh", "-c", _SCRIPT, marker, *survey.programs],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            cwd="/",
            env={},
            start_new_session=True,
            timeout=SECONDS_MAX,
            **switch,
        )
    except OSError, ValueError, subprocess.TimeoutExpired:
        return "response", "could not look at this directory"
    if done.returncode == _NO_DIRECTORY:
        return "directory", "does not see this directory"
    if done.returncode != 0:
        return "program", "lacks the program or its interpreter"
    if survey.machine != os.uname().machine:
        return "program", f"cannot run programs for {survey.machine}"
    return None
