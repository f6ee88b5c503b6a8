"""Stop the attempts whose sandboxes exceed their owner's limit, or are filling the disk."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Mapping
from pathlib import Path

import structlog
import trio

from gpulayer.core.agent.sandbox_guard import MIB, SandboxGuard
from gpulayer.core.replica.messages import AttemptEvent, Order, Withdrawn
from gpulayer.model.ids import AttemptId
from gpulayer.runtime.drive import now
from gpulayer.runtime.process.sandboxes import Sandboxes
from gpulayer.runtime.ticks import next_tick

log = structlog.get_logger()

POLL_SECONDS = 1.0
# Above storage.free_min: a hundredth of the disk, up to this.
MARGIN_BYTES_MAX = 1024 * MIB


async def watch_sandboxes(
    path: Path,
    free_min_mib: int,
    sandboxes: Sandboxes,
    orders: Callable[[], Mapping[AttemptId, Order]],
    emit: Callable[[AttemptEvent], None],
) -> None:
    guard, stopped = None, set[AttemptId]()
    while True:
        await next_tick(POLL_SECONDS)
        stopped &= orders().keys()
        live = {id: each.assignment for id, each in orders().items() if id not in stopped and not each.outcome_known}
        try:
            disk = shutil.disk_usage(path)
        except OSError:
            continue  # the node's health flags report a failing disk
        guard = guard or SandboxGuard(free_min_mib * MIB + min(MARGIN_BYTES_MAX, disk.total // 100))
        if not (due := guard.to_measure(live, disk.free, now())):
            continue
        sizes = await trio.to_thread.run_sync(sandboxes.sizes, due, abandon_on_cancel=True)
        for id, reason in guard.to_stop(live, sizes, now()).items():
            log.warning("sandbox.full", attempt=str(id), reason=reason.text)
            stopped.add(id)
            emit(AttemptEvent(attempt=id, event=Withdrawn(reason=reason, grace_seconds_max=0.0)))
