"""Carry out the leader's orders to fetch weights: from this node's own disk, from peers, or from the hub.

A *set* of weights is the files of one model or data set, which its *manifest* lists. The *hub* is Hugging Face. The
leader keeps sending its full list of *orders* to `follow`. For example, gpu1 and gpu2 both need a model. Only gpu1's
order has `may_download`, and gpu2 copies from its `sources` while the files still arrive there. Each file is checked
against its digest, and `commit` then adds the set to the store (store.py).

A *required* set may take the disk space of *spare* ones, which are fetched only in advance. Two kinds of set hold an
engine instead of a model: a *release* is a llama.cpp archive to unpack, and a manifest without parts stands for an
*environment* that each node installs by itself.
"""

import errno
import os
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import structlog
import trio
from msgspec.structs import replace

from gpulayer.core.disk.ranks import FOR_A_GUESS, FOR_A_JOB, Cost
from gpulayer.core.serving import llama_conda
from gpulayer.core.serving.environments import ENVIRONMENTS, Environment
from gpulayer.core.serving.llama_releases import Release, release_in
from gpulayer.model.errors import GpulayerError, Refused, StorageFailed, Unreachable
from gpulayer.model.ids import NodeId
from gpulayer.model.reasons.files import DISK_FULL
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.trees.weights import File, Manifest, Pack, key_of, parse_reference
from gpulayer.runtime.net.blob_links import BlobLink, BlobLinks, LinkBroken
from gpulayer.runtime.storage.removal import remove_tree
from gpulayer.runtime.storage.room import MakeRoom
from gpulayer.runtime.weights import conda_builds, environments, release_files
from gpulayer.runtime.weights.hub import Hub
from gpulayer.runtime.weights.listings import Listings
from gpulayer.runtime.weights.neighbours import clone_environment
from gpulayer.runtime.weights.pack_store import SYNC_BYTES
from gpulayer.runtime.weights.release_site import ReleaseSite
from gpulayer.runtime.weights.store import WeightStore, hash_file
from gpulayer.runtime.weights.warmer import WeightWarmer
from gpulayer.wire.peer.weights import FetchOrder, FetchReport

log = structlog.get_logger()

FILES_AT_ONCE = 4
# A transfer stops when no leader has repeated its order for this long. What has arrived is kept.
ORDER_SECONDS = 60.0
# A source that has had nothing new for this many requests, of a second each, loses its turn.
EMPTY_RESPONSES_MAX = 5
SOURCES_PAUSE_SECONDS = 0.2
WRONG_CHECKSUMS_MAX = 3
# Two transfers that have less than this part in common run side by side, and each fetches the common files.
SHARED_PART = 0.1
# Measuring an installation reads tens of thousands of inodes.
MEASURE_SECONDS = 3.0
_FREE_SPACE = (
    "free space on the node, raise storage.weights_max, or see gpulayer model list; "
    'to use a larger volume, see "A second disk" in docs/reference/disk.md'
)
_check_cancelled = trio.from_thread.check_cancelled


@dataclass(slots=True)
class _Fetch:
    manifest: Manifest
    order: FetchOrder
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    phase: trio.CancelScope = field(default_factory=trio.CancelScope)
    """Cancelled when the node starts or stops being the one that downloads."""
    ended: trio.Event = field(default_factory=trio.Event)
    missing: dict[str, File] = field(default_factory=dict)
    owned: frozenset[str] = frozenset()
    """The digests whose partial files it writes, from which peers copy."""
    wrong_checksums: int = 0
    installed_bytes: int = 0
    failure: Reason | None = None


class WeightFetcher:
    """This node's weights, as asynchronous code uses them. Every failure is a GpulayerError."""

    def __init__(
        self,
        store: WeightStore,
        links: BlobLinks,
        env: Mapping[str, str],
        *,
        make_room: MakeRoom,
        advice: Callable[[], str] = lambda: "",
        on_change: Callable[[], None],
    ) -> None:
        self.store = store
        self.hub = Hub(env)
        self.listings = Listings(self.hub, self.start_soon)
        self.releases = ReleaseSite(env)
        self.warmer = WeightWarmer(store)
        self._links = links
        self._env = env
        self._make_room = make_room
        self._advice = advice
        self._on_change = on_change
        self._admission = trio.Lock()
        self._fetches: dict[str, _Fetch] = {}
        self._running: list[_Fetch] = []
        self._threads = trio.CapacityLimiter(16)
        self._nursery: trio.Nursery | None = None

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        async with trio.open_nursery() as self._nursery:
            task_status.started()
            await self.warmer.run()

    def start_soon(self, task: Callable[..., Awaitable[None]], *args: object) -> None:
        assert self._nursery is not None
        self._nursery.start_soon(task, *args)

    async def in_thread[T](self, work: Callable[..., T], *args: Any) -> T:
        """Call a method of the store, and publish any change of its sets."""
        before = self.store.sets
        try:
            with _storage_errors():
                return await trio.to_thread.run_sync(work, *args, limiter=self._threads)
        finally:
            if self.store.sets is not before:
                self._on_change()

    async def commit(self, manifest: Manifest) -> None:
        try:
            await self.in_thread(self.store.commit, manifest)
        finally:
            if manifest.packs:
                self.start_soon(self._sweep)

    async def remove(self, key: str) -> None:
        await self.in_thread(self.store.remove, key)
        self.start_soon(self._sweep)

    async def _sweep(self) -> None:
        await trio.to_thread.run_sync(self.store.sweep, abandon_on_cancel=True)

    async def make_room(self, manifest: Manifest, *, is_required: bool, extra_bytes: int = 0) -> None:
        """Make room for an arriving set. A required one also takes the room of spare copies that are under way."""
        while True:
            async with self._admission:
                spare = await self._admit(manifest, is_required, extra_bytes)
            if spare is None:
                return
            text = "too little disk space: a job needs the room for other weights"
            spare.failure = DISK_FULL.reason(text, hint=_FREE_SPACE)
            spare.scope.cancel()
            await spare.ended.wait()

    async def _admit(self, manifest: Manifest, is_required: bool, extra_bytes: int) -> _Fetch | None:
        """Admit a set, or return a spare transfer that must stop first. Raises StorageFailed if it cannot fit."""

        async def has_room(up_to: Cost, *, yielding_bytes: int = 0) -> tuple[bool, str]:
            extra = extra_bytes - yielding_bytes
            demand, why_not = await self.in_thread(
                partial(self.store.demand, manifest, is_required=is_required, extra_bytes=extra)
            )
            return await self._make_room(replace(demand, up_to=up_to, is_trial=yielding_bytes > 0)), why_not

        with _storage_errors():
            fits, why_not = await has_room(Cost.SPARE if is_required else FOR_A_GUESS)
            if not fits and is_required:
                # A spare transfer is cheaper than a running array's input.
                others = (each for each in self._running if each.manifest.key != manifest.key)
                spares = [each for each in others if not each.order.is_required]
                yielding_bytes = sum(size for each in spares for size in each.manifest.blobs.values())
                if yielding_bytes and (await has_room(FOR_A_JOB, yielding_bytes=yielding_bytes))[0]:
                    return spares[-1]
                fits, why_not = await has_room(FOR_A_JOB)
        if not fits:
            hint = "; ".join(filter(None, (_FREE_SPACE, self._advice() if is_required else "")))
            raise StorageFailed(f"too little disk space: {why_not}", hint=hint, code="disk_full")
        self.store.admit(manifest)
        return None

    async def read(self, file: File, start: int, end: int, holders: Sequence[NodeId]) -> bytes:
        """Return a range of a stored file, from this node or else from one of `holders`."""
        with suppress(StorageFailed):
            return await self.in_thread(self.store.read, file, start, end)
        for holder in holders:
            with suppress(Unreachable, LinkBroken):
                async with self._links.to(holder) as link:
                    return await link.run(partial(_read_from, link, file, start, end))
        raise Unreachable(f"no node has sent {file.path}", hint="see gpulayer node list")

    async def follow(self, orders: Sequence[FetchOrder]) -> list[FetchReport]:
        """Make these the only transfers, and report on each. A failure is reported once; the next order retries."""
        for reference in self._fetches.keys() - {order.reference for order in orders}:
            self._fetches.pop(reference).scope.cancel()
        for order in orders:
            fetch = self._fetches.get(order.reference)
            if fetch is not None and fetch.ended.is_set() and fetch.failure is None:
                fetch = None
                del self._fetches[order.reference]
            if fetch is None and order.manifest is not None and key_of(order.reference) not in self.store.sets:
                fetch = self._fetches[order.reference] = _Fetch(order.manifest, order)
                self.start_soon(self._run, fetch)
            if fetch is not None:
                if order.may_download != fetch.order.may_download:
                    fetch.phase.cancel()
                fetch.order, fetch.scope.deadline = order, trio.current_time() + ORDER_SECONDS
        return [await self._report(order.reference) for order in orders]

    async def _report(self, reference: str) -> FetchReport:
        if (fetch := self._fetches.get(reference)) is None:
            return FetchReport(needs_manifest=key_of(reference) not in self.store.sets)
        if fetch.failure is not None:
            return FetchReport(failure=self._fetches.pop(reference).failure)
        if not fetch.manifest.parts:
            return FetchReport(done_bytes=fetch.installed_bytes)
        return FetchReport(done_bytes=await self.in_thread(self.store.bytes_of, fetch.manifest))

    async def _run(self, fetch: _Fetch) -> None:
        manifest = fetch.manifest
        earlier = list(self._running)
        self._running.append(fetch)
        try:
            with fetch.scope, self.store.arriving(manifest):
                while any(_waits_for(fetch, each) for each in earlier):  # noqa: ASYNC110
                    await trio.sleep(SOURCES_PAUSE_SECONDS)
                if manifest.key not in self.store.sets:
                    if release := release_in(manifest.reference):
                        await self._fetch_release(fetch, release)
                    elif manifest.parts:
                        await self._fetch(fetch)
                    else:
                        await self._install(fetch)
                    await self.commit(manifest)
                    log.info("weights.fetched", weights=manifest.reference)
        except GpulayerError as error:
            log.warning("weights.not_fetched", weights=manifest.reference, reason=error.message)
            fetch.failure = Reason(code=error.code, text=error.message, hint=error.hint)
        finally:
            self._running.remove(fetch)
            fetch.ended.set()

    async def _install(self, fetch: _Fetch) -> None:
        # A clone shares its files, and so needs no room for them.
        await self.make_room(fetch.manifest, is_required=fetch.order.is_required)
        if await self.in_thread(clone_environment, self.store.root, fetch.manifest.key, _check_cancelled):
            await self.in_thread(remove_tree, environments.cache_of(self.store.directory(fetch.manifest.key)))
            return
        self.start_soon(self._measure, fetch)
        if build := llama_conda.conda_build_in(fetch.manifest.reference):
            await self._install_with(fetch, partial(conda_builds.install, build), {}, llama_conda.EXPECTED_BYTES)
            return
        packages = parse_reference(fetch.manifest.reference).name
        install = partial(environments.install, packages)
        if await environments.suits_cpu_torch(packages, self._env):
            # A firewall may allow the index, but not the host of its files.
            with suppress(Refused):
                await self._install_with(
                    fetch, install, environments.CPU_TORCH, environments.EXPECTED_BYTES_WITH_CPU_TORCH
                )
                return
        await self._install_with(fetch, install, {}, ENVIRONMENTS.get(packages, Environment()).expected_bytes)

    async def _install_with(
        self, fetch: _Fetch, install: Callable[..., Awaitable[None]], settings: Mapping[str, str], expected_bytes: int
    ) -> None:
        written_bytes = partial(self.store.installed_bytes, fetch.manifest.key)
        expected_bytes = max(0, expected_bytes - await self.in_thread(written_bytes))  # by an earlier try
        await self.make_room(fetch.manifest, is_required=fetch.order.is_required, extra_bytes=expected_bytes)
        with _storage_errors():
            await install(self.store.directory(fetch.manifest.key), {**self._env, **settings}, written_bytes)

    async def _measure(self, fetch: _Fetch) -> None:
        """Keep the size of an installation current, for its progress."""
        while not fetch.ended.is_set():
            with suppress(StorageFailed):
                size = await self.in_thread(self.store.installed_bytes, fetch.manifest.key)
                fetch.installed_bytes = max(fetch.installed_bytes, size)
            with trio.move_on_after(MEASURE_SECONDS):
                await fetch.ended.wait()

    async def _fetch_release(self, fetch: _Fetch, release: Release) -> None:
        """The archives stay in the set, so that peers can copy and verify them."""
        manifest = fetch.manifest
        await self._fetch(fetch, extra_bytes=release_files.EXPECTED_GROWTH * sum(manifest.blobs.values()))
        archives = [self.store.blob(file.digest) for file in manifest.files]
        await self.in_thread(
            release_files.unpack, archives, release.backend, self.store.unpacked(manifest.key), _check_cancelled
        )

    async def _fetch(self, fetch: _Fetch, extra_bytes: int = 0) -> None:
        await self.make_room(fetch.manifest, is_required=fetch.order.is_required, extra_bytes=extra_bytes)
        fetch.owned = frozenset(fetch.manifest.blobs).difference(*(each.owned for each in self._running))
        # The largest first, so that the parallel transfers end together.
        for file in sorted({each.digest: each for each in fetch.manifest.parts}.values(), key=lambda each: -each.size):
            if not await self.in_thread(self.store.adopt, file, fetch.manifest, self.hub.cache, _check_cancelled):
                fetch.missing[file.digest] = file
        while fetch.missing:
            with trio.CancelScope() as fetch.phase:
                await (self._download(fetch) if fetch.order.may_download else self._copy_all(fetch))

    def _partial(self, fetch: _Fetch, file: File) -> Path:
        """Return a path to which no other task writes."""
        return self.store.partial(
            file.digest if file.digest in fetch.owned else f"{fetch.manifest.key}.{file.digest}.shared"
        )

    async def _download(self, fetch: _Fetch) -> None:
        reference = parse_reference(fetch.manifest.reference)
        release = release_in(fetch.manifest.reference)
        if reference.scheme != "hf" and release is None:
            hint = "start the nodes that are down, or upload the same files again with gpulayer model pull DIRECTORY"
            raise Refused("no reachable node has the uploaded files", hint=hint)

        async def on_done(file: File, digest: str | None = None) -> None:
            is_good = await self.in_thread(
                self.store.accept, file, fetch.manifest, self._partial(fetch, file), _check_cancelled, digest
            )
            self._note_checksum(fetch, file, is_good=is_good, is_from_hub=True)

        targets = [(file, self._partial(fetch, file)) for file in fetch.missing.values()]
        if release is None:
            await self.hub.download(reference, fetch.order.token, targets, on_done)
            return
        for file, target in targets:
            with _storage_errors():
                await self.releases.download(release, file, target)
            await on_done(file)

    def _note_checksum(self, fetch: _Fetch, file: File, *, is_good: bool, is_from_hub: bool) -> None:
        if is_good:
            del fetch.missing[file.digest]
            return
        site = "the release site" if release_in(fetch.manifest.reference) else "the hub"
        source = site if is_from_hub else "another node"
        log.warning("weights.wrong_checksum", weights=fetch.manifest.reference, path=file.path, source=source)
        fetch.wrong_checksums += 1
        # A second download from the hub would cost as much as the first, so that waits for the leader's retry.
        if is_from_hub or fetch.wrong_checksums >= WRONG_CHECKSUMS_MAX:
            hint = f"check any mirror or proxy before {site}, and the nodes' disks"
            raise Refused(
                f"{file.path or 'a pack of files'} from {source} has the wrong checksum",
                hint=hint,
                code="wrong_checksum",
            )

    async def _copy_all(self, fetch: _Fetch) -> None:
        queue = list(fetch.missing.values())
        errors = list[GpulayerError]()

        async def work() -> None:
            held: list[File] = []
            try:
                while held or queue:
                    for source in fetch.order.sources:
                        with suppress(Unreachable, LinkBroken):
                            if await self._copy_from(fetch, source, held, queue):
                                break
                    else:
                        await trio.sleep(SOURCES_PAUSE_SECONDS)
            except GpulayerError as error:
                errors.append(error)
                nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for _ in range(min(FILES_AT_ONCE, len(queue))):
                nursery.start_soon(work)
        if errors:
            raise errors[0]

    async def _copy_from(self, fetch: _Fetch, source: NodeId, held: list[File], queue: list[File]) -> bool:
        """Copy the file in `held` and further ones until the source fails. Return whether none is left."""
        async with self._links.to(source) as link:
            while held or queue:
                held[:] = held or [queue.pop(0)]
                with _storage_errors():
                    is_good = await link.run(partial(self._copy, link, held[0], fetch))
                if is_good is None:
                    return False
                self._note_checksum(fetch, held[0], is_good=is_good, is_from_hub=False)
                if not is_good:
                    await link.run(partial(link.report_corrupt, held[0].digest))
                    return False
                held.clear()
        return True

    def _copy(self, link: BlobLink, file: File, fetch: _Fetch) -> bool | None:
        """Return whether the complete file is right, or None if the source has no more of it. Blocks."""
        with open(path := self._partial(fetch, file), "ab") as partial_file:
            # Hashing what is already there would be wasted on a source that has nothing to add.
            hasher = None
            synced = partial_file.tell()
            empty = 0

            def take(piece: memoryview) -> None:
                nonlocal hasher, synced
                if not isinstance(file, Pack):  # its files are hashed as they are unpacked
                    hasher = hasher or hash_file(path, file.digest, file.size, _check_cancelled)
                    hasher.update(piece)
                partial_file.write(piece)
                partial_file.flush()
                if partial_file.tell() - synced >= SYNC_BYTES:
                    os.fdatasync(partial_file.fileno())
                    synced = partial_file.tell()

            while (at := partial_file.tell()) < file.size:
                length = link.read(file.digest, at, file.size - at, take)
                empty = 0 if length else empty + 1
                if length < 0:
                    link.report_corrupt(file.digest)  # it may still list a set whose files were deleted
                if length < 0 or empty >= EMPTY_RESPONSES_MAX:
                    return None
        return self.store.accept(file, fetch.manifest, path, _check_cancelled, hasher.hexdigest() if hasher else None)


class _Enough(Exception):
    """Ends a response early. A peer sends many MiB for each request."""


def _read_from(link: BlobLink, file: File, start: int, end: int) -> bytes:
    """Read a range of a peer's file. Blocks, and leaves the link unusable."""
    content = bytearray()

    def take(piece: memoryview) -> None:
        content.extend(piece)
        if len(content) >= end - start:
            raise _Enough

    with suppress(_Enough):
        while (at := start + len(content)) < min(end, file.size):
            if link.read(file.digest, at, file.size - at, take) <= 0:
                raise LinkBroken("the peer lacks the file")
    return bytes(content[: end - start])


def _waits_for(fetch: _Fetch, earlier: _Fetch) -> bool:
    """Return whether an earlier transfer on this node brings so much of the same that it should end first."""
    if earlier.ended.is_set():
        return False
    if earlier.manifest.key == fetch.manifest.key:
        return True
    # The earlier one may be copying from a node that waits for this download.
    if fetch.order.may_download and not earlier.order.may_download:
        return False
    own = fetch.manifest.blobs
    other = earlier.manifest.blobs
    shared = sum(size for digest, size in own.items() if digest in other)
    return shared > SHARED_PART * sum(own.values())


@contextmanager
def _storage_errors() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            text = f"too little disk space: {error.strerror}"
            raise StorageFailed(text, hint=_FREE_SPACE, code="disk_full") from error
        raise StorageFailed(f"cannot store the weights: {error.strerror or error}", hint="check the disk") from error
