"""Let a service's later attempts work in the directory of an earlier one on the same node. Blocks.

The directory never moves, because virtual environments hold its path. For example, after attempts 1, 2 and 3:

    sandboxes/JOB.0.1/work/    the directory. This sandbox is its *holder*, and has the markers of its bundle and setup.
    sandboxes/JOB.0.1/heir     a link to JOB.0.3, the sandbox that has used the directory last
    sandboxes/JOB.0.2/work     a link to the directory; this sandbox has only its logs
    sandboxes/JOB.0.3/work     likewise

The cluster names a directory by its *owner* (model/jobs/files/directories.py), and the owner's size includes it. That
is the holder, until another job resumes the service:

    sandboxes/NEW.0.1/work     a link to the directory
    sandboxes/JOB.0.1/owner    a link to NEW.0.1. The holder is now a part of that sandbox, and goes only with it.
"""

import os
import re
from contextlib import suppress
from pathlib import Path

from gpulayer.files.atomic import sync_directory

_SANDBOX = r"j-[a-z0-9]+\.[0-9]+\.[0-9]+"
_WORK_LINK = re.compile(rf"\.\./({_SANDBOX})/work")
_SANDBOX_LINK = re.compile(rf"\.\./({_SANDBOX})")


def holder_of(sandbox: Path) -> Path:
    """Return the sandbox that has this one's working directory, which is usually the sandbox itself."""
    return _linked(sandbox, "work", _WORK_LINK) or sandbox


def heir_of(holder: Path) -> Path | None:
    """Return the later sandbox that has last worked in this one's directory."""
    return _linked(holder, "heir", _SANDBOX_LINK)


def owner_of(sandbox: Path) -> Path:
    """Return the sandbox by which the cluster knows this one's working directory."""
    holder = holder_of(sandbox)
    return later_owner_of(holder) or holder


def later_owner_of(holder: Path) -> Path | None:
    """Return the sandbox of the job that has resumed the service in this one's directory."""
    owner = _linked(holder, "owner", _SANDBOX_LINK)
    return owner if owner is not None and owner != holder and owner.is_dir() else None


def is_handed_on(sandbox: Path) -> bool:
    """Return whether the sandbox's files belong to another sandbox."""
    return owner_of(sandbox) != sandbox


def owning_job(sandbox: Path) -> str:
    return owner_of(sandbox).name.partition(".")[0]


def take_over(sandbox: Path, holder: Path) -> None:
    """Make the holder's directory the sandbox's working directory, durably. Idempotent; raises OSError."""
    _link(holder, "heir", sandbox)
    with suppress(FileExistsError):
        (sandbox / "work").symlink_to(f"../{holder.name}/work")


def become_owner(sandbox: Path) -> None:
    """Make the sandbox the owner of its working directory, durably. Raises OSError."""
    if is_handed_on(sandbox):
        _link(holder_of(sandbox), "owner", sandbox)


def _link(holder: Path, name: str, sandbox: Path) -> None:
    staged = holder / f"{name}.new"
    staged.unlink(missing_ok=True)
    staged.symlink_to(f"../{sandbox.name}")
    staged.rename(holder / name)
    sync_directory(holder)


def _linked(sandbox: Path, name: str, pattern: re.Pattern[str]) -> Path | None:
    try:
        found = pattern.fullmatch(os.readlink(sandbox / name))
    except OSError:
        return None
    return None if found is None else sandbox.with_name(found[1])
