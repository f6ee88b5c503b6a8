"""Delete or release the checkpoints on this node that no replica needs any more.

core/replica/checkpoint_fate.py decides, from the leader's description of each replica.
"""

from contextlib import suppress
from typing import assert_never

import trio

from gpulayer.api.components.facade import NodeFacade
from gpulayer.core.replica.checkpoint_fate import Standing, fate_of
from gpulayer.model.jobs.replicas.replica import Saved
from gpulayer.runtime.checkpoints.restore import Restorer
from gpulayer.runtime.checkpoints.store import Name

# A copy that has just arrived may not be committed yet.
UNCOMMITTED_SECONDS = 60.0
# How often the holder of an ended job's copy asks whether the sandbox has become a replacement for it.
VERIFY_AGAIN_SECONDS = 60.0
VERIFICATIONS_AT_ONCE_MAX = 4


class CheckpointSweep:
    def __init__(self, node: NodeFacade, restorer: Restorer) -> None:
        self._node = node
        self._restorer = restorer
        self._store = restorer.store
        self._verify_at: dict[Name, float] = {}
        """The copies that are kept for ended jobs."""
        self._slots = trio.CapacityLimiter(VERIFICATIONS_AT_ONCE_MAX)

    async def sweep(self, name: Name, standing: Standing, nursery: trio.Nursery) -> None:
        """Raises OSError."""
        is_later = name.attempt.attempt > standing.latest_attempt
        has_run = is_later and await trio.to_thread.run_sync(self._store.has_run_command, name.attempt)
        match fate := fate_of(self._node.node_id, name.attempt, name.serial, standing, has_run=has_run):
            case "needed":
                self._verify_at.pop(name, None)
            case "superseded":
                is_being_read = not name.serial and str(name.attempt) in self._store.transfers
                if not is_being_read:  # otherwise a later sweep removes it
                    await self._remove(name)
            case "uncommitted":
                if self._store.age_seconds(name) > UNCOMMITTED_SECONDS:
                    await self._remove(name)
            case "result":
                await trio.to_thread.run_sync(self._store.release, name.attempt)
            case "fallback":
                if trio.current_time() >= self._verify_at.get(name, 0.0):
                    self._verify_at[name] = float("inf")
                    nursery.start_soon(self._remove_if_replaced, name, standing.ended_with[0])
            case "expired":
                if name in self._verify_at:
                    text = f"removed the last copy of the checkpoint of {name.attempt.replica.job} along with the job"
                    report = self._node.replicas.report_access
                    report(name.attempt, "results.expired", text, by=self._node.node_name, is_frequent=False)
                await self._remove(name)
            case _:
                assert_never(fate)

    async def _remove(self, name: Name) -> None:
        await trio.to_thread.run_sync(self._store.remove, name)
        self._verify_at.pop(name, None)

    async def _remove_if_replaced(self, name: Name, sandbox: Saved) -> None:
        async with self._slots:
            is_replaced = await self._restorer.has_settled(name.attempt.replica, sandbox)
        if name not in self._verify_at:
            return  # a job has resumed from it meanwhile
        self._verify_at[name] = trio.current_time() + VERIFY_AGAIN_SECONDS
        if is_replaced:
            with suppress(OSError):  # it is tried again
                await self._remove(name)
