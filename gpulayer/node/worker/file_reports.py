"""Tell the leader what a service's instance has written, while it competes with another one."""

from collections.abc import Callable, Mapping

import trio

from gpulayer.core.cluster.commands import FilesFound
from gpulayer.core.replica.messages import Order
from gpulayer.model.ids import AttemptId
from gpulayer.model.jobs.replicas.replica import OwnFiles
from gpulayer.runtime.process.sandbox.sandboxes import Sandboxes
from gpulayer.runtime.storage.own_files import SEARCH_SECONDS_MAX, own_files
from gpulayer.runtime.ticks import next_tick

POLL_SECONDS = 1.0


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
