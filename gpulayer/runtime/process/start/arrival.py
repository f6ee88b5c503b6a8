"""Fetch an attempt's inputs and checkpoint before it takes its GPUs (core/cluster/jobs/gates.py)."""

from functools import partial

import trio

from gpulayer.core.cluster.commands import FilesArrived
from gpulayer.core.replica.messages import Order
from gpulayer.model.reasons.checkpoints import RESTORING
from gpulayer.model.reasons.reason import Reason
from gpulayer.runtime.process.attempt_context import AttemptContext
from gpulayer.runtime.process.start.gate import POLL_SECONDS, REPORT_AGAIN_SECONDS
from gpulayer.runtime.process.start.inputs import fetch_inputs


async def await_files(context: AttemptContext, order: Order, run: int) -> Reason | None:
    """Return why the run cannot start, or None."""
    if not order.assignment.awaits_files:
        return None
    return await context.until_stopped(run, partial(_fetch, context, order, run), "its files were being fetched")


async def _fetch(context: AttemptContext, order: Order, run: int) -> Reason | None:
    id = context.id
    if order.spec.inputs and (failure := await fetch_inputs(context, order.spec, run, None, [])):
        return failure
    own = order.assignment
    if own.checkpoints and context.sources.checkpoints is not None:
        fetch = partial(context.sources.checkpoints.fetch, own.replica, own.checkpoints, own.first_rank_source)
        await context.with_progress(run, RESTORING.reason("fetching its checkpoint"), fetch)
    pause = POLL_SECONDS[0]
    report_at = 0.0
    while (latest := context.cluster.order(id)) is None or latest.assignment.awaits_files:
        if latest is not None and trio.current_time() >= report_at:
            context.cluster.report(FilesArrived(job=id.replica.job, replica=id.replica.index, attempt=id.attempt))
            report_at = trio.current_time() + REPORT_AGAIN_SECONDS
        await trio.sleep(pause)
        pause = min(pause * 1.3, POLL_SECONDS[1])
    return None
