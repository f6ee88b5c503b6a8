"""Choose between a batch attempt that returns with its lost node and the attempt that has replaced it.

Both are recalled, so that each node says whether its attempt runs or how it has ended. A success stands, and otherwise
the older run stays. That holds only for attempts with directories of their own (see shared_directory.py).
The rules for a service are in returned_copies.py.
"""

from msgspec.structs import replace

from gpulayer.core.cluster.commands import ReplicaAccepted
from gpulayer.core.cluster.instances import node_name, stopped, with_instance, with_primary
from gpulayer.core.cluster.jobs import shared_directory
from gpulayer.model import history
from gpulayer.model.jobs.replicas.replica import Assignment, Saved
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.services import MOVED
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.replicas import Replica


def keeps_the_work(state: ClusterState, job: Job) -> bool:
    """Return whether these rules apply to a batch. Otherwise its newer attempt stays."""
    if not history.keeps_the_attempt_with_work(state) or job.spec.stop_after_seconds is not None:
        return False
    return not job.starts_together


def recalled(replica: Replica, returned: Assignment) -> Replica:
    """Ask the node of `returned`, which is among the replica's instances, whether that attempt still runs."""
    asked = MOVED.reason(f"attempt {replica.attempts} was placed while its node was away")
    # Once set, `last_attempt` follows the primary instance.
    replica = replace(replica, last_attempt=replica.current_attempt)
    return with_instance(replica, replace(returned, recalled=asked))


def after_answer(state: ClusterState, job: Job, replica: Replica, answer: ReplicaAccepted) -> Replica:
    """Keep only the oldest attempt once its node has answered that it runs, unless it is of no use."""
    replica = shared_directory.without_superseded(state, job, replica)
    rivals = sorted((each for each in replica.instances if each.withdrawn is None), key=lambda each: each.attempt)
    if replica.attempts == 1 or not rivals or rivals[0].recalled is not None:
        return replica
    kept = rivals[0]
    if shared_directory.may_be_superseded(state, job, replica, kept):
        return replica  # the later attempt's node has yet to answer
    drained_by_utc = state.nodes[kept.node].drained_by_utc
    must_stop = drained_by_utc is not None and drained_by_utc <= state.time_utc
    if must_stop or (answer.has_no_work and answer.attempt == kept.attempt):
        kept = rivals[-1]
    why = MOVED.reason(f"attempt {kept.attempt} is running on {node_name(state, kept.node)}")
    return with_only(job, replica, kept, why)


def with_only(job: Job, replica: Replica, kept: Assignment, why: Reason) -> Replica:
    """Stop the other attempts of a batch replica. Its output, files and checkpoint are then those of `kept`."""
    others = tuple(stopped(each, why) for each in replica.instances if each.attempt != kept.attempt)
    replica = with_primary(replace(replica, others=others, last_attempt=kept.attempt), kept)
    if job.spec.checkpoint is None or kept.gate != "open":
        return replica
    sandbox = Saved(node=kept.node, attempt=kept.attempt, at_utc=kept.placed_at_utc)
    return replace(replica, checkpoints=(sandbox, *replica.checkpoints[1:]))
