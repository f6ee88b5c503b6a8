"""On the leader: ask every node about files that are to go."""

import trio

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.peer_calls import PEER_SECONDS_MAX, PeerCall, nodes_that_are, peer_call
from gpulayer.core.disk.pruning import EndedJob, FilesQuery, JobFiles
from gpulayer.model.ids import NodeId
from gpulayer.model.jobs.files.retention import Removal

# Keeps a request below the size limit of a body.
JOBS_PER_REQUEST_MAX = 1000


async def pruned_earlier(node: NodeFacade) -> list[EndedJob]:
    """Return the unlisted jobs that still have files on a reachable node."""
    answers = await _ask_all(node, _pruned_jobs, None)
    by_id = {job.id: job for jobs in answers.values() for job in jobs}
    # A restored backup may list such a job again.
    unlisted = (job for job in by_id.values() if job.id not in node.cluster.state.jobs)
    return sorted(unlisted, key=lambda job: job.ended_at_utc)


async def expiring(node: NodeFacade, expiry_utc: float) -> dict[NodeId, list[Removal]]:
    """Return what a retention period would delete on each node that has answered in time."""
    return await _ask_all(node, _expiring, expiry_utc)


async def prune_files(node: NodeFacade, query: FilesQuery, only: NodeId | None = None) -> dict[NodeId, list[JobFiles]]:
    """Return the files on each node that has answered in time. With `only`, the others are not asked."""
    parts: list[dict[NodeId, list[JobFiles]]] = []
    reachable = nodes_that_are(node, "alive", "suspect")

    async def send(part: FilesQuery) -> None:
        questions = {peer: part for peer in reachable if only in (None, peer)}
        answers = await _prune_files.on_each(node, questions, within_seconds=PEER_SECONDS_MAX)
        parts.append({peer: [] for peer in reachable if peer not in questions} | answers.found)

    # All at once, so that a node which runs out of time has still received every job.
    async with trio.open_nursery() as nursery:
        for start in range(0, len(query.jobs), JOBS_PER_REQUEST_MAX):
            nursery.start_soon(send, FilesQuery(query.jobs[start : start + JOBS_PER_REQUEST_MAX], query.action))
    complete = [peer for peer in node.peers.table().nodes if all(peer in part for part in parts)]
    return {peer: [files for part in parts for files in part[peer]] for peer in complete}


async def _ask_all[Q, A](node: NodeFacade, call: PeerCall[Q, A], question: Q) -> dict[NodeId, A]:
    questions = dict.fromkeys(nodes_that_are(node, "alive", "suspect"), question)
    return (await call.on_each(node, questions, within_seconds=PEER_SECONDS_MAX)).found


@peer_call("pruned/jobs", method="GET")
async def _pruned_jobs(node: NodeFacade, _: None) -> list[EndedJob]:
    return await node.disk.pruned_jobs()


@peer_call("retention/expiring")
async def _expiring(node: NodeFacade, expiry_utc: float) -> list[Removal]:
    return await node.disk.expiring(expiry_utc)


@peer_call("pruned/files")
async def _prune_files(node: NodeFacade, query: FilesQuery) -> list[JobFiles]:
    return await node.disk.prune_files(query)
