"""Restore an attempt's checkpoint, and hold its command back until its gate is open (core/cluster/gates.py)."""

from __future__ import annotations

import math
from functools import partial

import trio

from gpulayer.core.cluster.commands import ReplicaPrepared
from gpulayer.core.replica.messages import Order, StartDelayed
from gpulayer.model.jobs.replica import Reason
from gpulayer.runtime.checkpoints.restore import Report
from gpulayer.runtime.process.attempt_context import AttemptContext
from gpulayer.runtime.process.run_bundle import kept_files

REPORT_AGAIN_SECONDS = 2.0
# The pause grows from the time of a commit to that of a slow peer's setup.
POLL_SECONDS = (0.003, 0.1)


async def pass_gate(context: AttemptContext, order: Order, run: int, notes: list[str]) -> Reason | None:
    """Return why the run cannot start, or None. Adds lines for the replica's log to `notes`."""
    if order.assignment.gate == "open":
        return None
    return await context.until_stopped(run, partial(_pass, context, order, run, notes), "it was being prepared")


async def _pass(context: AttemptContext, order: Order, run: int, notes: list[str]) -> Reason | None:
    services = context.services
    id = context.id
    account = context.runs_as.account
    restored = Report(notes)
    if order.spec.checkpoint is not None and services.checkpoints is not None:
        restoring = Reason(code="restoring", text="restoring its checkpoint")
        if order.assignment.checkpoints:
            context.emit(StartDelayed(run=run, reason=restoring))
            await services.checkpoints.wait_for_first_rank(order)
            order = services.order(id) or order  # a final copy may have been made since the run began
        owner = None if account is None else (account.uid, account.gid)
        restore = partial(services.checkpoints.restore, order, owner, restored)
        if failure := await context.with_progress(run, restoring, restore):
            return failure
    if order.assignment.gang is not None:
        waiting = Reason(code="waiting_for_ranks", text="prepared; waiting for the other ranks")
        context.emit(StartDelayed(run=run, reason=waiting))
    kept = await trio.to_thread.run_sync(kept_files, context.directory) if order.assignment.inherits else ()
    if kept:
        notes.append(
            f"warning: the bundle has not replaced {', '.join(map(repr, kept))}, which the service had changed"
        )
    prepared = ReplicaPrepared(
        job=id.replica.job, replica=id.replica.index, attempt=id.attempt, set_aside=restored.set_aside, kept_files=kept
    )
    pause = POLL_SECONDS[0]
    report_at = 0.0
    limit = order.spec.start_timeout_seconds
    deadline = trio.current_time() + (limit or math.inf)
    while (latest := services.order(id)) is None or latest.assignment.gate != "open":
        if latest is not None and latest.assignment.gate == "closed" and trio.current_time() >= report_at:
            services.report(prepared)
            report_at = trio.current_time() + REPORT_AGAIN_SECONDS
        if trio.current_time() >= deadline:
            return Reason(code="never_ready", text="another rank did not start within the start timeout")
        await trio.sleep(pause)
        pause = min(pause * 1.3, POLL_SECONDS[1])
    if services.checkpoints is not None:
        await services.checkpoints.remove_superseded(order)
    return None
