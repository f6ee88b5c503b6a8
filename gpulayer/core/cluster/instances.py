"""Helpers that change, stop and describe the instances of a replica.

A replica has a primary instance (`assignment`) and may have secondary ones (`others`).

An *instance* (`Assignment`) is one attempt of a replica on a node. A secondary instance is stopping, or may take over,
as the new instance of an update does. The rules in this package use these helpers, which return changed copies.

Nothing here stops a process. To *stop* an instance is to set its `withdrawn` reason, on which its node acts. The
instance keeps its resources until the node reports their *release*. It is *draining* if its reason lets it finish its
requests first. For example, `stopped_there` makes the primary of a preempted replica a withdrawn secondary. The replica
then has no primary, so it waits for a new placement.
"""

from msgspec.structs import replace

from gpulayer.core.cluster.applied import event_of
from gpulayer.model import ranges
from gpulayer.model.ids import AttemptId, NodeId
from gpulayer.model.jobs.replicas.replica import Assignment, Outcome
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.event import Event
from gpulayer.model.state.replicas import FailedPlacement, Replica
from gpulayer.model.units import counted

# The moves of one failing replica within FAILED_PLACEMENTS_SECONDS.
MOVES_MAX = 3


def with_primary(replica: Replica, instance: Assignment) -> Replica:
    """Make `instance` the replica's primary instance. The previous primary is dropped."""
    others = tuple(other for other in replica.others if other.attempt != instance.attempt)
    if replica.last_attempt:
        replica = replace(replica, last_attempt=instance.attempt)
    return replace(
        replica, assignment=instance, others=others, restart_serial=instance.restart_serial, last_node=instance.node
    )


def with_instance(replica: Replica, changed: Assignment) -> Replica:
    """Replace the instance that has the same attempt number as `changed`."""
    if replica.assignment is not None and replica.assignment.attempt == changed.attempt:
        return replace(replica, assignment=changed)
    return replace(
        replica, others=tuple(changed if other.attempt == changed.attempt else other for other in replica.others)
    )


def without_instance(replica: Replica, attempt: int) -> Replica:
    """Remove an instance. If it was the primary, a secondary that is not withdrawn takes over."""
    rest = [each for each in replica.instances if each.attempt != attempt]
    if len(rest) == 1 and rest[0].own_files:
        replica = with_instance(replica, replace(rest[0], own_files=""))
    if replica.assignment is None or replica.assignment.attempt != attempt:
        return replace(replica, others=tuple(other for other in replica.others if other.attempt != attempt))
    heir = next((other for other in replica.others if other.withdrawn is None), None)
    return with_primary(replica, heir) if heir is not None else replace(replica, assignment=None)


def with_others_stopped(replica: Replica, why: Reason) -> Replica:
    return replace(replica, others=tuple(stopped(other, why) for other in replica.others))


def stopped(instance: Assignment, why: Reason) -> Assignment:
    return instance if instance.withdrawn is not None else replace(instance, withdrawn=why, recalled=None)


def stopped_there(replica: Replica, instance: Assignment, why: Reason) -> Replica:
    """Withdraw an instance, which holds its resources until released. The replica is requeued unless it has another."""
    if replica.outcome is not None or instance.withdrawn is not None:
        return replica
    freed = without_instance(replica, instance.attempt)
    return replace(freed, others=(*freed.others, stopped(instance, why)))


def without_drain(job: Job, replica: Replica, instance: Assignment, why: Reason) -> Replica:
    """Make a draining instance stop now. `why` must not be one of DRAIN_REASONS."""
    return with_instance(replica, replace(instance, withdrawn=why)) if job.revisions.is_draining(instance) else replica


def without_drains(job: Job, why: Reason) -> Job:
    """Make all of the job's draining instances stop now."""
    replicas = []
    for replica in job.replicas:
        for instance in replica.instances:
            replica = without_drain(job, replica, instance, why)
        replicas.append(replica)
    return replace(job, replicas=tuple(replicas))


def with_grace_limit(replica: Replica, attempt: int, seconds: float) -> Replica:
    """Limit how long an instance may take to stop. A lower limit stays."""
    instance = replica.instance(attempt)
    assert instance is not None
    if instance.grace_seconds_max is not None and instance.grace_seconds_max <= seconds:
        return replica
    return with_instance(replica, replace(instance, grace_seconds_max=seconds))


def killed(job: Job) -> Job:
    """Make all instances of a job that is stopping get SIGKILL now."""
    replicas = []
    for replica in job.replicas:
        for instance in replica.instances:
            replica = with_grace_limit(replica, instance.attempt, 0.0)
        replicas.append(replica)
    return replace(job, replicas=tuple(replicas))


def reset_replica(replica: Replica) -> Replica:
    """Requeue an ended replica. Its old instance holds its resources until released."""
    assert replica.outcome is not None
    own = replica.assignment
    left = () if own is None else (stopped(own, replica.outcome.reason),)
    return replace(replica, assignment=None, others=(*replica.others, *left), outcome=None, losses=0)


def withdraw_all(state: ClusterState, job: Job, outcome: Outcome, why: Reason) -> tuple[Job, tuple[Event, ...]]:
    """Withdraw all of a job's instances. Replicas that are not placed end immediately."""
    stopping = replace(
        job, stopping=outcome, replicas=tuple(_ordered_to_stop(replica, why) for replica in job.replicas)
    )
    event = event_of(
        state,
        "job.stopping",
        f"{job.name} is stopping: {outcome.reason.text or outcome.reason.code}",
        job=job.id,
        data=(("result", outcome.result), ("reason", outcome.reason.code)),
    )
    return without_drains(stopping, why), (event,)


def _ordered_to_stop(replica: Replica, why: Reason) -> Replica:
    replica = with_others_stopped(replica, why)
    if replica.outcome is not None:
        return replica
    if replica.assignment is None:
        return replace(replica, outcome=Outcome(result="cancelled", reason=why))
    return replace(replica, assignment=replace(replica.assignment, withdrawn=why))


def released_event(state: ClusterState, job: Job, assignment: Assignment) -> Event:
    index = assignment.replica.index
    return event_of(
        state,
        "replica.released",
        f"{job.name}.{index}: resources released on {node_name(state, assignment.node)}",
        job=job.id,
        replica=index,
        node=node_name(state, assignment.node),
        data=(("attempt", str(assignment.attempt)),),
    )


def with_job(state: ClusterState, job: Job) -> ClusterState:
    return replace(state, jobs=state.job_table.with_jobs((job,)))


def with_replica(job: Job, replica: Replica) -> Job:
    """Replace the replica that has the same index, or start a pending task."""
    at = job.position(replica.index)
    tasks = job.tasks
    if tasks is not None and ranges.contains(tasks.pending, replica.index):
        tasks = replace(tasks, pending=ranges.toggled(tasks.pending, replica.index))
        return replace(job, tasks=tasks, replicas=(*job.replicas[:at], replica, *job.replicas[at:]))
    assert job.replicas[at].index == replica.index, f"{job.id}.{replica.index} has ended"
    return replace(job, replicas=(*job.replicas[:at], replica, *job.replicas[at + 1 :]))


def failed_on(replica: Replica, node: NodeId, time_utc: float) -> Replica:
    """Make the planner prefer other nodes for the replica."""
    failed = (*replica.failed_placements, FailedPlacement(node=node, at_utc=time_utc))
    return replace(replica, failed_placements=failed[-MOVES_MAX:])


def running(state: ClusterState, attempt: AttemptId) -> tuple[Job, Replica, Assignment] | None:
    """Return an instance with its job and replica, unless it is stopping or gone."""
    job = state.jobs.get(attempt.replica.job)
    if job is not None and job.stopping is not None:
        return None
    return active_instance(state, attempt)


def active_instance(state: ClusterState, attempt: AttemptId) -> tuple[Job, Replica, Assignment] | None:
    """Return an instance with its job and replica, unless it is withdrawn or has ended. The job may be stopping."""
    job = state.jobs.get(attempt.replica.job)
    if job is None:
        return None
    replica = job.find_replica(attempt.replica.index)
    if replica is None or replica.outcome is not None:
        return None
    instance = replica.instance(attempt.attempt)
    if instance is None or instance.withdrawn is not None:
        return None
    return job, replica, instance


def node_name(state: ClusterState, node: NodeId) -> str:
    known = state.nodes.get(node)
    return known.name if known else node


def describe_outcome(outcome: Outcome) -> str:
    """Describe an outcome. A node's own text already counts the restarts."""
    text = outcome.reason.text or outcome.reason.code
    if not outcome.reason.text and outcome.exit is not None:
        if outcome.exit.code is not None:
            text = f"exit code {outcome.exit.code}"
        elif outcome.exit.signal is not None:
            text = f"signal {outcome.exit.signal}"
    if outcome.restarts and not outcome.reason.text:
        text += f" after {counted(outcome.restarts, 'restart')}"
    return text
