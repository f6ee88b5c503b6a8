"""Give a sandbox to its job's account, and later find and enter that account. Blocks."""

import json
import os
from pathlib import Path

from gpulayer.runtime.process.account_lookup import is_root
from gpulayer.shim.account import Account, enter, parse_account
from gpulayer.system.imports import finish_imports


def hand_over(sandbox: Path, account: Account) -> None:
    """Give the account the sandbox's work/ and tmp/. It cannot replace either, because it never sees the sandbox."""
    (sandbox / "tmp").mkdir(mode=0o700, exist_ok=True)
    for name in ("work", "tmp"):
        os.chown(sandbox / name, account.uid, account.gid)


def give_tree(tree: Path, account: Account | None) -> None:
    """Give the account a directory that it cannot reach yet."""
    if account is None:
        return
    for parent, folders, files in os.walk(tree):
        for name in (".", *folders, *files):
            os.lchown(f"{parent}/{name}", account.uid, account.gid)


def account_in(sandbox: Path) -> Account | None:
    """Return the account that the sandbox's job ran as, or None for the daemon's. Raises ValueError if unknown."""
    try:
        return parse_account(json.loads((sandbox / "attempt.json").read_bytes()).get("account"))
    except OSError, AttributeError, RecursionError:
        raise ValueError("attempt.json is missing or damaged") from None


def is_of_another(sandbox: Path, user: str | None) -> bool:
    """Return whether the sandbox is recorded as somebody else's. Without a record, nothing can enter it anyway."""
    try:
        return bool(json.loads((sandbox / "attempt.json").read_bytes()).get("user") != user)
    except OSError, ValueError, AttributeError, RecursionError:
        return False


def is_of_root(sandbox: Path) -> bool:
    """Return whether the sandbox's job ran as root. Without a record, nothing can enter it anyway."""
    try:
        return is_root() and account_in(sandbox) is None
    except ValueError:
        return False


def enter_sandbox(sandbox: Path) -> None:
    """Make this process see and own what the sandbox's job does. After an OSError or a ValueError, it must exit."""
    if (account := account_in(sandbox)) is None:
        raise ValueError("attempt.json names no account")
    enter_account(account, str(sandbox))


def enter_account(account: Account, sandbox: str) -> None:
    """Become the account permanently. After an OSError, this process must exit."""
    finish_imports()
    enter(account, sandbox)
