"""Hold a stateful replica's run back after a restore of its cluster (core/cluster/services/restores.py)."""

import trio

from gpulayer.core.replica.messages import Order, StartDelayed
from gpulayer.model.reasons.reason import Reason
from gpulayer.runtime.process.attempt_context import AttemptContext

POLL_SECONDS = 0.2


async def await_restore(context: AttemptContext, order: Order, run: int) -> Reason | None:
    """Wait until the replica is known to have the right directory. Return why the run cannot start, or None."""

    def reason_to_wait() -> Reason | None:
        return (context.cluster.order(context.id) or order).assignment.restore_wait

    async def wait() -> None:
        shown = None
        while (why := reason_to_wait()) is not None:
            if why != shown:
                context.emit(StartDelayed(run=run, reason=why))
                shown = why
            await trio.sleep(POLL_SECONDS)
        context.emit(StartDelayed(run=run, reason=None))

    if reason_to_wait() is None:
        return None
    return await context.until_stopped(run, wait, "it was waiting after a restore")
