"""Keep jobs that are about to start from counting against --max-queued-jobs.

Every job begins in the queue, and apply() cannot tell whether it will stay there. So a submit that finds its owner's
queue full first lets the leader place what fits. apply() alone enforces the limit, which therefore holds exactly.
"""

import trio

from gpulayer.api.components.facade import NodeFacade
from gpulayer.core.cluster.applied import Accepted, Rejected
from gpulayer.core.cluster.commands import SubmitJob
from gpulayer.core.cluster.scheduling.owner_limits import obstacle_to_queue
from gpulayer.core.cluster.trials import tried_on
from gpulayer.core.leader.scheduling.plan_commands import as_command
from gpulayer.model.errors import Refused
from gpulayer.model.state.cluster import ClusterState

# A plan commits within milliseconds. This bounds the wait on a stalled leader, well within a client's timeout.
WAIT_SECONDS_MAX = 10.0
RETRY_SECONDS = 0.01


async def propose_submit(node: NodeFacade, command: SubmitJob) -> Accepted:
    """Commit a submit, once the owner's queue has room or holds only jobs that have to wait."""
    cluster = node.cluster
    owner = command.owner
    if cluster.state.policy.limit(owner, "max_queued_jobs") is None:
        return await cluster.propose(command)
    deadline = trio.current_time() + WAIT_SECONDS_MAX
    while True:
        with trio.move_on_at(deadline):
            await node.changes.wait_until(lambda: not _is_full_for_a_moment(node, owner))
        had_room = obstacle_to_queue(cluster.state, owner) is None
        try:
            return await cluster.propose(command)
        except Refused:
            # Concurrent submits may have taken the room, with jobs that are about to start too.
            if not had_room or trio.current_time() > deadline or _has_other_obstacle(cluster.state, command):
                raise
        await trio.sleep(RETRY_SECONDS)


def _is_full_for_a_moment(node: NodeFacade, owner: str) -> bool:
    """Return whether the owner's queue is full, and the next plan takes a job out of it."""
    state = node.cluster.state
    if obstacle_to_queue(state, owner) is None:
        return False
    plan = node.planner.plan(state, node.closed_nodes.now(), why_of=())
    placed = (state.jobs[each.job] for each in plan.placements)
    return any(job.owner == owner and not job.is_active for job in placed)


def _has_other_obstacle(state: ClusterState, command: SubmitJob) -> bool:
    return obstacle_to_queue(state, command.owner) is None and isinstance(tried_on(state, [command]), Rejected)


def after_next_plan(node: NodeFacade, state: ClusterState) -> ClusterState:
    """Return a trial state after the leader's next plan, or the same state if that takes no job out of the queue."""
    plan = node.planner.plan(state, node.closed_nodes.now(), why_of=())
    after = tried_on(state, [as_command(plan)])
    if isinstance(after, Rejected) or len(after.job_table.active) <= len(state.job_table.active):
        return state
    return after
