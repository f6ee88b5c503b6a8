"""Name the nodes to which a replica should return, because they have the files of its previous attempt."""

from gpulayer.model.ids import NodeId
from gpulayer.model.reasons.exits import EXIT_NONZERO, OUT_OF_MEMORY, SIGNAL
from gpulayer.model.reasons.kind import codes_of
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.replicas import Replica

# A program that fails this often on one node tries another.
FAILURES_MAX = 2
# Failures of the program itself, as opposed to those of its node.
_OF_THE_PROGRAM = codes_of(EXIT_NONZERO, SIGNAL, OUT_OF_MEMORY)


def home_of(state: ClusterState, job: Job, replica: Replica) -> list[NodeId]:
    """Return the nodes, best first. The end of a time limit is no reason to avoid one."""
    nodes = [each.node for each in replica.checkpoints]
    keeps_files = job.spec.has_groups or (job.spec.kind == "batch" and job.spec.reuse is not None)
    if keeps_files and replica.last_node is not None:
        nodes = [replica.last_node]
    elif replica.next_start is not None and replica.next_start.source is not None:
        nodes = [replica.next_start.source.node]
    elif replica.assignment is None and replica.directory is not None and replica.directory.revision == job.revision:
        nodes = [replica.directory.node]
    cause = replica.last_failure and replica.last_failure.code
    failed = replica.failed_nodes(state.time_utc)
    if job.spec.has_groups:
        allowed = 1  # it counts one failure for several in a row
    elif cause == "timeout":
        allowed = len(failed) + 1
    elif cause in _OF_THE_PROGRAM:
        allowed = FAILURES_MAX
    else:
        allowed = 1
    return [node for node in nodes if node in state.nodes and failed.count(node) < allowed]
