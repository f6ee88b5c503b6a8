"""Produce a backup with bundles and usage, on the leader, which first fetches what it lacks."""

import json
import time
from collections.abc import AsyncGenerator
from functools import partial

import msgspec
import trio

from gpulayer import __version__
from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.scheduling.usage_gaps import fill_gaps
from gpulayer.api.transfers.bundle_copies import TRANSFER_WAIT_SECONDS, has_fetched
from gpulayer.core.cluster.commands import Announce
from gpulayer.core.cluster.nodes.feature_levels import is_paused
from gpulayer.core.usage.spans import to_ms
from gpulayer.model.errors import StorageFailed, Unreachable
from gpulayer.model.state.cluster import ClusterState
from gpulayer.runtime.storage.chunk_store import ChunksMissing
from gpulayer.wire.backup import backup_of
from gpulayer.wire.backup_archive import CHUNKS, STATE, USAGE, ArchiveWriter, BackupSummary


class WholeBackup:
    def __init__(self, node: NodeFacade) -> None:
        self._node = node
        self._made_at_utc = time.time()
        self._writer = ArchiveWriter(self._made_at_utc)
        self.summary: BackupSummary = {"jobs": 0, "nodes": 0, "bundles": 0, "missing": []}

    async def pieces(self) -> AsyncGenerator[bytes]:
        """Yield the file's bytes, and none every few seconds while it waits. Raises GpulayerError."""
        node = self._node
        if not is_paused(node.cluster.state):
            # Usage is recorded up to the latest entry.
            await node.cluster.propose(Announce(kind="backup.started", text="a backup with bundles and usage started"))
        await node.cluster.read()
        state = node.cluster.state
        self.summary["jobs"], self.summary["nodes"] = len(state.jobs), len(state.nodes)
        document = partial(backup_of, state, made_at_utc=self._made_at_utc, version=__version__)
        yield await trio.to_thread.run_sync(lambda: self._writer.member(STATE, json.dumps(document()).encode()))
        with trio.move_on_after(3 * TRANSFER_WAIT_SECONDS):
            await fill_gaps(node)
        since_ms = 0
        until_ms = to_ms(state.time_utc)
        while since_ms < until_ms and (segment := await node.usage.first_segment((since_ms, until_ms))) is not None:
            yield self._writer.member(f"{USAGE}{segment.since_ms}.json", msgspec.json.encode(segment))
            since_ms = segment.until_ms
        written: set[str] = set()
        for digest, needed_by in sorted(_bundles(state).items()):
            try:
                while not await has_fetched(node, digest):
                    yield b""
                for chunk in await node.bundles.in_thread(node.bundles.store.chunks_of, digest):
                    if chunk not in written:
                        yield await node.bundles.in_thread(self._chunk, chunk)
                        written.add(chunk)
                self.summary["bundles"] += 1
            except Unreachable:
                self.summary["missing"] += needed_by
                yield b""
            except ChunksMissing:
                await node.bundles.in_thread(node.bundles.store.verify, digest)
                problem = f"bundle {digest[:12]} was corrupt on {node.node_name}"
                raise StorageFailed(problem, hint="the next backup fetches it again; check that disk") from None
        yield self._writer.end(self.summary)
        await trio.to_thread.run_sync(node.lifecycle.note_backup, abandon_on_cancel=True)

    def _chunk(self, digest: str) -> bytes:
        return self._writer.member(f"{CHUNKS}{digest}", self._node.bundles.store.read(digest))


def _bundles(state: ClusterState) -> dict[str, list[str]]:
    """Return each bundle with the names of what needs it. That of an ended job may already have been evicted."""
    specs = [(job.spec, job.is_live) for job in state.jobs.values()]
    specs += [(past.spec, False) for job in state.live_jobs() for past in job.past]
    found: dict[str, list[str]] = {}
    for spec, is_needed in (*specs, *((each.spec, True) for each in state.schedules.values())):
        if spec.bundle is not None:
            found.setdefault(spec.bundle, []).extend([spec.name] if is_needed else [])
    return found
