"""Keep the replicas of a gang (`--nodes`) together: they start together, and if one must start again, all do."""

from __future__ import annotations

from collections.abc import Container

from msgspec.structs import replace

from gpulayer.core.cluster.instances import MOVES_MAX, stopped
from gpulayer.model.batch import MASTER_PORTS
from gpulayer.model.cluster import ClusterState, Job, Replica
from gpulayer.model.replica import Assignment, Gang, Reason, Saved


def master_port_of(copy: Assignment) -> int:
    return copy.master_port if copy.gang is None else copy.gang.master_port


def free_master_port(state: ClusterState, taken: Container[int]) -> int:
    ports = (MASTER_PORTS[(state.index + step) % len(MASTER_PORTS)] for step in range(len(MASTER_PORTS)))
    return next((port for port in ports if port not in taken), MASTER_PORTS[0])


def with_rendezvous(state: ClusterState, job: Job) -> Job:
    """Tell the replicas of a gang that was just placed where their peers are.

    Each start gets another port, because a program that the cluster does not know may hold the last one.
    """
    placed = [replica.assignment for replica in job.replicas if replica.assignment is not None]
    taken = set(map(master_port_of, state.assignments(placed[0].node)))
    gang = Gang(
        peers=tuple(state.nodes[copy.node].advertise for copy in placed),
        master_port=free_master_port(state, taken),
    )
    first = None if job.spec.checkpoint is None else Saved(node=placed[0].node, attempt=placed[0].attempt)
    replicas = (
        replace(each, assignment=replace(own, gang=gang, first_rank=first if each.index else None))
        for each, own in zip(job.replicas, placed, strict=True)
    )
    return replace(job, replicas=tuple(replicas))


def regrouped(job: Job) -> Job:
    """If a replica of a gang was requeued, stop and requeue the others, including those that have succeeded."""
    if job.spec.nodes is None or job.stopping is not None:
        return job
    waiting = [replica for replica in job.replicas if replica.assignment is None and replica.outcome is None]
    if not waiting:
        return job
    first = max(waiting, key=lambda replica: (replica.retries, replica.losses, _awaits_checkpoint(replica)))
    cause = first.last_failure.text if first.retry_at_utc and first.last_failure else "it returned to the queue"
    why = Reason(code="gang_restart", text=f"the gang starts again because of replica {first.index}: {cause}")
    # Every rank avoids the nodes on which any has failed.
    failed = {each for replica in job.replicas for each in replica.failed_placements}
    failed_placements = tuple(sorted(failed, key=lambda each: (each.at_utc, each.node))[-MOVES_MAX:])
    replicas = tuple(
        replace(
            replica,
            assignment=None,
            outcome=None,
            others=tuple(stopped(copy, why) for copy in replica.copies),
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
