"""Fill an attempt's checkpoint directory from its previous sandbox or a copy, on this node or another."""

from __future__ import annotations

import os
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import PurePosixPath

import trio

from gpulayer.core.cluster.checkpoints import LOST, UNAVAILABLE
from gpulayer.core.replica.checkpoint_files import Entry, for_rank, without_torn
from gpulayer.core.replica.messages import Order
from gpulayer.model.errors import GpulayerError
from gpulayer.model.ids import AttemptId, NodeId, ReplicaId
from gpulayer.model.replica import Reason, Saved
from gpulayer.model.units import counted, format_bytes, format_duration
from gpulayer.runtime.checkpoints import transfer
from gpulayer.runtime.checkpoints.store import CheckpointStore, Name
from gpulayer.runtime.checkpoints.transfer import MALFORMED, MISSING, Offer, Request
from gpulayer.runtime.checkpoints.tree import Changed, NewTree, Tree
from gpulayer.runtime.net.blob_links import BlobLinks, LinkBroken

# A holder's daemon may be restarting. Only after this long does an older copy, or the queue, get its turn.
PATIENCE_SECONDS = 20.0
RETRY_SECONDS = 0.5
FIRST_RANK_POLL_SECONDS = 0.05


class _Unusable(Exception):
    """A source cannot provide the checkpoint now."""


@dataclass(frozen=True, slots=True)
class _Source:
    offer: Offer
    fill: Callable[[NewTree, Sequence[Entry]], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class Restorer:
    store: CheckpointStore
    links: BlobLinks
    node: NodeId
    name_of: Callable[[NodeId], str]
    is_up: Callable[[NodeId], bool]
    """False for a node whose host is known to be gone, which is not worth waiting for."""

    async def restore(self, order: Order, owner: tuple[int, int] | None, notes: list[str]) -> Reason | None:
        """Return why the attempt cannot start on this node, or None. Adds lines for its log to `notes`."""
        own, path = order.assignment, str(PurePosixPath(order.spec.checkpoint or ""))
        if await trio.to_thread.run_sync(self.store.has, Name(own.id)):
            return None
        tree, entries, added = None, list[Entry](), list[Entry]()
        try:
            if own.checkpoints:
                tree = await trio.to_thread.run_sync(self.store.new_directory, own.id, owner)
                first = await self._first_rank(order)
                found = await self._own_files(order, tree, first, notes)
                if isinstance(found, Reason):
                    return found
                entries = found
                if own.first_rank is not None:
                    added = await self._add_first_rank(order, tree, entries)
            await trio.to_thread.run_sync(self.store.install, own.id, path, owner, tree)
            await trio.to_thread.run_sync(self.store.mark_restored, own.id, path, {each.path for each in added})
        except _Unusable as error:
            return Reason(code=UNAVAILABLE, text=f"cannot get the checkpoint of rank 0: {error}")
        except (OSError, Changed) as error:
            why = error.strerror if isinstance(error, OSError) else transfer.BUSY
            code = UNAVAILABLE if own.checkpoints else "bad_workdir"
            return Reason(code=code, text=f"cannot store the checkpoint {path} on {self.name_of(self.node)}: {why}")
        finally:
            if tree is not None:
                with trio.CancelScope(shield=True):
                    await trio.to_thread.run_sync(tree.close)
        return None

    async def _own_files(
        self, order: Order, tree: NewTree, first: Sequence[Entry] | None, notes: list[str]
    ) -> list[Entry] | Reason:
        own, problems = order.assignment, list[str]()
        for saved in own.checkpoints:
            others = [each for each in own.checkpoints if each != saved]
            # A copy of this attempt is whole for certain. Any copy is better than a directory that was emptied.
            is_choosy = not saved.serial and saved == own.checkpoints[0] and bool(others)
            try:
                return await self._from(own.replica, saved, tree, first, notes, others[0] if is_choosy else None)
            except _Unusable as error:
                problems.append(f"{self.name_of(saved.node)}: {error}")
        if all(each.endswith((MISSING, MALFORMED)) for each in problems):
            return Reason(code=LOST, text=f"its checkpoint is gone ({'; '.join(problems)})")
        return Reason(code=UNAVAILABLE, text=f"cannot get its checkpoint from {'; '.join(problems)}")

    async def _from(
        self,
        replica: ReplicaId,
        saved: Saved,
        tree: NewTree,
        first: Sequence[Entry] | None,
        notes: list[str],
        copy: Saved | None,
    ) -> list[Entry]:
        """Fill the tree from one source, or from `copy` if that is the safer choice."""
        async with self._opened(replica, saved) as source:
            entries, doubtful = without_torn(source.offer.entries, source.offer.torn)
            if copy is not None and (not entries or (doubtful and copy.attempt == saved.attempt)):
                with_copy: list[str] = []
                try:
                    found = await self._from(replica, copy, tree, first, with_copy, None)
                except _Unusable:
                    pass
                else:
                    why = f"{_listed(doubtful)} may be half-written" if entries else "the directory was empty"
                    notes += [f"checkpoint: using the last copy, because {why}"] * bool(found or entries) + with_copy
                    return found
            dropped = {each.top for each in source.offer.entries} - {each.top for each in entries}
            whole = {each.top for each in entries}
            entries = entries if first is None else for_rank(entries, first)[0]
            await source.fill(tree, entries)
        files = [each for each in entries if each.kind == "file"]
        size, where = format_bytes(sum(each.size for each in files)), self.name_of(saved.node)
        age = format_duration(max(0, round(time.time() - saved.at_utc)))
        what = f"attempt {saved.attempt}" + (f", copied {age} ago," if saved.serial and not saved.is_final else "")
        notes.append(f"checkpoint: restored {counted(len(files), 'file')} ({size}) of {what} from {where}")
        for names, text in (
            (sorted(dropped), "left out {}, which was being written when the run was killed"),
            (sorted(whole - {each.top for each in entries}), "left out {}, which rank 0 does not have"),
            (doubtful, "warning: {} may be half-written, because the run was killed, and there is no copy"),
            (source.offer.skipped, "left out {}: only files, directories and links within it are kept"),
        ):
            notes += [f"checkpoint: {text.format(_listed(names))}"] * bool(names)
        return entries

    async def _first_rank(self, order: Order) -> Sequence[Entry] | None:
        """Wait until rank 0 has restored its checkpoint, and return its entries. A stop cancels this.

        Return None for rank 0 itself, and outside a gang.
        """
        own = order.assignment
        while own.first_rank is not None:
            try:
                async with self._opened(ReplicaId(own.replica.job, 0), own.first_rank) as source:
                    return source.offer.entries
            except _Unusable as error:
                if str(error) != MISSING:
                    raise
            await trio.sleep(FIRST_RANK_POLL_SECONDS)
        return None

    async def _add_first_rank(self, order: Order, tree: NewTree, entries: Sequence[Entry]) -> list[Entry]:
        own = order.assignment
        assert own.first_rank is not None
        async with self._opened(ReplicaId(own.replica.job, 0), own.first_rank) as source:
            added = for_rank(entries, source.offer.entries)[1]
            await source.fill(tree, added)
        return added

    @asynccontextmanager
    async def _opened(self, replica: ReplicaId, saved: Saved) -> AsyncIterator[_Source]:
        """Raises _Unusable, also for a failure of the source within the block."""
        name, deadline = Name(AttemptId(replica, saved.attempt), saved.serial), trio.current_time() + PATIENCE_SECONDS
        while True:
            async with AsyncExitStack() as stack:
                try:
                    source = await (self._local if saved.node == self.node else self._remote)(stack, name, saved.node)
                    problem = source.offer.problem
                except (GpulayerError, LinkBroken):
                    problem = "the node is unreachable"
                if not problem:
                    try:
                        yield source
                    except (LinkBroken, Changed) as error:
                        raise _Unusable(f"the transfer was interrupted: {error or transfer.BUSY}") from None
                    return
            if problem in (MISSING, MALFORMED) or trio.current_time() > deadline or not self.is_up(saved.node):
                raise _Unusable(problem)
            await trio.sleep(RETRY_SECONDS)

    async def _local(self, stack: AsyncExitStack, name: Name, _: NodeId) -> _Source:
        offer, source = await trio.to_thread.run_sync(transfer.offer_of, self.store, name)
        if source is not None:
            stack.callback(source.close)

        def copy(tree: NewTree, files: Sequence[Entry]) -> None:
            assert source is not None
            for each in files:
                tree.write(each, map(_unless_cancelled, source.read(each)))

        # The job may change its files in place, so it gets links only to those of a sandbox that it replaces.
        async def fill(tree: NewTree, entries: Sequence[Entry]) -> None:
            await trio.to_thread.run_sync(self._fill, tree, entries, None if name.serial else source, copy)

        return _Source(offer, fill)

    async def _remote(self, stack: AsyncExitStack, name: Name, node: NodeId) -> _Source:
        link = await stack.enter_async_context(self.links.to(node))

        def ask() -> Offer:
            link.begin_checkpoint()
            transfer.send(link, Request("fetch", str(name)))
            return transfer.receive(link, Offer)

        async def fill(tree: NewTree, entries: Sequence[Entry]) -> None:
            await link.run(partial(self._fill, tree, entries, None, partial(transfer.receive_files, link)))

        return _Source(await link.run(ask), fill)

    def _fill(
        self, tree: NewTree, entries: Sequence[Entry], alike: Tree | None, get: Callable[[NewTree, list[Entry]], None]
    ) -> None:
        try:
            get(tree, tree.begin(entries, alike, self.store.reserve_bytes))
        except OSError as error:
            raise OSError(error.errno, transfer.describe(error, entries)) from error
        except (LinkBroken, Changed):
            tree.clear()
            raise


def _unless_cancelled(piece: bytes) -> bytes:
    trio.from_thread.check_cancelled()
    return piece


def _listed(names: Sequence[bytes]) -> str:
    return ", ".join(repr(os.fsdecode(each))[:120] for each in names[:3]) + (" and more" if len(names) > 3 else "")
