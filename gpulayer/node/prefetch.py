"""Fetch inputs and checkpoints while their jobs wait, and remove those that no job needs.

core/leader/jobs/prefetch.py chooses the nodes.
"""

import math
from contextlib import suppress

import structlog
import trio

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.transfers.inputs import provide_inputs
from gpulayer.api.transfers.prefetch import live_jobs, order_prefetches
from gpulayer.core.leader.jobs.prefetch import Prefetch, prefetches
from gpulayer.model.errors import GpulayerError
from gpulayer.model.ids import NodeId, ReplicaId
from gpulayer.model.meter import Meter, MeterReader
from gpulayer.runtime.checkpoints.restore import arrival_key
from gpulayer.runtime.storage.arrivals import is_load, job_of
from gpulayer.runtime.ticks import next_tick

log = structlog.get_logger()

ROUND_SECONDS = 2.0
RETRY_SECONDS = 30.0
# The files of a live job stay this long after their last use, unless it runs on this node or is expected here.
UNUSED_SECONDS_MAX = 3600.0
# A parked service gets its load only when it is started.
LOAD_SECONDS_MAX = 30 * 86400.0


class Prefetcher:
    def __init__(self, node: NodeFacade) -> None:
        self._node = node
        self._arrivals = node.restorer.store.arrivals
        self._sent: dict[NodeId, list[Prefetch]] = {}
        self._asking: set[NodeId] = set()
        self._current: tuple[Prefetch, trio.CancelScope, MeterReader] | None = None
        self._not_before: dict[Prefetch, float] = {}
        self._is_sweeping = False

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            while True:
                await next_tick(ROUND_SECONDS)
                self._direct(nursery)
                self._follow(nursery)
                if not self._is_sweeping and self._arrivals.is_in_use:
                    self._is_sweeping = True
                    nursery.start_soon(self._sweep)

    def _direct(self, nursery: trio.Nursery) -> None:
        node = self._node
        if not node.cluster.leads:
            self._sent = {}
            return
        state = node.cluster.state
        node.planner.index.follow(state)
        waiting = node.planner.index.queue.jobs.values()
        earlier = {(each.job, id) for id, orders in self._sent.items() for each in orders}
        wanted = prefetches(state, waiting, node.closed_nodes.now(), earlier) if waiting else {}
        for id in sorted((wanted.keys() | self._sent.keys()) - self._asking):
            self._asking.add(id)
            nursery.start_soon(self._send, id, wanted.get(id, []))
        self._sent = wanted

    async def _send(self, id: NodeId, orders: list[Prefetch]) -> None:
        node = self._node
        with suppress(GpulayerError):  # the next round asks again
            if progress := await order_prefetches.on(node, id, orders):
                node.prefetching.report(progress)
                node.changes.notify()
        self._asking.discard(id)

    def _follow(self, nursery: trio.Nursery) -> None:
        """One transfer runs at a time, so that the first job is ready soonest."""
        orders = self._node.prefetching.orders
        now = trio.current_time()
        self._not_before = {each: at for each, at in self._not_before.items() if each in orders and at > now}
        if self._current is not None:
            order, scope, reader = self._current
            what = "checkpoint" if order.inputs is None else "inputs"
            self._node.prefetching.progress = {
                order.job: f"copying its {what} to {self._node.node_name}: {reader.text(now)}"
            }
            if order not in orders:
                scope.cancel()  # an attempt that has been placed here continues it
        elif due := [each for each in orders if each not in self._not_before]:
            self._current = due[0], trio.CancelScope(), MeterReader(Meter(), now)
            nursery.start_soon(self._fetch, *self._current)

    async def _fetch(self, order: Prefetch, scope: trio.CancelScope, reader: MeterReader) -> None:
        is_here = False
        with scope, suppress(GpulayerError):  # the job's attempt reports what lasts
            if order.inputs is not None:
                await provide_inputs(self._node, order.inputs, None, reader.meter, is_a_guess=True)
                is_here = True
            else:
                replica = ReplicaId(order.job, order.replica)
                is_here = await self._node.restorer.fetch(replica, order.places, None, reader.meter, is_a_guess=True)
        log.info("files.prefetched" if is_here else "files.not_prefetched", job=order.job)
        self._not_before[order] = math.inf if is_here else trio.current_time() + RETRY_SECONDS
        self._node.prefetching.progress = {}
        self._current = None

    async def _sweep(self) -> None:
        try:
            ages = await trio.to_thread.run_sync(self._arrivals.tidy, abandon_on_cancel=True)
            live = set(map(job_of, ages))
            with suppress(GpulayerError):  # without the leader's answer, only the age counts
                live = await live_jobs.on_leader(self._node, live) if live else live
            expected = set(map(_key_of, self._node.prefetching.orders))
            running = {each.replica.job for each in self._node.replicas.orders()}
            for key, seconds in ages.items():
                is_forgotten = seconds > UNUSED_SECONDS_MAX and key not in expected and job_of(key) not in running
                if is_load(key):
                    is_forgotten = seconds > LOAD_SECONDS_MAX
                if is_forgotten or job_of(key) not in live:
                    await trio.to_thread.run_sync(self._arrivals.remove, key, abandon_on_cancel=True)
        except OSError as error:
            log.info("arrivals.not_swept", reason=error.strerror)
            await trio.sleep(RETRY_SECONDS)
        finally:
            self._is_sweeping = False


def _key_of(order: Prefetch) -> str:
    return arrival_key(ReplicaId(order.job, order.replica), order.places) if order.inputs is None else order.inputs.key
