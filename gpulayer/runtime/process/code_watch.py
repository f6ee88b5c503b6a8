"""Compare the code of a job that is still waiting with its record, under the job's account."""

import os
from contextlib import suppress
from functools import partial

import msgspec
import trio

from gpulayer.files.jobs.code_check import Verdict, check_code
from gpulayer.files.jobs.code_record import SECONDS_MAX, Record
from gpulayer.model.jobs.run.code import Code
from gpulayer.runtime.process.account_lookup import NoAccount
from gpulayer.runtime.process.children import ask_child
from gpulayer.runtime.process.node_accounts import NodeAccounts
from gpulayer.runtime.storage.origin_store import OriginStore

# The most threads that a dead file system may hold. They are not those with which jobs start.
_threads = trio.CapacityLimiter(4)


async def hold_text(
    accounts: NodeAccounts,
    origins: OriginStore,
    user: str | None,
    origin: str,
    code: Code,
    writing_utc: tuple[float, float] | None,
) -> str | None:
    """Return why the job is to be held, or an empty string. Return None if that is unknown."""
    with suppress(NoAccount, OSError, ValueError), trio.move_on_after(2 * SECONDS_MAX):
        account = await accounts.find(user)
        shell = await trio.to_thread.run_sync(origins.read, os.geteuid() if account is None else account.uid, origin)
        if shell is None:
            return None
        if account is None:
            check = partial(check_code, Record(code, shell.fingerprints, writing_utc), "", shell.variables)
            verdict = await trio.to_thread.run_sync(check, limiter=_threads, abandon_on_cancel=True)
        else:
            request = {
                "action": "check",
                "code": msgspec.to_builtins(code),
                "fingerprints": shell.fingerprints,
                "writing_utc": writing_utc,
                "name": "",
                "variables": shell.variables,
                "umask": shell.umask,
                "account": account._asdict(),
                "sandbox": str(await trio.to_thread.run_sync(origins.empty_sandbox)),
            }
            verdict = msgspec.convert(await ask_child("code", request), Verdict)
        return None if verdict.problem else verdict.hold_text
    return None
