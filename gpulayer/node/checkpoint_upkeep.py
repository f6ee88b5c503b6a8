"""Copy this node's checkpoints to other nodes, and have the others swept (checkpoint_sweep.py).

A running attempt is copied at its job's interval, and once more after it has ended if the leader asks for that.
"""

import time
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from functools import partial

import structlog
import trio
from msgspec.structs import replace

from gpulayer.api.checkpoints.checkpoints import REPLICAS_MAX, Query, checkpoint_standings
from gpulayer.api.components.facade import NodeFacade
from gpulayer.core.replica.checkpoint_fate import Standing, is_place
from gpulayer.core.replica.checkpoint_files import QUIET_SECONDS_MIN, CheckpointEntry, quiet_seconds
from gpulayer.core.replica.unfinished_saves import Settled
from gpulayer.model.errors import GpulayerError
from gpulayer.model.ids import AttemptId, JobId, NodeId, ReplicaId
from gpulayer.model.jobs.replicas.replica import Saved
from gpulayer.model.meter import Meter, MeterReader
from gpulayer.model.units import format_duration
from gpulayer.node.checkpoint_sweep import CheckpointSweep
from gpulayer.runtime.checkpoints import transfer
from gpulayer.runtime.checkpoints.restore import Restorer
from gpulayer.runtime.checkpoints.store import Name, stored_name
from gpulayer.runtime.checkpoints.tree import Changed, Damaged, Tree
from gpulayer.runtime.checkpoints.work_path import move_back_abandoned
from gpulayer.runtime.net.blob_links import LinkBroken
from gpulayer.runtime.process.sandbox.sandboxes import attempt_id
from gpulayer.runtime.ticks import next_tick

log = structlog.get_logger()

SWEEP_SECONDS = 2.0
COPIES_AT_ONCE_MAX = 2
# After this long, a copy goes to the next node.
RECEIVER_DOWN_SECONDS_MAX = 20.0
# The job's log gets a warning when no copy has succeeded for two intervals, and at least this long.
WARN_AFTER_SECONDS = 10.0
HAND_OVER_POLL_SECONDS = 0.25
# A shutdown waits this long for the leader's answer.
ANSWER_SECONDS_MAX = 3.0
# An attempt that began to fetch the checkpoint together with the copy ends at about the same time.
RESTORE_SECONDS_MAX = 30.0


class _NotCopied(Exception):
    pass


class _Arriving(_NotCopied):
    """The other node is fetching the same files, so a copy would only send them twice."""


class CheckpointUpkeep:
    def __init__(self, node: NodeFacade, restorer: Restorer, note: Callable[[AttemptId, str], None]) -> None:
        """`note` writes a line to a running attempt's log."""
        self._node = node
        self._restorer = restorer
        self._store = restorer.store
        self._note = note
        self._copying: set[AttemptId] = set()
        self._failed: set[AttemptId] = set()
        """Those of `_copying` that wait to try their final copy again."""
        self._sending: dict[ReplicaId, tuple[str, MeterReader]] = {}
        """The receiver and the progress of each copy that is under way."""
        self._sweeper = CheckpointSweep(node, restorer)
        self._slots = trio.CapacityLimiter(COPIES_AT_ONCE_MAX)

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._keep_sweeping, nursery)
            while True:
                seen = self._node.changes.version
                for id in self._node.replicas.orders().keys() - self._copying:
                    if (interval := self._interval(id)) is not None:
                        self._copying.add(id)
                        nursery.start_soon(self._keep_copying, id, interval)
                await self._node.changes.wait(seen)
                await trio.sleep(0.2)

    def _interval(self, id: AttemptId) -> float | None:
        """Return how often an attempt is copied, or None if it is not running."""
        order = self._node.replicas.orders().get(id)
        is_running = order is not None and order.assignment.gate == "open" and order.assignment.withdrawn is None
        return order.spec.checkpoint_every_seconds if order and is_running and not order.outcome_known else None

    async def _keep_copying(self, id: AttemptId, interval: float) -> None:
        sent: list[CheckpointEntry] | None = None
        due = whole_at = trio.current_time()
        warned = ""
        while self._interval(id) is not None:
            await trio.sleep_until(min(due, trio.current_time() + SWEEP_SECONDS))
            if (began := trio.current_time()) < due:
                continue
            try:
                sent = await self._copy_running(id, interval, sent)
                # Waiting for a quiet moment is part of the interval.
                due = began + interval - 2 * quiet_seconds(interval, 0)
                whole_at = began
                warned = ""
            except (_NotCopied, GpulayerError, OSError) as error:
                due, seconds = trio.current_time() + min(interval / 2, 30.0), round(trio.current_time() - whole_at)
                if seconds > max(2 * interval, WARN_AFTER_SECONDS) and warned != (why := _why(error)):
                    self._note(id, f"warning: the checkpoint has not been copied for {format_duration(seconds)}: {why}")
                    warned = why
        self._copying.discard(id)

    async def _copy_running(
        self, id: AttemptId, interval: float, sent: list[CheckpointEntry] | None
    ) -> list[CheckpointEntry] | None:
        """Copy the directory at its next quiet moment, and return the entries of the latest copy."""
        (standing,) = await self._ask_about(Query((_key(id.replica),)))
        if not standing.checkpoints or standing.checkpoints[0].writer != (None, id.attempt):
            raise _NotCopied("another attempt has taken over")
        # Any copy that has files is better than one of a directory which the job has emptied for its next save.
        has_copy = len(standing.checkpoints) > 1 and standing.checkpoints[1].node in standing.targets
        async with self._slots:
            with closing(await self._when_quiet(id, interval)) as tree:
                if has_copy and (tree.entries == sent or not tree.entries):
                    return sent
                await self._copy(id, tree, Settled(tuple(tree.entries)), standing, is_final=False)
                return tree.entries

    async def _when_quiet(self, id: AttemptId, interval: float) -> Tree:
        began = since = trio.current_time()
        before: list[tuple[bytes, int, int]] | None = None
        while (now := trio.current_time()) < began + min(interval, 60.0) and self._interval(id) is not None:
            needed = quiet_seconds(interval, now - began)
            with suppress(Changed):
                tree = await trio.to_thread.run_sync(self._store.open, Name(id))
                state = [(each.path, each.size, each.mtime_ns) for each in tree.entries if each.is_saved_state]
                before, since = state, since if state == before else now
                try:
                    if not state or now - since >= needed:
                        # A writer that has paused may have left a save that is visibly incomplete.
                        settled = await trio.to_thread.run_sync(self._store.settle, Name(id), tree)
                        if not settled.unreplaced:
                            await trio.to_thread.run_sync(tree.hold)
                            return tree
                except BaseException:
                    tree.close()
                    raise
                tree.close()
            await trio.sleep(max(QUIET_SECONDS_MIN, needed / 2))
        raise _NotCopied("its files keep changing, or one of them is incomplete or stays open for writing")

    async def _copy(self, id: AttemptId, tree: Tree, settled: Settled, standing: Standing, *, is_final: bool) -> None:
        """Store the tree on another node, and commit that."""
        last = standing.checkpoints[-1]
        at_utc = time.time()
        name = Name(id, max(last.serial + 1, int(at_utc * 1000)))
        replica = _replica_of(id, standing)
        keep = stored_name(replica, last) if last.serial else None
        problems = []
        for target in standing.targets:
            reader = MeterReader(Meter(), trio.current_time())
            self._sending[replica] = self._restorer.name_of(target), reader
            try:
                async with self._restorer.links.to(target) as link:
                    push = partial(transfer.push, link, tree, settled, name, keep, reader.meter)
                    problem = await self._while_alive(target, partial(link.run, push))
            except GpulayerError, LinkBroken:
                problem = "the node is unreachable"
            except Changed:
                raise _NotCopied("the job changed a file while it was being copied") from None
            finally:
                self._sending.pop(replica, None)
            if problem == transfer.ARRIVING:
                raise _Arriving(problem)
            if not problem:
                copy = Saved(
                    node=target,
                    attempt=id.attempt,
                    serial=name.serial,
                    at_utc=at_utc,
                    is_final=is_final,
                    job=None if standing.heir is None else id.replica.job,
                )
                await self._ask_about(Query((_key(replica),), copy))
                return
            problems.append(f"{self._restorer.name_of(target)}: {problem}")
        raise _NotCopied("; ".join(problems) or "no other node is available")

    async def _while_alive(self, target: NodeId, push: Callable[[], Awaitable[str]]) -> str:
        """Raise LinkBroken once the receiver is down. The link itself cannot tell that from a slow disk."""

        async def watch() -> None:
            alive_at = trio.current_time()
            while trio.current_time() < alive_at + RECEIVER_DOWN_SECONDS_MAX:
                await trio.sleep(SWEEP_SECONDS)
                seen = self._node.peers.table().nodes.get(target)
                if seen is not None and seen.state == "alive":
                    alive_at = trio.current_time()
            raise LinkBroken("the receiver is down")

        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(watch)
                problem = await push()
                nursery.cancel_scope.cancel()
        except ExceptionGroup as group:
            raise group.exceptions[0] from None
        return problem

    async def _copy_ended(self, name: Name, standing: Standing) -> None:
        id = name.attempt
        began = trio.current_time()
        try:
            async with self._slots:
                with closing(await trio.to_thread.run_sync(self._store.open, name)) as tree:
                    settled = await trio.to_thread.run_sync(self._store.settle_to_offer, name, tree)
                    sandbox, last = standing.checkpoints[0], standing.checkpoints[-1]
                    has_own_copy = not name.serial and last.serial and last.writer == sandbox.writer
                    if has_own_copy and await self._restorer.is_better(_replica_of(id, standing), last, settled):
                        await self._confirm(id, standing)
                    else:
                        await self._copy(id, tree, settled, standing, is_final=last.is_final or not name.serial)
                        if id.replica.index == 0:  # any other may be a rank, which restores only a part of its copy
                            self._store.note_passed_on(name, settled.entries)
        except _Arriving:
            # A later sweep asks again. Listing many files at every sweep would slow the transfer that is under way.
            await trio.sleep(min(RESTORE_SECONDS_MAX, 4 * (trio.current_time() - began)))
        except (_NotCopied, GpulayerError, OSError, Changed) as error:
            if isinstance(error, Damaged):
                self._store.mark_damaged(name)
            log.warning("checkpoint.not_copied", attempt=str(id), reason=_why(error))
            self._failed.add(id)
            await trio.sleep(WARN_AFTER_SECONDS)
        finally:
            self._failed.discard(id)
            self._copying.discard(id)

    async def _confirm(self, id: AttemptId, standing: Standing) -> None:
        """Make the last copy the final one, because it is better than the sandbox."""
        final = replace(standing.checkpoints[-1], is_final=True)
        await self._ask_about(Query((_key(_replica_of(id, standing)),), final))

    async def _keep_sweeping(self, nursery: trio.Nursery) -> None:
        while True:
            await next_tick(SWEEP_SECONDS)
            try:
                # Most nodes have no such directory, and a thread would cost more than this call.
                names = await trio.to_thread.run_sync(self._tidy_and_list) if self._store.is_in_use() else []
                for start in range(0, len(names), REPLICAS_MAX):
                    await self._sweep(names[start : start + REPLICAS_MAX], nursery)
            except (GpulayerError, OSError) as error:
                log.info("checkpoints.not_swept", reason=_why(error))

    def _tidy_and_list(self) -> list[Name]:
        move_back_abandoned(self._store.root.parent, lambda name: attempt_id(name) in self._node.replicas.orders())
        return self._store.names()

    async def _sweep(self, names: list[Name], nursery: trio.Nursery) -> None:
        # An attempt that is assigned now may become the replica's checkpoint while the leader is being asked.
        assigned = set(self._node.replicas.orders())
        supervisor = self._node.replicas.supervisor
        running = {each.attempt for each in names if each.attempt in assigned or supervisor.shim_pid(each.attempt)}
        names = [each for each in names if each.serial or each.attempt not in running]
        progress = {
            replica.job: f"copying its checkpoint to {target}: {reader.text(trio.current_time())}"
            for replica, (target, reader) in self._sending.items()
        }
        query = Query(tuple(_key(each.attempt.replica) for each in names), progress=progress)
        for name, standing in zip(names, await self._ask_about(query) if names else (), strict=True):
            try:
                await self._sweeper.sweep(name, standing, nursery)
            except OSError as error:
                log.info("checkpoint.not_swept", name=str(name), reason=_why(error))
            if self._owes_copy(name, standing) and name.attempt not in self._copying:
                self._copying.add(name.attempt)
                nursery.start_soon(self._copy_ended, name, standing)

    def _owes_copy(self, name: Name, standing: Standing) -> bool:
        return (
            self._is_here(standing.sole_place, name, standing) and standing.needs_final_copy and bool(standing.targets)
        )

    def _is_here(self, saved: Saved | None, name: Name, standing: Standing) -> bool:
        return is_place(saved, self._node.node_id, name.attempt, name.serial, standing.heir)

    async def wait_until_handed_over(self) -> None:
        """Wait while other nodes take the checkpoints that only this node has. The caller limits the time."""

        def is_being_copied(name: Name, standing: Standing) -> bool:
            return self._owes_copy(name, standing) and name.attempt not in self._failed

        def is_being_read(name: Name, standing: Standing) -> bool:
            return standing.is_being_restored and any(self._is_here(saved, name, standing) for saved in standing.needed)

        try:
            names = await trio.to_thread.run_sync(self._store.names) if self._store.is_in_use() else []
            await self._wait_while(is_being_copied, names)
            with trio.move_on_after(RESTORE_SECONDS_MAX):
                await self._wait_while(is_being_read, names)
        except OSError as error:
            log.warning("checkpoints.not_handed_over", reason=_why(error))
        except trio.TooSlowError:
            log.warning("checkpoints.not_handed_over", reason="no leader responds")

    async def _ask_about(self, query: Query) -> list[Standing]:
        return await checkpoint_standings.on_leader(self._node, query)

    async def _wait_while(self, is_awaited: Callable[[Name, Standing], bool], names: list[Name]) -> None:
        logged = 0
        while names and self._has_peer_that_stays():
            awaited = []
            for start in range(0, len(names), REPLICAS_MAX):
                part = names[start : start + REPLICAS_MAX]
                standings = await self._ask_until_answered(part)
                awaited += [name for name, standing in zip(part, standings, strict=True) if is_awaited(name, standing)]
            names = awaited
            if not names:
                return
            if len(names) != logged:
                logged = len(names)
                log.info("checkpoints.handing_over", left=logged)
            await trio.sleep(HAND_OVER_POLL_SECONDS)

    async def _ask_until_answered(self, names: list[Name]) -> list[Standing]:
        """Raises trio.TooSlowError."""
        with trio.fail_after(ANSWER_SECONDS_MAX):
            while True:
                with suppress(GpulayerError):
                    return await self._ask_about(Query(tuple(_key(name.attempt.replica) for name in names)))
                await trio.sleep(HAND_OVER_POLL_SECONDS)

    def _has_peer_that_stays(self) -> bool:
        """Gossip knows of a peer's shutdown even when no leader is left to record it."""
        peers = (node for node in self._node.peers.table().nodes.values() if not node.is_self)
        return any(peer.state in ("alive", "suspect") and "restarting" not in peer.conditions for peer in peers)


def _replica_of(writer: AttemptId, standing: Standing) -> ReplicaId:
    """Return the replica that now depends on an attempt's checkpoint."""
    return ReplicaId(standing.heir or writer.replica.job, writer.replica.index)


def _key(replica: ReplicaId) -> tuple[JobId, int]:
    return replica.job, replica.index


def _why(error: Exception) -> str:
    if isinstance(error, GpulayerError):
        return error.message
    return transfer.describe(error) if isinstance(error, OSError) else str(error) or transfer.BUSY
