"""Keep the ranks of a gang (`--nodes`) together: they start together, and if one must stop, all do.

A batch job is one gang. A service has one for each replica, which users know as a group. A command changes only the
rank that it names, and `regrouped` then makes the others follow.
"""

from collections.abc import Container, Sequence

from msgspec.structs import replace

from gpulayer.core.cluster.instances import (
    MOVES_MAX,
    describe_outcome,
    stopped,
    stopped_there,
    with_instance,
    with_others_stopped,
    with_replica,
    without_drain,
)
from gpulayer.model.jobs.batch import MASTER_PORTS
from gpulayer.model.jobs.replicas.replica import Assignment, Gang, Outcome, Saved
from gpulayer.model.reasons.batches import GANG_RESTART, REPLICA_ENDED
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.services import DRAIN_REASONS
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.replicas import Replica


def master_port_of(instance: Assignment) -> int:
    return instance.master_port if instance.gang is None else instance.gang.master_port


def free_master_port(state: ClusterState, taken: Container[int]) -> int:
    ports = (MASTER_PORTS[(state.index + step) % len(MASTER_PORTS)] for step in range(len(MASTER_PORTS)))
    return next((port for port in ports if port not in taken), MASTER_PORTS[0])


def with_rendezvous(state: ClusterState, job: Job, index: int) -> Job:
    """Tell the ranks of a gang that was just placed where their peers are.

    Each start gets another port, because a program that the cluster does not know may hold the last one.
    """
    ranks = job.gang_of(index)
    placed = [instance for each in ranks if (instance := each.instance(each.attempts)) is not None]
    taken = set(map(master_port_of, state.assignments(placed[0].node)))
    gang = Gang(
        peers=tuple(state.nodes[instance.node].advertise for instance in placed),
        master_port=free_master_port(state, taken),
        nodes=tuple(instance.node for instance in placed) if job.spec.slurm else (),
    )
    first = None if job.spec.checkpoint is None else Saved(node=placed[0].node, attempt=placed[0].attempt)
    for each, instance in zip(ranks, placed, strict=True):
        job = with_replica(
            job, with_instance(each, replace(instance, gang=gang, first_rank=first if each.index else None))
        )
    return job


def regrouped(job: Job) -> Job:
    """Make the ranks of each gang follow one that was stopped, requeued or ended."""
    if job.spec.nodes is None or job.stopping is not None:
        return job
    if not job.spec.has_groups:
        return _requeued_as_one(job)
    groups = (_stopped_as_one(job, job.gang_of(head.index)) for head in job.replicas[:: job.spec.ranks])
    replicas = tuple(rank for ranks in groups for rank in _ended_as_one(ranks))
    return job if replicas == job.replicas else replace(job, replicas=replicas)


def _stopped_as_one(job: Job, ranks: Sequence[Replica]) -> list[Replica]:
    """Stop each instance of a group of which a rank is stopping or gone. Only a whole one can finish its requests."""
    for attempt in sorted({instance.attempt for each in ranks for instance in each.instances}):
        instances = [each.instance(attempt) for each in ranks]
        reasons = [
            instance.withdrawn for instance in instances if instance is not None and instance.withdrawn is not None
        ]
        if None in instances and (instances[0] is not None or not reasons):
            reasons.append(GANG_RESTART.reason(f"rank {instances.index(None)} of its group is gone"))
        if why := min(reasons, key=lambda each: each.code in DRAIN_REASONS, default=None):
            ranks = [_withdrawn(job, each, attempt, why) for each in ranks]
    last = max(ranks, key=lambda each: each.retry_at_utc)
    backoff = {"retry_at_utc": last.retry_at_utc, "last_failure": last.last_failure}
    return [each if each.retry_at_utc == last.retry_at_utc else replace(each, **backoff) for each in ranks]


def _withdrawn(job: Job, replica: Replica, attempt: int, why: Reason) -> Replica:
    if (instance := replica.instance(attempt)) is None:
        return replica
    if instance.withdrawn is None:
        return stopped_there(replica, instance, why)
    return replica if why.code in DRAIN_REASONS else without_drain(job, replica, instance, why)


def _ended_as_one(ranks: Sequence[Replica]) -> Sequence[Replica]:
    if (ended := next((each for each in ranks if each.outcome is not None), None)) is None or ended.retired:
        return ranks
    assert ended.outcome is not None
    why = REPLICA_ENDED.reason(f"replica {ended.index} ended: {describe_outcome(ended.outcome)}")
    outcome = Outcome(result=ended.outcome.result, reason=why)
    return [
        replace(
            with_others_stopped(each, why),
            assignment=each.assignment and stopped(each.assignment, why),
            outcome=outcome,
        )
        if each.outcome is None
        else each
        for each in ranks
    ]


def _requeued_as_one(job: Job) -> Job:
    """If a rank of a batch job was requeued, stop and requeue the others, including those that have succeeded."""
    waiting = [replica for replica in job.replicas if replica.assignment is None and replica.outcome is None]
    if not waiting:
        return job
    first = max(waiting, key=lambda replica: (replica.retries, replica.losses, _awaits_checkpoint(replica)))
    cause = first.last_failure.text if first.retry_at_utc and first.last_failure else "it returned to the queue"
    why = GANG_RESTART.reason(f"the gang starts again because of replica {first.index}: {cause}")
    # Every rank avoids the nodes on which any has failed.
    failed = {each for replica in job.replicas for each in replica.failed_placements}
    failed_placements = tuple(sorted(failed, key=lambda each: (each.at_utc, each.node))[-MOVES_MAX:])
    replicas = tuple(
        replace(
            replica,
            assignment=None,
            outcome=None,
            others=tuple(stopped(instance, why) for instance in replica.instances),
            retries=first.retries,
            retry_at_utc=first.retry_at_utc,
            last_failure=first.last_failure,
            losses=first.losses,
            failed_placements=failed_placements,
        )
        for replica in job.replicas
    )
    return replace(job, replicas=replicas)


def _awaits_checkpoint(replica: Replica) -> bool:
    return bool(replica.retry_at_utc and replica.checkpoints)
