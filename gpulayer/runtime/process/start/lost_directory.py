"""Keep a stateful replica from starting without its directory (P18).

For example, a host reboots, and the disk with its `sandboxes` is not mounted. The replica then waits until the
directory is back. A load or `job move --empty` ends the wait too, because it replaces the instance.
"""

import os
from contextlib import suppress
from pathlib import Path

import trio

from gpulayer.core.replica.messages import Order, StartDelayed, StartRefused
from gpulayer.files.atomic import atomic_write
from gpulayer.model.ids import AttemptId
from gpulayer.model.jobs.files.directories import resumed_sandbox
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.service_files import files_lost
from gpulayer.model.state.hosts import works_elsewhere
from gpulayer.runtime.process.attempt_context import AttemptContext
from gpulayer.runtime.process.sandbox.inherited_directories import holder_of
from gpulayer.runtime.storage.removal import usage_below

POLL_SECONDS = 1.0
_INODE = "directory.inode"


def note_directory(sandbox: Path, spec: JobSpec) -> None:
    """Record which directory a ready replica works in. A mount point has another inode than the disk on it. Blocks."""
    holder = holder_of(sandbox)
    with suppress(OSError):
        atomic_write(holder / _INODE, b"%d" % _directory_of(holder, spec).stat().st_ino)


async def lost_directory(context: AttemptContext, order: Order) -> Path | None:
    """Return the directory on this node that the instance must start with, if it is missing."""
    own = order.assignment
    holder = resumed_sandbox(own.load) or AttemptId(own.replica, own.directory_attempt)
    if not order.spec.stateful or (holder == context.id and own.gate == "closed"):
        return None
    sandbox = holder_of(context.host.sandboxes.path(holder))
    is_there = await trio.to_thread.run_sync(_is_there, sandbox, order.spec, abandon_on_cancel=True)
    return None if is_there else _directory_of(sandbox, order.spec)


def _directory_of(holder: Path, spec: JobSpec) -> Path:
    return holder / "work" / (spec.workdir or "" if works_elsewhere(spec) else "")


def _is_there(holder: Path, spec: JobSpec) -> bool:
    directory = _directory_of(holder, spec)
    if not os.path.isdir(directory):
        return works_elsewhere(spec)  # a missing --workdir fails the start
    with suppress(OSError, ValueError), os.scandir(directory) as entries:
        return any(entries) or int((holder / _INODE).read_bytes()) == directory.stat().st_ino
    return True


async def await_lost_directory(context: AttemptContext, order: Order, run: int) -> Reason | StartRefused | None:
    """Return why the run cannot start, or None."""
    if (path := await lost_directory(context, order)) is None:
        return None
    name = f"{order.job_name}.{order.assignment.replica.index}"
    # An update may have sent a resumed replica to a node that has never had the files.
    sandbox = resumed_sandbox(order.assignment.load)
    resumed = None if sandbox is None else sandbox.replica.job
    why = files_lost(name, host=context.node.name, path=str(path), resumed=resumed)
    if order.assignment.gate != "closed":
        # The records of its runs may return with the directory, so it is a new attempt that waits.
        return StartRefused(run=run, reason=why)

    async def usage_if_back() -> tuple[int, int] | None:
        is_lost = await lost_directory(context, order) is not None
        return None if is_lost else await trio.to_thread.run_sync(usage_below, [path])

    async def wait() -> None:
        context.emit(StartDelayed(run=run, reason=why))
        before = None
        # Somebody may still be copying it back.
        while (usage := await usage_if_back()) is None or usage != before:
            before = usage
            await trio.sleep(POLL_SECONDS)
        context.emit(StartDelayed(run=run, reason=None))

    return await context.until_stopped(run, wait, "its directory was missing")
