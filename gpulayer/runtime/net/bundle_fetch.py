"""Fetch the chunks that this node lacks from its peers (blob_links.py), and unpack bundles.

Concurrent callers share one transfer per bundle. Chunks are stored as they arrive, so an interrupted transfer resumes.
"""

import errno
import random
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import structlog
import trio

from gpulayer.core.bundle_holders import ranked_nodes
from gpulayer.model.errors import GpulayerError, InvalidRequest, StorageFailed, Unreachable
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.node_view import Table
from gpulayer.runtime.net.blob_links import BlobLink, BlobLinks, LinkBroken
from gpulayer.runtime.storage.bundle_unpack import unpack
from gpulayer.runtime.storage.chunk_store import ChunksMissing, ChunkStore

log = structlog.get_logger()

REQUESTS_PER_TRANSFER = 4
CHUNKS_PER_REQUEST = 8
TRANSFERS_MAX = 4
# The root, the pages and the data take three rounds. More are needed only if chunks are found corrupt.
ROUNDS_MAX = 8
UNPACKS_MAX = 3


@dataclass(slots=True)
class _Transfer:
    ended: trio.Event = field(default_factory=trio.Event)
    error: GpulayerError | None = None


class BundleFetcher:
    """This node's chunk store, as asynchronous code uses it. Every failure is a GpulayerError."""

    def __init__(
        self,
        store: ChunkStore,
        node_name: str,
        table: Callable[[], Table],
        links: BlobLinks,
    ) -> None:
        self.store = store
        self._name = node_name
        self._table = table
        self._links = links
        self._transfers: dict[str, _Transfer] = {}
        self._slots = trio.CapacityLimiter(TRANSFERS_MAX)
        self._threads = trio.CapacityLimiter(4)
        self._unpackers = trio.CapacityLimiter(2)
        self._nursery: trio.Nursery | None = None

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        async with trio.open_nursery() as self._nursery:
            task_status.started()
            await trio.sleep_forever()

    async def in_thread[T](self, work: Callable[..., T], *args: Any) -> T:
        try:
            return await trio.to_thread.run_sync(work, *args, limiter=self._threads, abandon_on_cancel=True)
        except OSError as error:
            raise self._storage_error(error) from error

    async def missing(self, digest: str, *, needs_space: bool = False, is_upload: bool = False) -> list[str]:
        return await self.in_thread(self.store.missing, digest, needs_space, is_upload)

    async def fetch(self, digest: str, source: NodeId | None = None) -> None:
        """Return when this node holds the whole bundle. The transfer continues if the caller is cancelled."""
        if digest not in self._transfers and not await self.missing(digest):
            return
        if (transfer := self._transfers.get(digest)) is None:
            assert self._nursery is not None
            transfer = self._transfers[digest] = _Transfer()
            self._nursery.start_soon(self._transfer, digest, source, transfer)
        await transfer.ended.wait()
        if transfer.error is not None:
            raise transfer.error

    async def provide(self, digest: str, work: Path | None) -> None:
        """Fetch a bundle, and unpack it into `work` if that is given."""
        for _ in range(UNPACKS_MAX):
            await self.fetch(digest)
            if work is None:
                return
            try:
                check = trio.from_thread.check_cancelled
                return await trio.to_thread.run_sync(unpack, self.store, digest, work, check, limiter=self._unpackers)
            except OSError as error:
                raise self._storage_error(error) from error
            except ChunksMissing:
                await self.in_thread(self.store.verify, digest)  # find all corrupt chunks at once
        name = self._name
        raise StorageFailed(f"bundle {digest[:12]} keeps getting corrupted on {name}", hint=f"check the disk of {name}")

    async def _transfer(self, digest: str, source: NodeId | None, transfer: _Transfer) -> None:
        try:
            async with self._slots:
                await self._fetch_all(digest, source)
        except GpulayerError as error:
            log.warning("bundle.not_fetched", digest=digest, reason=error.message)
            transfer.error = error
        finally:
            del self._transfers[digest]
            transfer.ended.set()

    async def _fetch_all(self, digest: str, source: NodeId | None) -> None:
        table = self._table()
        peers = [each for each in ranked_nodes(table, digest) if each != table.seen_by]
        # Starting at a random peer spreads the load once more nodes hold the bundle.
        firsts = [
            [source] if source else random.sample(peers, min(1, len(peers))) for _ in range(REQUESTS_PER_TRANSFER)
        ]
        orders = [list(dict.fromkeys([*first, *peers])) for first in firsts]
        errors: list[GpulayerError] = []

        async def work(wanted: list[str], order: list[NodeId]) -> None:
            try:
                held: list[str] = []
                failures = 0
                while (held or wanted) and not errors:
                    if failures >= len(order):
                        raise self._unavailable(digest)
                    before = held[:1]
                    await self._fetch_from(order[0], held, wanted)
                    # Count the peers that lack one and the same chunk.
                    if held[:1] == before:
                        failures += 1
                    elif held:
                        failures = 1  # this peer is the first to lack another chunk
                    else:
                        failures = 0
                    order.append(order.pop(0))
            except GpulayerError as error:
                errors.append(error)

        for _ in range(ROUNDS_MAX):
            if not (wanted := await self.missing(digest, needs_space=True)):
                return
            async with trio.open_nursery() as nursery:
                for order in orders:
                    nursery.start_soon(work, wanted, order)
            if errors:
                raise errors[0]
        raise self._unavailable(digest)

    async def _fetch_from(self, peer: NodeId, held: list[str], wanted: list[str]) -> None:
        """Fetch the chunks in `held`, and further ones, until the peer fails. Those that it lacks stay in `held`."""

        def take(digest: str, content: bytes | None) -> None:
            try:
                if content is not None:
                    self.store.write(digest, content)
                    held.remove(digest)
            except InvalidRequest:
                log.warning("chunk.corrupt", digest=digest, node=peer)

        def by_link(link: BlobLink) -> None:
            for digest, content in link.chunks(list(held)):
                take(digest, content)

        try:
            async with self._links.to(peer) as link:
                while held or wanted:
                    held.extend(wanted.pop() for _ in range(min(len(wanted), CHUNKS_PER_REQUEST - len(held))))
                    await link.run(partial(by_link, link))
                    if held:
                        return
        except StorageFailed:
            raise
        except (GpulayerError, LinkBroken) as error:
            log.debug("chunk.not_served", node=peer, reason=str(error))
        except OSError as error:
            raise self._storage_error(error) from error

    def _unavailable(self, digest: str) -> Unreachable:
        return Unreachable(
            f"{self._name} cannot reach a node that has an intact copy of bundle {digest[:12]}",
            hint="start the nodes that are down, or upload the same files again with --bundle",
        )

    def _storage_error(self, error: OSError) -> StorageFailed:
        name = self._name
        is_full = error.errno in (errno.ENOSPC, errno.EDQUOT)
        return StorageFailed(
            f"cannot store the bundle on {name}: {error.strerror or error}",
            hint=f"free up space in the data directory of {name}" if is_full else f"check the disk of {name}",
            code="disk_full" if is_full else None,
        )
