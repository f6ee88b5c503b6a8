"""Tell a shim when the processes that its command has left in the background use their GPU (shim/background.py)."""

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
        if link is not None and (report := _report_for(context, link.shim.pid)):
            # An old shim replies to gpu_open with an error, and keeps to its own rule.
            with suppress(ShimGone, ShimSilent):
                await link.request(report, timeout_seconds=REPLY_SECONDS_MAX)
        await trio.sleep(POLL_SECONDS)


def _report_for(context: AttemptContext, shim_pid: int) -> str | None:
    if _uses_gpu(context, shim_pid):
        return "gpu_busy"
    # The driver's list leaves out monitors such as nvidia-smi, although they have the device's files open.
    is_listed = any(process.shim_pid == shim_pid for process in context.host.devices.inventory.processes)
    return "gpu_open" if is_listed else None


def _uses_gpu(context: AttemptContext, shim_pid: int) -> bool:
    """The driver has one figure for a whole GPU. It counts, unless the run is known to have no process there."""
    inventory = context.host.devices.inventory
    for share in context.shares:
        is_busy = (inventory.busy_percent(share.uuid) or 0) >= BUSY_PERCENT_MIN
        if is_busy and inventory.memory_of_shim_mib(share.uuid, shim_pid) != 0:
            return True
    return False
