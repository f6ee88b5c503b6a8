"""Decide which runs share a kept directory (storage/kept_directories.py), and let a run write to it."""

import hashlib
import os
from pathlib import Path

from gpulayer.core.replica.messages import Order
from gpulayer.runtime.process.attempt_context import AttemptContext


def owner_of(context: AttemptContext, order: Order) -> tuple[object, ...]:
    """Return the owner and account. Every key includes them, because a kept directory holds code."""
    account = context.runs_as.account
    uid = None if account is None else account.uid
    whose = order.owner, order.spec.requirements.user, uid
    return (*whose, "agent") if order.is_of_agent else whose


def directory_key(whose: tuple[object, ...], *what: object) -> str:
    """Return the key in a directory's name. After a change to its parts, no run finds the existing directories."""
    return hashlib.sha256(repr((whose, *what)).encode()).hexdigest()[:32]


def give_to_job(context: AttemptContext, order: Order, path: Path) -> None:
    """Let the job write to a path inside a kept directory. Blocks, and follows a symlink."""
    account = context.runs_as.account
    if account is not None:
        os.chown(path, account.uid, account.gid)
    elif order.spec.image is not None:
        # The image's user is unknown here, and the kept directory above keeps the host's users out.
        path.chmod(0o777)
