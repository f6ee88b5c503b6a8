"""On the leader: ask every node about files that are to go. api/transfers/retention.py serves the requests."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

import trio

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.transfers.retention_requests import EXPIRING_PATH
from gpulayer.api.weights.weight_sets import PEER_SECONDS_MAX, ask
from gpulayer.core.disk.pruning import EndedJob, FilesQuery, JobFiles
from gpulayer.model.errors import GpulayerError
from gpulayer.model.ids import NodeId
from gpulayer.model.jobs.files.retention import Removal

JOBS_PATH = "/v1/local/pruned/jobs"
FILES_PATH = "/v1/local/pruned/files"
# Keeps a request below the size limit of a body.
JOBS_PER_REQUEST_MAX = 1000


async def pruned_earlier(node: NodeFacade) -> list[EndedJob]:
    """Return the unlisted jobs that still have files on a reachable node."""

    async def jobs_on(peer: NodeId) -> list[EndedJob]:
        if peer == node.node_id:
            return await node.disk.pruned_jobs()
        return await ask(node, peer, "GET", JOBS_PATH, list[EndedJob])

    answers = await _ask_all(node, jobs_on)
    by_id = {job.id: job for jobs in answers.values() for job in jobs}
    # A restored backup may list such a job again.
    unlisted = (job for job in by_id.values() if job.id not in node.cluster.state.jobs)
    return sorted(unlisted, key=lambda job: job.ended_at_utc)


async def expiring(node: NodeFacade, expiry_utc: float) -> dict[NodeId, list[Removal]]:
    """Return what a retention period would delete on each node that has answered in time."""

    async def removals_on(peer: NodeId) -> list[Removal]:
        if peer == node.node_id:
            return await node.disk.expiring(expiry_utc)
        return await ask(node, peer, "POST", EXPIRING_PATH, list[Removal], expiry_utc)

    return await _ask_all(node, removals_on)


async def prune_files(node: NodeFacade, query: FilesQuery, only: NodeId | None = None) -> dict[NodeId, list[JobFiles]]:
    """Return the files on each node that has answered in time. With `only`, the others are not asked."""
    parts: list[dict[NodeId, list[JobFiles]]] = []

    async def files_on(part: FilesQuery, peer: NodeId) -> list[JobFiles]:
        if only not in (None, peer):
            return []
        if peer == node.node_id:
            return await node.disk.prune_files(part)
        return await ask(node, peer, "POST", FILES_PATH, list[JobFiles], part)

    async def send(part: FilesQuery) -> None:
        parts.append(await _ask_all(node, partial(files_on, part)))

    # All at once, so that a node which runs out of time has still received every job.
    async with trio.open_nursery() as nursery:
        for start in range(0, len(query.jobs), JOBS_PER_REQUEST_MAX):
            nursery.start_soon(send, FilesQuery(query.jobs[start : start + JOBS_PER_REQUEST_MAX], query.action))
    complete = [peer for peer in node.peers.table().nodes if all(peer in part for part in parts)]
    return {peer: [files for part in parts for files in part[peer]] for peer in complete}


async def _ask_all[T](node: NodeFacade, request: Callable[[NodeId], Awaitable[T]]) -> dict[NodeId, T]:
    answers = {}

    async def ask_one(peer: NodeId) -> None:
        with suppress(GpulayerError, OSError), trio.move_on_after(PEER_SECONDS_MAX):
            answers[peer] = await request(peer)

    async with trio.open_nursery() as nursery:
        for seen in node.peers.table().nodes.values():
            if seen.state in ("alive", "suspect"):
                nursery.start_soon(ask_one, seen.id)
    return answers
