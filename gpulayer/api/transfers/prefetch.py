"""The requests between the leader and the nodes that fetch the files of waiting jobs (node/prefetch.py)."""

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.peer_calls import peer_call
from gpulayer.core.cluster.checkpoints import resumption
from gpulayer.core.leader.jobs.prefetch import Prefetch
from gpulayer.model.ids import JobId


@peer_call("prefetches")
async def order_prefetches(node: NodeFacade, orders: list[Prefetch]) -> dict[JobId, str]:
    """Take the leader's orders to fetch inputs and checkpoints, and report the progress."""
    return node.prefetching.order(orders)


@peer_call("live-jobs", is_for_leader=True)
async def live_jobs(node: NodeFacade, jobs: set[JobId]) -> set[JobId]:
    """Return those of some jobs that are live, or that a live job resumes."""
    await node.cluster.read()
    state = node.cluster.state
    resumed = {job for job, _ in resumption.heirs(state)}
    return {id for id in jobs if id in resumed or (id in state.jobs and state.jobs[id].is_live)}
