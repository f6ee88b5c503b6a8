"""Let a stateful replica go back to its old node if the copy of its directory fails. Pure.

For example, `job move notebook gpu2` stops notebook.0 on gpu1. Until gpu2 has the files, the service claims the GPUs
that it had on gpu1, so no queued job takes them. If the disk of gpu2 fills up, gpu2 refuses the instance. The move is
then called off, and notebook.0 starts on gpu1 again, with a warning that says why.
"""

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Applied, Rejected
from gpulayer.core.cluster.commands import RestartWithFiles
from gpulayer.core.cluster.instances import node_name, with_instance, with_job, with_replica
from gpulayer.core.cluster.scheduling.claims import trimmed, with_claims
from gpulayer.model import history
from gpulayer.model.jobs.replicas.replica import Assignment
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.service_files import FILES_UNAVAILABLE, move_failed
from gpulayer.model.shared_map import differences
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.hosts import required_node
from gpulayer.model.state.replicas import Replica
from gpulayer.model.state.stored_job import Claim


def followed(before: ClusterState, after: ClusterState) -> ClusterState:
    """Keep the way back open for each replica whose directory is being moved."""
    if not history.returns_after_failed_moves(after):
        return after
    for _, job in differences(before.job_table.active, after.job_table.active):
        old = None if job is None else before.jobs.get(job.id)
        if job is None or old is None or not job.spec.stateful or old.replicas is job.replicas:
            continue
        changed = job
        for was, replica in zip(old.replicas, job.replicas, strict=False):
            if _has_begun_to_move(was, replica):
                changed = _with_way_back(after, changed, was, replica)
            elif was.is_moving:
                changed = _with_claim_kept(after, old, changed, replica)
        if changed is not job:
            after = with_job(after, changed)
    return after


def _has_begun_to_move(was: Replica, replica: Replica) -> bool:
    own = replica.assignment
    if own is None or was.instance(own.attempt) is not None or not own.awaits_copy:
        return False
    if own.load is not None:
        return False  # a load has no node to go back to
    # After an update that excludes its node, the replica has no `next_start`, and no way back.
    return replica.next_start is not None and own.inherits == replica.directory


def _with_way_back(state: ClusterState, job: Job, was: Replica, replica: Replica) -> Job:
    assert replica.assignment is not None
    job = with_replica(job, with_instance(replica, replace(replica.assignment, may_return=True)))
    if was.assignment is None:
        return job
    return with_claims(state, job, [Claim(node=was.assignment.node, devices=was.assignment.devices)])


def _with_claim_kept(state: ClusterState, old: Job, job: Job, replica: Replica) -> Job:
    """Other rules drop a job's oldest claims first, and claim the room that a replica has left on the new node."""
    home = None if replica.directory is None else replica.directory.node
    is_going_back = (
        replica.assignment is None and replica.outcome is None and required_node(state, job, replica) == home
    )
    claim = next((each for each in old.claims if each.node == home), None)
    if claim is None or claim in job.claims or not (replica.is_moving or is_going_back):
        return job
    return trimmed(replace(job, claims=(*job.claims, claim)))


def after_refusal(state: ClusterState, job: Job, replica: Replica, refused: Assignment, why: Reason) -> Replica:
    """Call the move off if the new node has refused the instance because it cannot get the files."""
    is_still_wanted = refused.withdrawn is None and refused.awaits_copy
    if not (refused.may_return and is_still_wanted and why.code == FILES_UNAVAILABLE.code):
        return replica
    assert refused.inherits is not None
    name = f"{job.name}.{replica.index}"
    source = node_name(state, refused.inherits.node)
    target = node_name(state, refused.node)
    failure = move_failed(name, source=source, target=target, cause=why)
    return replace(replica, next_start=None, failed_move=failure)


def after_request(applied: Applied, command: RestartWithFiles) -> Applied:
    """Drop the warning about a failed move once the owner has asked for another move, or for none."""
    if isinstance(applied.result, Rejected):
        return applied
    job = applied.state.jobs[command.job]
    replica = job.replica(command.replica)
    if replica.failed_move is None:
        return applied
    return replace(applied, state=with_job(applied.state, with_replica(job, replace(replica, failed_move=None))))
