"""Stop the attempts whose sandboxes exceed their owner's limit, or are filling the disk."""

from collections.abc import Callable, Mapping
from pathlib import Path

import structlog
import trio

from gpulayer.core.agent.sandbox_guard import MIB, POLL_SECONDS, SandboxGuard
from gpulayer.core.replica.messages import AttemptEvent, Order, Withdrawn
from gpulayer.model.ids import AttemptId
from gpulayer.runtime.drive import now
from gpulayer.runtime.process.supervisor import Supervisor
from gpulayer.runtime.storage.room import space_of
from gpulayer.runtime.ticks import next_tick

log = structlog.get_logger()


async def watch_sandboxes(
    path: Path,
    free_min_mib: int,
    supervisor: Supervisor,
    freeable_bytes: Callable[[], int],
    orders: Callable[[], Mapping[AttemptId, Order]],
    emit: Callable[[AttemptEvent], None],
) -> None:
    guard: SandboxGuard | None = None
    started, stopped = set[AttemptId](), set[AttemptId]()
    while True:
        await next_tick(POLL_SECONDS if guard is None else guard.poll_seconds(now()))
        ordered = orders()
        stopped &= ordered.keys()
        # Before its first process, a sandbox gets only files of a known size, so their speed predicts nothing.
        started = started.union(supervisor.running()) & ordered.keys()
        live = {id: ordered[id].assignment for id in started - stopped if not ordered[id].outcome_known}
        try:
            space = space_of(path, free_min_mib * MIB)
        except OSError:
            continue  # the node's health flags report a failing disk
        guard = guard or SandboxGuard(space.floor_bytes)
        if not (due := guard.to_measure(live, space.free_bytes, now())):
            continue
        sizes = await trio.to_thread.run_sync(supervisor.sandboxes.sizes, due, abandon_on_cancel=True)
        # Below storage.free_min, the disk budget has not kept up with the writer.
        freeable = freeable_bytes() if space.free_bytes >= space.free_min_bytes else 0
        for id, reason in guard.to_stop(live, sizes, now(), freeable).items():
            log.warning("sandbox.full", attempt=str(id), reason=reason.text)
            stopped.add(id)
            emit(AttemptEvent(attempt=id, event=Withdrawn(reason=reason, grace_seconds_max=0.0)))
