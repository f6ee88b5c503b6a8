"""Keep a stateful replica from starting without its directory (P18).

For example, a host reboots, and the disk with its `sandboxes` is not mounted. The replica then waits until the
directory is back. A load or `job move --empty` ends the wait too, because it replaces the instance.
"""

from __future__ import annotations

from pathlib import Path

import trio

from gpulayer.core.replica.messages import Order, StartDelayed, StartRefused
from gpulayer.model.ids import AttemptId
from gpulayer.model.jobs.directories import resumed_sandbox
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.service_files import files_lost
from gpulayer.model.state.hosts import works_elsewhere
from gpulayer.runtime.process.attempt_context import AttemptContext
from gpulayer.runtime.storage.removal import usage_below

POLL_SECONDS = 1.0


async def lost_directory(context: AttemptContext, order: Order) -> Path | None:
    """Return the directory on this node that the instance must start with, if it is missing."""
    own = order.assignment
    if not order.spec.stateful or works_elsewhere(order.spec):
        return None
    holder = resumed_sandbox(own.load) or AttemptId(own.replica, own.directory_attempt)
    is_new = holder == context.id and own.gate == "closed"
    path = context.host.sandboxes.work(holder)
    return None if is_new or await trio.to_thread.run_sync(path.is_dir) else path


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

    async def wait() -> None:
        context.emit(StartDelayed(run=run, reason=why))
        before = None
        # Somebody may still be copying it back.
        while (usage := await trio.to_thread.run_sync(_usage_of, path)) is None or usage != before:
            before = usage
            await trio.sleep(POLL_SECONDS)
        context.emit(StartDelayed(run=run, reason=None))

    return await context.until_stopped(run, wait, "its directory was missing")


def _usage_of(path: Path) -> tuple[int, int] | None:
    return usage_below([path.parent]) if path.is_dir() else None
