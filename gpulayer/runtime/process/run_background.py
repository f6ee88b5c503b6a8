"""Tell a shim when the processes that its command has left in the background use their GPU (shim/background.py)."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

import trio

from gpulayer.core.agent.notebooks import SETTLE_SECONDS
from gpulayer.runtime.process.attempt_context import AttemptContext
from gpulayer.runtime.process.shim_connection import ShimConnection
from gpulayer.runtime.process.shim_link import REPLY_SECONDS_MAX, ShimGone, ShimSilent

POLL_SECONDS = 1.0
BUSY_PERCENT_MIN = 5


async def report_gpu_work(context: AttemptContext, connection: ShimConnection, has_ended: Callable[[], bool]) -> None:
    await trio.sleep(SETTLE_SECONDS)  # the driver's figure still includes the command's own work
    while not has_ended():
        link = connection.link
        if link is not None and _uses_gpu(context, link.shim.pid):
            with suppress(ShimGone, ShimSilent):
                await link.request("gpu_busy", timeout_seconds=REPLY_SECONDS_MAX)
        await trio.sleep(POLL_SECONDS)


def _uses_gpu(context: AttemptContext, shim_pid: int) -> bool:
    """The driver has one figure for a whole GPU. It counts, unless the run is known to have no process there."""
    inventory = context.host.devices.inventory
    for share in context.shares:
        is_busy = (inventory.busy_percent(share.uuid) or 0) >= BUSY_PERCENT_MIN
        if is_busy and inventory.memory_of_shim_mib(share.uuid, shim_pid) != 0:
            return True
    return False
