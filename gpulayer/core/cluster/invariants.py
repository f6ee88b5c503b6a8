"""Assert the invariants of the cluster state, which every entry that apply.py applies must preserve. Pure."""

from collections import Counter
from collections.abc import Mapping
from itertools import combinations

from gpulayer.core.cluster.access import credentials
from gpulayer.core.cluster.applied import may_share_name
from gpulayer.core.cluster.jobs import arrays
from gpulayer.core.cluster.scheduling import gpu_totals
from gpulayer.model.access.owners import share_names
from gpulayer.model.ids import JobId, NodeId, ReplicaId
from gpulayer.model.jobs.replicas.replica import Assignment
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.job_table import JobTable
from gpulayer.model.state.replicas import Replica
from gpulayer.model.units import MILLI


def check(state: ClusterState) -> None:
    """Assert the state's invariants. Capacity is not among them, because a node may shrink below its assignments."""
    for node_id, node in state.nodes.items():
        assert node.id == node_id, f"node {node.id} is stored under {node_id}"
    assert len({node.name for node in state.nodes.values()}) == len(state.nodes), "two nodes share a name"
    for name in state.job_table.live_names:
        for job, other in combinations(state.live_jobs_named(name), 2):
            is_one_url = job.spec.is_exposed and other.spec.is_exposed
            are_apart = not share_names(job.owner, other.owner) or may_share_name(job.spec, job.agent, other)
            assert are_apart, f"live jobs share a name: {name}"
            assert not is_one_url, f"exposed services share a name: {name}"
    for job_id, job in state.jobs.items():
        assert job.id == job_id, f"job {job.id} is stored under {job_id}"
        _check_job(job)
    gpu_totals.check(state)
    held_by = {
        instance.node
        for job in state.jobs.values()
        for replica in job.replicas
        for instance in (*replica.instances, *replica.lost)
    }
    assert held_by <= state.nodes.keys(), f"assigned to unknown nodes: {held_by - state.nodes.keys()}"
    table = state.job_table
    rebuilt = JobTable(state.jobs)
    assert (table.live_names, table.active) == (rebuilt.live_names, rebuilt.active), "the job indexes are stale"
    _check_devices(state.jobs)
    _check_exclusive(state.instances())
    credentials.check_trust(state)


def _check_job(job: Job) -> None:
    """Check the job as a whole, and then its parts. Only the first violation is reported."""
    arrays.check(job)
    _check_size(job)
    assert job.name == job.spec.name, f"{job.id}: named {job.name} and {job.spec.name}"
    _check_phase(job)
    # The ranks of a stopping job end one by one.
    if job.spec.nodes is not None and job.stopping is None:
        for first in job.replicas[:: job.spec.nodes]:
            _check_gang(job, first)
    if job.serving.is_placeholder:
        assert job.awaited, f"{job.id} is queued without its weights"
    elif job.pending is not None:
        assert job.pending.revision == job.revision + 1, f"{job.id}: its pending revision is not the next"
    if job.awaited or job.begin_utc:
        assert not job.attempts, f"{job.id} started before its dependencies or its time"
    for position, replica in enumerate(job.replicas):
        where = f"{job.id}.{replica.index}"
        assert job.position(replica.index) == position, f"{where} is stored at {position}"
        _check_instances(job, replica, where)
        if replica.assignment is None:
            _check_unassigned(job, replica, where)
        else:
            _check_assigned(job, replica, replica.assignment, where)


def _check_size(job: Job) -> None:
    # An array has a replica for only some of its tasks at a time.
    if job.tasks is None:
        assert len(job.wanted) == job.size, f"{job.id}: {len(job.wanted)} of {job.size} replicas"
    if job.is_idle:
        can_wake = job.spec.is_autoscaled and not job.is_parked
        assert can_wake, f"{job.id} is idle, but cannot wake"
    if job.rollout is not None:
        assert job.size, f"{job.id} is updating without replicas"
    if job.paused_rollout is not None:
        assert not job.size, f"{job.id} has replicas, but its update is paused"


def _check_phase(job: Job) -> None:
    """A job is live, then stopping until its last instance is released, and then ended."""
    assert (job.outcome is None) == (job.ended_at_utc is None), f"{job.id}: outcome and end time must be set together"
    has_instances = any(replica.instances for replica in job.replicas)
    have_all_ended = all(replica.outcome is not None for replica in job.wanted)
    if job.outcome is not None:
        assert not has_instances, f"{job.id} has ended and holds an assignment"
        assert have_all_ended, f"{job.id} has ended before one of its replicas"
        assert job.stopping is not None, f"{job.id} ended without stopping"
    elif job.stopping is not None:
        assert has_instances, f"{job.id} is stopping, holds nothing and has not ended"
    elif have_all_ended:
        assert _lives_without_replicas(job, has_instances=has_instances), (
            f"{job.id} is live, but all its replicas have ended"
        )


def _lives_without_replicas(job: Job, *, has_instances: bool) -> bool:
    """Return whether a job stays live although none of its replicas is."""
    if job.tasks is not None:
        return bool(job.tasks.pending) or has_instances
    return not job.wanted  # scaled to zero


def _check_gang(job: Job, first: Replica) -> None:
    """Check the gang or group whose rank 0 is `first`. Its ranks are placed together, and a group's move together."""
    ranks = job.gang_of(first.index)
    waiting = [rank for rank in ranks if rank.assignment is None and rank.outcome is None]
    partly_placed = f"{job.id}: only part of a gang is placed"
    assert len(ranks) == job.spec.nodes, partly_placed
    assert len(waiting) in (0, len(ranks)), partly_placed
    if job.spec.has_groups and first.outcome is None:
        live = {tuple((each.attempt, each.leaving) for each in rank.instances if not each.withdrawn) for rank in ranks}
        assert len(live) == 1, f"{job.id}: the ranks of a group differ: {live}"


def _check_instances(job: Job, replica: Replica, where: str) -> None:
    """Check which instances the replica has. `where` names the replica in messages."""
    attempts = [instance.attempt for instance in (*replica.instances, *replica.lost)]
    assert len(set(attempts)) == len(attempts), f"{where} has two instances of one attempt: {attempts}"
    if replica.retired:
        assert replica.outcome is not None, f"{where} is retired, but has no outcome"
        assert replica.assignment is None, f"{where} is retired, but still assigned"
    live_others = _live_others(replica)
    if replica.outcome is not None or job.stopping is not None:
        assert not live_others, f"{where}: another instance is not withdrawn"
    if job.spec.kind == "batch":
        assert len(live_others) <= 1, f"{where} has {len(live_others)} extra instances that are not withdrawn"


def _check_unassigned(job: Job, replica: Replica, where: str) -> None:
    if job.stopping is not None:
        assert replica.outcome is not None, f"{where} waits while its job is stopping"
    assert not _live_others(replica), f"{where} waits, but has a live instance"


def _check_assigned(job: Job, replica: Replica, assignment: Assignment, where: str) -> None:
    assert assignment.replica == ReplicaId(job.id, replica.index), f"{where} has the assignment of {assignment.replica}"
    assert 1 <= assignment.attempt <= replica.attempts, f"{where}: attempt {assignment.attempt}"
    assert assignment.restart_serial == replica.restart_serial, f"{where}: restart serials differ"
    assert 1 <= assignment.revision <= job.revision, f"{where}: revision {assignment.revision}"
    assert replica.last_node == assignment.node, f"{where}: last node {replica.last_node}"
    if replica.outcome is not None:
        assert assignment.recalled is None, f"{where} has ended and is recalled"
    elif job.stopping is not None:
        assert assignment.withdrawn is not None, f"{where} is not withdrawn"
    elif assignment.leaving:
        assert _will_be_replaced(job, replica), f"{where} is leaving, but has no replacement and is not queued"


def _will_be_replaced(job: Job, replica: Replica) -> bool:
    """Return whether the replica's next instance is placed, is backing off, or is queued."""
    has_replacement = any(not other.leaving for other in _live_others(replica))
    is_backing_off = bool(replica.retry_at_utc)
    return has_replacement or is_backing_off or replica.index in job.queueing.waiting_replicas()


def _live_others(replica: Replica) -> list[Assignment]:
    """Return the instances besides the replica's assignment that have not been told to stop."""
    return [other for other in replica.others if other.withdrawn is None]


def _check_exclusive(instances: list[Assignment]) -> None:
    on_node = Counter(instance.node for instance in instances)
    for instance in instances:
        assert not instance.is_exclusive or on_node[instance.node] == 1, (
            f"{instance.id} is not alone on {instance.node}"
        )


def _check_devices(jobs: Mapping[JobId, Job]) -> None:
    """Assert P3: the shares of a device add up to at most one."""
    held: Counter[tuple[NodeId, str]] = Counter()
    for job in jobs.values():
        for replica in job.replicas:
            for instance in replica.instances:
                for share in instance.devices:
                    assert 0 < share.milli <= MILLI, f"{job.id}.{replica.index} holds {share.milli} of {share.uuid}"
                    held[instance.node, share.uuid] += share.milli
    for (node, uuid), milli in held.items():
        assert milli <= MILLI, f"device {uuid} of {node} is overcommitted: {milli} milli"
