"""On the leader: commit the gateways' token counts, and send them the levels of the keys' limits."""

from contextlib import suppress

import trio

from gpulayer.api.components.cluster import Cluster
from gpulayer.core.cluster.commands import CountTokens
from gpulayer.core.gateway.shared_limits import SharedLimits
from gpulayer.model.access.keys import UseReport
from gpulayer.model.errors import GpulayerError
from gpulayer.model.ids import NodeId
from gpulayer.node.node_context import NodeContext

# The least time between two commits, and between two updates of the levels.
COMMIT_PAUSE_SECONDS = 0.4
UPDATE_PAUSE_SECONDS = 0.1
PAUSE_PER_SECOND_OF_WORK = 20


class UseCollector:
    def __init__(self, context: NodeContext, cluster: Cluster) -> None:
        self._context = context
        self._cluster = cluster
        self._limits = SharedLimits()
        self._to_commit = trio.Event()
        self._to_update = trio.Event()

    def receive(self, node: NodeId, report: UseReport) -> None:
        """Take a worker's report. Another node than the leader drops it, and the worker repeats its counts."""
        if self._context.leads:
            self._limits.receive(self._cluster.state, node, report, trio.current_time())
            self._to_update.set()
            if report.batch is not None:
                self._to_commit.set()

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._commit)
            nursery.start_soon(self._update)

    async def _commit(self) -> None:
        while True:
            await self._to_commit.wait()
            self._to_commit = trio.Event()
            while self._context.leads and (batches := self._limits.to_commit(self._cluster.state)):
                with suppress(GpulayerError):
                    await self._cluster.propose(CountTokens(batches=batches))
                self._to_update.set()
                await trio.sleep(COMMIT_PAUSE_SECONDS)

    async def _update(self) -> None:
        context = self._context
        while True:
            await self._to_update.wait()
            self._to_update, began = trio.Event(), trio.current_time()
            for node, update in self._limits.updates(self._cluster.state, began) if context.leads else ():
                context.send(node or context.own, update)
                if node is None:
                    context.broadcast(update)
            await trio.sleep(max(UPDATE_PAUSE_SECONDS, PAUSE_PER_SECOND_OF_WORK * (trio.current_time() - began)))
