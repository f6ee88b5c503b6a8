"""Give every attempt of a job with a checkpoint the same working directory, so that stored paths stay valid. Blocks.

A link is not enough, because Lightning and `getcwd` resolve it. The sandbox's work/ is therefore mounted at MOUNTED, in
the run's container or in a mount namespace of its own.

A daemon that may not mount moves the directory instead, for as long as the attempt runs. Its path then depends on that
of the data directory:

    checkpoints/running/KEY/         the working directory
    checkpoints/running/KEY.owner    a link to the sandbox; made first and removed last
    sandboxes/ATTEMPT/work           a link to the working directory

The links are absolute, but only their last parts count, because the data directory may have moved since a crash.
"""

import functools
import json
import os
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from gpulayer.files.atomic import sync_directory
from gpulayer.files.transfers.tree_copy import Alias
from gpulayer.runtime.storage.removal import remove_tree
from gpulayer.shim import mounts

MOUNTED = "/run/gpulayer-job"
# Lightning writes each save to $TMPDIR and then moves it, which is atomic only within one mount.
TEMPORARY = ".tmp"
_OWNER = ".owner"
_moving = threading.RLock()


@functools.cache
def can_mount() -> bool:
    """Try the mount in a thread, whose namespace ends with it. Root may lack the right, as in most containers."""
    results: list[bool] = []

    def attempt() -> None:
        with suppress(OSError):
            mounts.unshare_mounts()
            os.makedirs(MOUNTED, 0o755, exist_ok=True)
            mounts.bind(MOUNTED, MOUNTED)
            results.append(True)

    thread = threading.Thread(target=attempt)
    thread.start()
    thread.join()
    return bool(results)


def moved_work(sandbox: Path) -> Path | None:
    """Return the sandbox's working directory if it is outside the sandbox now."""
    with suppress(OSError):
        target = (sandbox / "work").readlink()
        running = _running(sandbox.parent.parent)
        if target.parent.parts[-2:] == running.parts[-2:]:
            return running / target.name
    return None


def alias_of(sandbox: Path) -> Alias | None:
    """Return how a copy of the sandbox's files translates the paths that its job has seen."""
    try:
        seen_as = json.loads((sandbox / "attempt.json").read_bytes()).get("work_path")
    except OSError, ValueError, AttributeError, RecursionError:
        return None
    root = os.path.realpath(sandbox / "work")
    temporary = f"{root}/{TEMPORARY}" if seen_as == MOUNTED else ""
    return Alias(seen_as, root, temporary) if isinstance(seen_as, str) else None


def move_out(sandbox: Path, key: str, is_live: Callable[[str], bool]) -> Path | None:
    """Move a sandbox's working directory to the path of `key`, and return that. Idempotent; raises OSError.

    Return None if another sandbox, for whose name `is_live` holds, has that path.
    """
    work = _running(sandbox.parent.parent) / key
    owner = Path(f"{work}{_OWNER}")
    with _moving:
        if (sandbox / "work").resolve() == work.resolve() and work.is_dir():
            return work
        if owner.is_symlink() and _sandbox_of(owner) != sandbox and is_live(_sandbox_of(owner).name):
            return None
        _move_back(owner)
        sandbox.parent.mkdir(mode=0o700, exist_ok=True)
        for directory in (work.parent.parent, work.parent, sandbox, sandbox / "work"):
            directory.mkdir(mode=0o700, exist_ok=True)
        sync_directory(sandbox.parent)
        owner.symlink_to(sandbox)
        (sandbox / "work").rename(work)
        (sandbox / "work").symlink_to(work)
    return work


def move_back(sandbox: Path) -> None:
    """Return the working directory to a sandbox whose attempt is over. Raises OSError."""
    with _moving:
        if (work := moved_work(sandbox)) is not None:
            _move_back(Path(f"{work}{_OWNER}"))


def move_back_abandoned(data_dir: Path, is_live: Callable[[str], bool]) -> None:
    """Finish what a crash has interrupted, for every sandbox that is not live. Raises OSError."""
    with _moving:
        for owner in _running(data_dir).glob(f"*{_OWNER}"):
            sandbox = _sandbox_of(owner)
            if not is_live(sandbox.name) and not (sandbox / "shim.json").exists():
                _move_back(owner)


def _move_back(owner: Path) -> None:
    if not owner.is_symlink():
        return
    sandbox = _sandbox_of(owner)
    work = owner.with_suffix("")
    if (sandbox / "work").is_symlink():
        (sandbox / "work").unlink()
    if sandbox.is_dir():
        with suppress(FileNotFoundError):
            work.rename(sandbox / "work")
    else:
        remove_tree(work)
    owner.unlink()


def _sandbox_of(owner: Path) -> Path:
    data_dir = owner.parents[2]
    return data_dir.joinpath(*owner.readlink().parts[-2:])


def _running(data_dir: Path) -> Path:
    return data_dir / "checkpoints" / "running"
