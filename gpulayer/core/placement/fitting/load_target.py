"""Choose the node on which a replica starts with the files of an archive. Pure.

The archive is staged before the replica is stopped or placed, so the planner cannot make this choice. For example, db.0
runs on gpu1, and so is loaded there. If gpu1 is down, a node with enough free GPUs is preferred to a full one.

A replica that has no directory on the chosen node is bound to it only by the staged files. A repeated load therefore
chooses again, which lets the replica use GPUs that have become free on another node.
"""

from collections.abc import Container

from gpulayer.core.placement.cluster.allowed_nodes import refusal_by_options
from gpulayer.core.placement.explaining.refusal import is_permanent
from gpulayer.core.placement.fitting.fit import Choice, fit, free_of, without_weights
from gpulayer.model.ids import NodeId
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.hosts import required_node
from gpulayer.model.state.replicas import Replica


def nodes_for_load(state: ClusterState, job: Job, replica: Replica, alive: Container[NodeId]) -> list[NodeId]:
    """Return the nodes on which the replica could start, best first."""
    bound = _node_of(state, job, replica)
    own = None if _is_bound_only_by_load(replica) else bound
    others = () if job.spec.shares_nodes else (each for each in job.wanted if each.index != replica.index)
    taken = {_node_of(state, job, each) for each in others}
    requirements = without_weights(job.spec).requirements
    free = free_of(state)
    ranked = []
    for node in state.nodes.values():
        if node.id not in alive or node.lost_at_utc is not None or node.id in taken:
            continue
        if refusal_by_options(state, job.spec, job.owner, node) is not None:
            continue
        found = fit(requirements, node, free[node.id])
        fits_now = isinstance(found, Choice) and not node.closed
        if isinstance(found, Choice) or node.id == own or not is_permanent(found):
            ranked.append((node.id != own, not fits_now, node.id != bound, node.name, node.id))
    return [node for *_, node in sorted(ranked)]


def _is_bound_only_by_load(replica: Replica) -> bool:
    start = replica.next_start
    if replica.assignment is not None or start is None or start.load is None:
        return False
    return replica.directory is None or replica.directory.node != start.node


def _node_of(state: ClusterState, job: Job, replica: Replica) -> NodeId | None:
    placed = None if replica.assignment is None else replica.assignment.node
    return placed or required_node(state, job, replica)
