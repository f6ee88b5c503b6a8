"""Start the retry of a batch job now, on its owner's word that the unreachable attempt is dead.

The leader cannot know that. While only the daemon of gpu1 is down, it therefore holds back a retry that would write to
the same directory (core/cluster/jobs/shared_directory.py). `job restart` ends that wait.
"""

from collections.abc import Collection

from gpulayer.api.components.facade import NodeFacade
from gpulayer.core.cluster.jobs.shared_directory import may_meet_a_retry
from gpulayer.core.leader.nodes.node_loss import loss_commands, recorded_outcomes
from gpulayer.model.jobs.replicas.replica import Assignment
from gpulayer.model.nodes.node_view import Table
from gpulayer.model.reasons.nodes import NODE_LOST
from gpulayer.model.state.cluster import ClusterState, Job


def in_the_way_of_retries(
    state: ClusterState, table: Table, job: Job, indexes: Collection[int] | None
) -> list[Assignment]:
    """Return the unreachable attempts for which the retries of these replicas wait. None stands for all replicas."""
    away = {node.id for node in table.nodes.values() if node.state in ("unsupervised", "silent")}
    # The ranks of a gang start again together, so each of them must be given up.
    is_whole_job = indexes is None or job.spec.nodes is not None
    named = frozenset(indexes or ())
    return [
        instance
        for replica in job.replicas
        if is_whole_job or replica.index in named
        for instance in replica.instances
        if instance.node in away and may_meet_a_retry(state, job, replica, instance)
    ]


async def give_up(node: NodeFacade, table: Table, instances: Collection[Assignment]) -> None:
    """Declare the attempts lost, as the leader would at the end of the wait. One that has ended keeps its outcome."""
    for id in sorted({instance.node for instance in instances}):
        seen = table.nodes[id]
        why = NODE_LOST.reason(f"{seen.name} is {seen.state}, and a user has asked for a retry")
        there = [instance for instance in instances if instance.node == id]
        reports, lost = loss_commands(node.cluster.state.nodes[id], there, recorded_outcomes(seen.replicas), why)
        for report in reports:
            await node.cluster.propose(report)
        await node.cluster.propose(lost)
