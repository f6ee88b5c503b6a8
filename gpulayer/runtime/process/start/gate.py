"""Restore an attempt's checkpoint, and hold its command back until its gate is open (core/cluster/jobs/gates.py)."""

import math
from functools import partial
from pathlib import Path

import trio
from msgspec.structs import replace

from gpulayer.core.cluster.commands import ReplicaPrepared
from gpulayer.core.replica.messages import Order, StartDelayed
from gpulayer.model.jobs.files.directories import missing_files_texts
from gpulayer.model.reasons.batches import WAITING_FOR_RANKS
from gpulayer.model.reasons.checkpoints import RESTORING
from gpulayer.model.reasons.health import NEVER_READY
from gpulayer.model.reasons.reason import Reason
from gpulayer.runtime.checkpoints.restore import Report
from gpulayer.runtime.process.attempt_context import AttemptContext
from gpulayer.runtime.process.sandbox.placed_files import KEPT, UNCOPIED, saved_names

REPORT_AGAIN_SECONDS = 2.0
# The pause grows from the time of a commit to that of a slow peer's setup.
POLL_SECONDS = (0.003, 0.1)


async def pass_gate(context: AttemptContext, order: Order, run: int, notes: list[str]) -> Reason | None:
    """Return why the run cannot start, or None. Adds lines for the replica's log to `notes`."""
    if order.assignment.gate == "open":
        return None
    return await context.until_stopped(run, partial(_pass, context, order, run, notes), "it was being prepared")


async def _pass(context: AttemptContext, order: Order, run: int, notes: list[str]) -> Reason | None:
    id = context.id
    account = context.runs_as.account
    restored = Report(notes)
    if order.spec.checkpoint is not None and context.sources.checkpoints is not None:
        restoring = RESTORING.reason("restoring its checkpoint")
        if order.assignment.checkpoints:
            context.emit(StartDelayed(run=run, reason=restoring))
            await context.sources.checkpoints.wait_for_first_rank(order)
            order = context.cluster.order(id) or order  # a final copy may have been made since the run began
        owner = None if account is None else (account.uid, account.gid)
        restore = partial(context.sources.checkpoints.restore, order, owner, restored)
        if failure := await context.with_progress(run, restoring, restore):
            return failure
    if order.assignment.gang is not None:
        waiting = WAITING_FOR_RANKS.reason("prepared; waiting for the other ranks")
        context.emit(StartDelayed(run=run, reason=waiting))
    prepared = ReplicaPrepared(
        job=id.replica.job, replica=id.replica.index, attempt=id.attempt, set_aside=restored.set_aside
    )
    if order.assignment.has_earlier_files:
        prepared = await trio.to_thread.run_sync(_with_missing_files, context.directory, prepared, notes)
    pause = POLL_SECONDS[0]
    report_at = 0.0
    limit = order.spec.start_timeout_seconds
    deadline = trio.current_time() + (limit or math.inf)
    while (latest := context.cluster.order(id)) is None or latest.assignment.gate != "open":
        if latest is not None and latest.assignment.gate == "closed" and trio.current_time() >= report_at:
            context.cluster.report(prepared)
            report_at = trio.current_time() + REPORT_AGAIN_SECONDS
        if trio.current_time() >= deadline:
            return NEVER_READY.reason("another rank did not start within the start timeout")
        await trio.sleep(pause)
        pause = min(pause * 1.3, POLL_SECONDS[1])
    if context.sources.checkpoints is not None:
        await context.sources.checkpoints.remove_superseded(order)
    return None


def _with_missing_files(sandbox: Path, prepared: ReplicaPrepared, notes: list[str]) -> ReplicaPrepared:
    """Report how an inherited directory differs from what its owner may expect. Blocks."""
    kept = saved_names(sandbox, KEPT)
    uncopied = saved_names(sandbox, UNCOPIED)
    notes += [f"warning: {text}" for text in missing_files_texts(kept, uncopied)]
    return replace(prepared, kept_files=kept, uncopied_files=uncopied)
