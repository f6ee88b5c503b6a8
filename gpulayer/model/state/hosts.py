"""Tell which node a replica is bound to, and which directory it must start with. Pure.

A replica of a `--stateful` service is bound to the node that has its directory. For example, `notebook.0` has run on
gpu1, so the planner places it on no other node. A user releases it with `job move notebook.0 gpu2`, or with options
that exclude gpu1, such as `job update notebook --node gpu2`. Its directory then follows it.
"""

from gpulayer.model.ids import NodeId
from gpulayer.model.jobs.files.directories import Directory
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.replicas import Replica


def works_elsewhere(spec: JobSpec) -> bool:
    """The files in a --workdir of the host stay where they are. They are neither copied nor replaced."""
    return spec.workdir is not None and spec.image is None


def required_directory(job: Job, replica: Replica) -> Directory | None:
    """Return the directory without which the replica does not start."""
    if replica.next_start is not None:
        return replica.next_start.source
    return replica.directory if job.spec.stateful else None


def required_node(state: ClusterState, job: Job, replica: Replica) -> NodeId | None:
    """Return the only node on which the replica may start, or None if it is free."""
    named = None if replica.next_start is None else replica.next_start.node
    own = replica.directory.node if job.spec.stateful and replica.directory is not None else None
    for node in (named, own):
        if node is not None and node in state.nodes and job.spec.may_run_on(state.nodes[node].name):
            return node
    return None


def required_nodes(state: ClusterState, job: Job) -> tuple[NodeId, ...]:
    """Return the nodes to which the job's next placements are bound, or nothing if one of them is free."""
    live = [replica for replica in job.wanted if replica.outcome is None]
    unplaced = [replica for replica in live if replica.assignment is None or replica.is_to_move]
    nodes = {required_node(state, job, replica) for replica in unplaced or live}
    return () if None in nodes else tuple(sorted(filter(None, nodes)))


def stateful_replicas_on(state: ClusterState, node: NodeId) -> list[tuple[Job, Replica]]:
    """Return the stateful replicas whose directory is on a node, also those that a user has scaled away."""
    jobs = sorted((job for job in state.live_jobs() if job.spec.stateful), key=lambda job: (job.name, job.id))
    return [
        (job, replica)
        for job in jobs
        if job.stopping is None
        for replica in job.replicas
        if node_with_files(replica) == node
    ]


def node_with_files(replica: Replica) -> NodeId | None:
    """A replica that is resumed or loaded before its first start has no directory yet."""
    if replica.directory is not None:
        return replica.directory.node
    start = replica.next_start
    return start.node if start is not None and start.load is not None else None
