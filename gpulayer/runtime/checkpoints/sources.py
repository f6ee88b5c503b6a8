"""Open a checkpoint on this node or another, and bring its files here."""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, closing, contextmanager, suppress
from dataclasses import dataclass
from functools import partial

import trio

from gpulayer.core.disk.ranks import Cost
from gpulayer.core.replica.checkpoint_files import CheckpointEntry
from gpulayer.model.errors import GpulayerError
from gpulayer.model.ids import NodeId, ReplicaId
from gpulayer.model.jobs.replicas.replica import Saved
from gpulayer.model.meter import Meter
from gpulayer.runtime.checkpoints import transfer
from gpulayer.runtime.checkpoints.incoming import Incoming
from gpulayer.runtime.checkpoints.store import CheckpointStore, Name, stored_name
from gpulayer.runtime.checkpoints.transfer import DAMAGED, MISSING, PERMANENT, CheckpointOffer, Request
from gpulayer.runtime.checkpoints.tree import Changed, Damaged, NewTree, Tree
from gpulayer.runtime.net.blob_links import BlobLink, BlobLinks, LinkBroken
from gpulayer.runtime.storage.arrivals import Arrival

# A holder's daemon may be restarting. Only after this long does an older copy, or the queue, get its turn.
PATIENCE_SECONDS = 20.0
RETRY_SECONDS = 0.5
# A source loses its turn after this many transfers that have brought nothing new.
FRUITLESS_MAX = 3


class Unusable(Exception):
    """A source cannot provide the checkpoint now."""

    def __init__(self, problem: str) -> None:
        super().__init__(problem)
        self.is_missing = problem == MISSING
        self.is_damaged = problem == DAMAGED
        self.is_permanent = problem in PERMANENT


class _Interrupted(Unusable):
    """The source has failed in the middle of its files."""


@dataclass(frozen=True, slots=True)
class Source:
    offer: CheckpointOffer
    fill: Callable[[NewTree | None, Sequence[CheckpointEntry]], Awaitable[None]]
    """Without a tree, it only brings the files to this node."""


@dataclass(frozen=True, slots=True)
class Sources:
    """The sources of one restore, or of one fetch ahead of it."""

    store: CheckpointStore
    links: BlobLinks
    node: NodeId
    is_up: Callable[[NodeId], bool]
    up_to: Cost
    """What may be removed for room."""
    arrival: Arrival | None = None
    """None for reading only the offers."""
    is_ahead: bool = False
    is_directory: bool = False
    """The source is a service's whole working directory."""

    async def despite_interruptions[T](self, fill: Callable[[], Awaitable[T]]) -> T:
        """Try a source again, because the next one may be an older save."""
        assert self.arrival is not None
        meter = self.arrival.meter
        most_bytes = 0
        fruitless = 0
        while True:
            meter.become(Meter())
            try:
                return await fill()
            except _Interrupted:
                if meter.done_bytes <= most_bytes:
                    fruitless += 1
                most_bytes = max(most_bytes, meter.done_bytes)
                if fruitless >= FRUITLESS_MAX:
                    raise

    @asynccontextmanager
    async def opened(
        self, replica: ReplicaId, saved: Saved, patience_seconds: float = PATIENCE_SECONDS
    ) -> AsyncIterator[Source]:
        """Raises Unusable, also for a failure of the source within the block."""
        name = stored_name(replica, saved)
        deadline = trio.current_time() + patience_seconds
        while True:
            async with AsyncExitStack() as stack:
                try:
                    source = await self._source(stack, name, saved)
                    problem = source.offer.problem
                except GpulayerError, LinkBroken:
                    problem = "the node is unreachable"
                if not problem:
                    try:
                        yield source
                    except Damaged:
                        self.store.mark_damaged(name)
                        raise Unusable(DAMAGED) from None
                    except (LinkBroken, Changed) as error:
                        # A sender that finds its copy damaged breaks the link, and says so when it is asked again.
                        if name.serial and await self._problem_now(name, saved) == DAMAGED:
                            raise Unusable(DAMAGED) from None
                        raise _Interrupted(f"the transfer was interrupted: {error or transfer.BUSY}") from None
                    return
            if problem in PERMANENT or trio.current_time() > deadline or not self.is_up(saved.node):
                raise Unusable(problem)
            await trio.sleep(RETRY_SECONDS)

    async def _problem_now(self, name: Name, saved: Saved) -> str:
        with suppress(GpulayerError, LinkBroken):
            async with AsyncExitStack() as stack:
                return (await self._source(stack, name, saved)).offer.problem
        return ""

    async def _source(self, stack: AsyncExitStack, name: Name, saved: Saved) -> Source:
        if saved.node != self.node:
            return await self._remote(stack, name, saved.node)
        # The job may change its files in place, so it gets links only to those of a sandbox that it replaces.
        is_replaced = not saved.serial and saved.job is None and not self.is_directory
        return await self._local(stack, name, may_link=is_replaced)

    async def _local(self, stack: AsyncExitStack, name: Name, *, may_link: bool) -> Source:
        offer, source = await trio.to_thread.run_sync(
            partial(transfer.offer_of, self.store, name, is_ahead=self.is_ahead, is_directory=self.is_directory)
        )
        if source is not None:
            stack.callback(source.close)

        async def fill(tree: NewTree | None, entries: Sequence[CheckpointEntry]) -> None:
            if tree is not None and source is not None:
                await trio.to_thread.run_sync(self._copy, source, tree, entries, may_link)
                self.store.note_passed_on(name, entries)

        return Source(offer, fill)

    def _copy(self, source: Tree, tree: NewTree, entries: Sequence[CheckpointEntry], may_link: bool) -> None:
        assert self.arrival is not None
        meter = self.arrival.meter

        def on_bytes(count: int) -> None:
            trio.from_thread.check_cancelled()
            meter.add(count)

        with _filling(tree, entries):
            files = tree.begin(entries, source if may_link else None)
            size = sum(each.size for each in files)
            meter.total_bytes += size
            transfer.require_room(partial(self.store.has_room_to_restore, up_to=self.up_to), size)
            for each in files:
                tree.copy(each, source, on_bytes)

    async def _remote(self, stack: AsyncExitStack, name: Name, node: NodeId) -> Source:
        link = await stack.enter_async_context(self.links.to(node))

        def ask() -> CheckpointOffer:
            link.begin_checkpoint()
            transfer.send(link, Request("fetch", str(name), is_ahead=self.is_ahead, is_directory=self.is_directory))
            return transfer.receive(link, CheckpointOffer)

        offer = await link.run(ask)

        async def fill(tree: NewTree | None, entries: Sequence[CheckpointEntry]) -> None:
            await link.run(partial(self._receive, link, name, offer, tree, entries))

        return Source(offer, fill)

    def _receive(
        self,
        link: BlobLink,
        name: Name,
        offer: CheckpointOffer,
        tree: NewTree | None,
        entries: Sequence[CheckpointEntry],
    ) -> None:
        assert self.arrival is not None
        # The tree changes only when everything is here, so a failure leaves nothing to clear.
        with _filling(None, entries):
            incoming = Incoming(
                self.arrival, [each for each in entries if each.kind == "file"], is_from_copy=bool(name.serial)
            )
            transfer.require_room(partial(self.store.has_room_to_restore, up_to=self.up_to), incoming.lacking_bytes)
            for copy in self.store.names():
                if copy.serial and copy.attempt == name.attempt:
                    self._take_from_copy(copy, incoming)
            transfer.receive_files(link, offer, incoming, hashes=bool(name.serial))
            self.store.note_fetched(name.attempt)
            if tree is not None:
                tree.begin(entries, None)
                incoming.move_into(tree)

    def _take_from_copy(self, name: Name, incoming: Incoming) -> None:
        """Spare the network the files that have come here with a copy."""
        with suppress(OSError, Changed), closing(self.store.open(name)) as copy:
            verifiable = {each for each in copy.entries if each.path in copy.digests}
            for each in incoming.files:
                if each in verifiable and not incoming.starts[each.path]:
                    incoming.copy(each, map(_unless_cancelled, copy.read(each)))


@contextmanager
def _filling(tree: NewTree | None, entries: Sequence[CheckpointEntry]) -> Iterator[None]:
    try:
        yield
    except LinkBroken, Changed, Damaged:
        if tree is not None:
            tree.clear()
        raise
    except OSError as error:
        raise OSError(error.errno, transfer.describe(error, entries)) from error


def _unless_cancelled(piece: bytes) -> bytes:
    trio.from_thread.check_cancelled()
    return piece
