"""Tell the leader what a service's instance has written, while it competes with another one."""

from __future__ import annotations

from collections.abc import Callable, Mapping

import trio
from msgspec.structs import replace

from gpulayer.core.cluster.commands import FilesFound, ReplicaEnded
from gpulayer.core.replica.messages import Order
from gpulayer.model.ids import AttemptId, ReplicaId
from gpulayer.model.jobs.replica import OwnFiles
from gpulayer.runtime.process.sandboxes import Sandboxes
from gpulayer.runtime.storage.own_files import SEARCH_SECONDS_MAX, has_left_no_files, own_files
from gpulayer.runtime.ticks import next_tick

POLL_SECONDS = 1.0


async def with_files_checked(
    report: ReplicaEnded, sandboxes: Sandboxes, orders: Mapping[AttemptId, Order]
) -> ReplicaEnded:
    """Add whether a batch has left no files. The tasks of an array are too many to search."""
    attempt = AttemptId(ReplicaId(report.job, report.replica), report.attempt)
    if attempt not in orders:
        return report
    spec = orders[attempt].spec
    has_files_elsewhere = spec.checkpoint is not None or spec.reuse is not None
    if spec.kind != "batch" or spec.completions is not None or has_files_elsewhere:
        return report
    is_empty = await trio.to_thread.run_sync(has_left_no_files, sandboxes.path(attempt), abandon_on_cancel=True)
    return replace(report, left_no_files=is_empty)


async def files_of(sandboxes: Sandboxes, order: Order) -> OwnFiles:
    sandbox = sandboxes.path(order.assignment.id)
    # The working directory of a container is no path of the host.
    workdir = order.spec.workdir if order.spec.image is None else None
    with trio.move_on_after(2 * SEARCH_SECONDS_MAX):
        return await trio.to_thread.run_sync(own_files, sandbox, workdir, abandon_on_cancel=True)
    return "from_start"


async def report_files(
    sandboxes: Sandboxes, orders: Callable[[], Mapping[AttemptId, Order]], report: Callable[[FilesFound], None]
) -> None:
    while True:
        await next_tick(POLL_SECONDS)
        for id, order in orders().items():
            known = order.assignment.own_files
            if known in ("", "from_use") or order.assignment.withdrawn is not None:
                continue
            if (files := await files_of(sandboxes, order)) != known:
                report(FilesFound(job=id.replica.job, replica=id.replica.index, attempt=id.attempt, files=files))
