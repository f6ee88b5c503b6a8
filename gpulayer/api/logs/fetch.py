"""Fetch remote log lines for a merge, with one request at a time per node for all of its logs.

Remote logs are polled, not streamed. A poll costs a millisecond on an open link, needs no clean-up when a job ends or a
reader disconnects, and matches how the merge reads local files.
"""

import time
from collections.abc import Iterable, Sequence
from dataclasses import replace

import trio

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.peer_calls import NODES_AT_A_TIME_MAX
from gpulayer.api.jobs.replica_owner import ReplicaOwners
from gpulayer.api.logs.for_peers import next_lines
from gpulayer.api.logs.interleave import REPLICAS_MAX
from gpulayer.api.logs.remote import RemoteLog
from gpulayer.model.errors import GpulayerError, Unreachable
from gpulayer.model.ids import NodeId

# Back off from an unresponsive node, so that it does not delay the other logs on every poll.
PAUSE_SECONDS = 10.0


class LogFetcher:
    """Fetches the remote logs of one reader."""

    def __init__(self, node: NodeFacade, owners: ReplicaOwners, *, is_patient: bool) -> None:
        """With `is_patient`, a suspect node gets the full timeout."""
        self._next_lines = replace(next_lines, is_patient=is_patient)
        self._node = node
        self._owners = owners
        self._not_before: dict[NodeId, float] = {}

    def end_pauses(self) -> None:
        """Cancel all backoffs before a final read, because a node may be back."""
        self._not_before.clear()

    async def fetch_next(self, logs: Iterable[RemoteLog]) -> None:
        """Poll the logs that had been read to their end."""
        await self._fetch([log for log in logs if log.should_poll])

    async def fill(self, logs: Iterable[RemoteLog]) -> None:
        """Fetch until each log has a next line or is known to have none."""
        await self._fetch([log for log in logs if log.is_behind and log.has_room])

    async def _fetch(self, logs: Sequence[RemoteLog]) -> None:
        by_node: dict[NodeId, list[RemoteLog]] = {}
        for log in logs:
            by_node.setdefault(log.node, []).append(log)
        if not by_node:
            return
        limit = trio.CapacityLimiter(NODES_AT_A_TIME_MAX)

        async def ask(node: NodeId, of: list[RemoteLog]) -> None:
            async with limit:
                for start in range(0, len(of), REPLICAS_MAX):
                    await self._ask(node, of[start : start + REPLICAS_MAX])

        async with trio.open_nursery() as nursery:
            for node, of in sorted(by_node.items()):
                nursery.start_soon(ask, node, of)

    async def _ask(self, node: NodeId, logs: list[RemoteLog]) -> None:
        if trio.current_time() < self._not_before.get(node, 0.0):
            for log in logs:
                log.is_behind = False
            return
        try:
            answers = await self._next_lines.on(self._node, node, [log.next_request() for log in logs])
            try:
                for log, each in zip(logs, answers, strict=True):
                    log.consume(each)
            except (LookupError, TypeError, ValueError) as error:
                raise Unreachable("its response is malformed", hint="upgrade the older node") from error
        except GpulayerError as error:
            self._not_before[node] = trio.current_time() + PAUSE_SECONDS
            for log in logs:
                message = (
                    f"the output of {log.attempt.replica} is unavailable: {self._owners.describe_failure(node, error)}"
                )
                log.missing("unreachable", message, time.time())
