"""While this node leads a restored cluster, ask the backup's members for their services' directories.

core/cluster/services/restores.py applies the reports. A member that is away is asked whenever it returns.
"""

import math
from contextlib import suppress

import trio

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.transfers.retention_requests import DirectoriesQuery, service_directories
from gpulayer.core.cluster.commands import EndRestoreWait, NoteDirectories
from gpulayer.core.cluster.nodes.feature_levels import is_paused
from gpulayer.model.errors import GpulayerError
from gpulayer.model.ids import NodeId
from gpulayer.model.jobs.files.restores import WAIT_SECONDS, Restore
from gpulayer.runtime.ticks import next_tick

POLL_SECONDS = 1.0
# A node with the directories of unknown services is asked this often whether somebody has removed them.
RECHECK_SECONDS = 30.0


async def watch_restore(node: NodeFacade) -> None:
    next_request_at: dict[NodeId, float] = {}
    wait_ends_at = math.inf

    async def collect(member: NodeId, restore: Restore) -> None:
        with suppress(GpulayerError):  # it is asked again
            await _collect(node, member, restore)
        has_answered = node.cluster.state.restore is None or member not in node.cluster.state.restore.unanswered
        next_request_at[member] = trio.current_time() + (RECHECK_SECONDS if has_answered else 0.0)

    async with trio.open_nursery() as nursery:
        while True:
            await next_tick(POLL_SECONDS)
            restore = node.cluster.state.restore if node.cluster.leads else None
            if restore is None or is_paused(node.cluster.state):  # a paused cluster commits no report
                wait_ends_at = math.inf
                continue
            now = trio.current_time()
            for member in restore.unanswered.union(restore.unknown):
                seen = node.peers.table().nodes.get(member)
                if seen is not None and seen.state == "alive" and now >= next_request_at.get(member, 0.0):
                    next_request_at[member] = math.inf
                    nursery.start_soon(collect, member, restore)
            # Cluster time advances only with commits, so each leader counts the wait on its own clock.
            wait_ends_at = min(wait_ends_at, now + WAIT_SECONDS)
            if restore.is_waiting and restore.unanswered and now >= wait_ends_at:
                with suppress(GpulayerError):  # it is proposed again
                    await node.cluster.propose(EndRestoreWait())


async def _collect(node: NodeFacade, member: NodeId, restore: Restore) -> None:
    """Raises GpulayerError."""
    if member in restore.unanswered:
        known = None
        stateful = frozenset(job.id for job in node.cluster.state.live_jobs() if job.spec.stateful)
        query = DirectoriesQuery(jobs=stateful, used_since_utc=restore.backup_at_utc)
    else:
        known = restore.unknown[member].directories
        query = DirectoriesQuery(jobs=frozenset(each.job for each in known))

    report = await service_directories.on(node, member, query)
    if known is None:
        await node.cluster.propose(report)
        return
    # A replica that the service has gained since, by scaling, has its own record of its directories.
    jobs = node.cluster.state.jobs
    unknown = (each for each in report.found if each.job not in jobs or not jobs[each.job].find_replica(each.replica))
    remaining = set(unknown).intersection(known)
    if remaining != set(known):
        found = tuple(each for each in known if each in remaining)
        await node.cluster.propose(NoteDirectories(node=member, path=report.path, found=found))
