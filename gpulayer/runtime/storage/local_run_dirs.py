"""Create and clean up the private data directory of each local run, `<data-dir>/local/<random>`.

The run's node holds the directory's lock (data_dir.py) and removes the directory when it exits. A killed node leaves
the directory behind, and its tethered shims exit by themselves. The command that started the node then cleans up or, if
it is gone too, the next local run does. Each of them first moves the job's files out (local_results.py). All functions
block.
"""

import errno
import fcntl
import os
import secrets
import shutil
import signal
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

from gpulayer.model.errors import StorageFailed
from gpulayer.runtime.process import orphans
from gpulayer.runtime.process.adoption import OnDisk, number
from gpulayer.runtime.process.sandbox.sandboxes import Sandboxes
from gpulayer.runtime.process.shim_link import ShimProcess, kill_shim_and_tree, lock_holders
from gpulayer.runtime.storage.data_dir import DataDir, open_data_dir
from gpulayer.runtime.storage.local_results import keep_results
from gpulayer.shim import tree
from gpulayer.shim.linux import boot_id

NAME = "local"
# Time beyond the job's grace period for a shim to notice that its run is gone, and to exit.
END_SECONDS = 10.0
# The grace period for a dead shim's orphans, whose output nothing reads.
ORPHAN_GRACE_SECONDS = 3.0
POLL_SECONDS = 0.05


def open_private_dir(data_dir: Path) -> DataDir:
    """Create and lock a new directory. Raises StorageFailed or Refused."""
    parent = data_dir / NAME
    try:
        parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with _parent_locked(parent):
            path = parent / secrets.token_hex(4)
            try:
                return open_data_dir(path)
            except BaseException:
                remove(path)
                raise
    except OSError as error:
        raise StorageFailed(
            f"cannot create a directory for this run in {parent}: {error.strerror or error}",
            hint="free up disk space, or choose another directory with --data-dir"
            if error.errno in (errno.ENOSPC, errno.EDQUOT)
            else "choose a writable directory with --data-dir",
        ) from error


def remove_leftovers(data_dir: Path) -> None:
    """Kill the processes and remove the directories of local runs whose node was killed.

    A directory with a live shim is left for a later run, because that shim is still stopping its run.
    """
    parent = data_dir / NAME
    with suppress(OSError):
        for path in sorted(parent.iterdir()):
            lock_fd = _abandoned(path)
            if lock_fd is None:
                continue
            try:
                if not lock_holders(path / "sandboxes") and not end_runs(path):
                    with suppress(OSError):  # a later run tries again
                        remove_all_but_results(path)
            finally:
                os.close(lock_fd)


def end_runs(path: Path, *, at_once: Callable[[], bool] = lambda: False) -> list[tree.ProcessStat]:
    """Stop all runs in the directory, remove their cgroups, and return the processes that could not be killed.

    Each run gets its job's grace period, unless `at_once`, which is polled, returns True.
    """
    on_disk = _sandboxes(path)
    end_shims(path, at_once=at_once)
    left = []
    for each in on_disk:
        if each.is_of_boot(boot_id()):
            grace_seconds = 0.0 if at_once() else ORPHAN_GRACE_SECONDS
            left += orphans.end(each.leftovers(), signal_number=signal.SIGTERM, grace_seconds=grace_seconds)
        if each.cgroup is not None:
            tree.remove_cgroup(each.cgroup)
            with suppress(OSError):
                os.rmdir(os.path.dirname(each.cgroup))
    return left


def end_shims(path: Path, *, at_once: Callable[[], bool] = lambda: False) -> int:
    """Stop the shims that hold locks in this directory, with their runs, and return how many were asked to stop."""
    stop_seconds = [_stop_seconds_max(each.content) for each in _sandboxes(path)]
    deadline = time.monotonic() + max(stop_seconds, default=0.0) + END_SECONDS
    signalled: set[ShimProcess] = set()
    while holders := lock_holders(path / "sandboxes"):
        is_over = time.monotonic() >= deadline
        for holder in holders:
            if is_over or at_once():
                kill_shim_and_tree(holder.shim)
            elif holder.shim not in signalled:
                signalled.add(holder.shim)
                _ask_to_end(holder.shim)
        if is_over:
            break
        time.sleep(POLL_SECONDS)
    return len(signalled)


def _stop_seconds_max(content: Mapping[str, object]) -> float:
    """Return how long the shim with this attempt.json spares its run, which may be writing a save."""
    save = content.get("save")
    save_seconds = number(save.get("seconds_max"), 0.0) if isinstance(save, dict) else 0.0
    return max(number(content.get("stop_grace_seconds"), 0.0), save_seconds)


def remove_all_but_results(path: Path) -> bool:
    """Return whether the run's directory is gone. Raises OSError, and removes nothing, if its results cannot move."""
    keep_results(path)
    return remove(path)


def remove(path: Path) -> bool:
    """Remove the directory tree, even where a run has dropped its permissions. Return whether it is gone."""
    shutil.rmtree(path, ignore_errors=True)
    if path.exists():
        for directory, below, _ in os.walk(path):
            for name in below:
                # A symlink could point to someone else's directory.
                if not os.path.islink(inside := os.path.join(directory, name)):
                    with suppress(OSError):
                        os.chmod(inside, 0o700)
        shutil.rmtree(path, ignore_errors=True)
    return not path.exists()


@contextmanager
def _parent_locked(parent: Path) -> Iterator[None]:
    """Serialize creation and cleanup, because a new directory looks abandoned until it is locked. Raises OSError."""
    fd = os.open(parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX)
        yield
    finally:
        os.close(fd)


def _abandoned(path: Path) -> int | None:
    """Lock an abandoned directory and return the descriptor, or None if another process holds the lock."""
    try:
        with _parent_locked(path.parent):
            fd = os.open(path / "lock", os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
            try:
                fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
                return fd
            except OSError:
                os.close(fd)
                return None
    except OSError:
        return None  # not a directory, or another user's


def _sandboxes(path: Path) -> list[OnDisk]:
    sandboxes = Sandboxes(path)
    return [
        OnDisk(
            attempt=attempt,
            content=sandboxes.read_attempt(attempt) or {},
            shim=None,
            is_certain=False,
            records=sandboxes.runs(attempt),
        )
        for attempt in sandboxes.attempts()
    ]


def _ask_to_end(shim: ShimProcess) -> None:
    stat = tree.process_stat(shim.pid)
    if stat is not None and stat.start_time == shim.start_time:
        tree.signal_process(stat, signal.SIGTERM)
