"""Apply restart permits and moves of replicas that keep failing on their node.

A moved replica waits in the queue again, and the planner prefers nodes on which it has not failed. The number of moves
is limited, so a broken program does not wander through the cluster.
"""

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Applied, event_of, rejected
from gpulayer.core.cluster.commands import MoveReplica, PermitRestart, ReplicaEnded
from gpulayer.core.cluster.instances import (
    MOVES_MAX,
    failed_on,
    node_name,
    released_event,
    running,
    stopped_there,
    with_instance,
    with_replica,
    without_instance,
)
from gpulayer.core.cluster.jobs.termination import finish
from gpulayer.model import history
from gpulayer.model.jobs.replicas.replica import Assignment, Outcome, Saved
from gpulayer.model.reasons.files import BUNDLE_UNAVAILABLE, DISK_FULL
from gpulayer.model.reasons.gpus import NO_GPU_INDEX
from gpulayer.model.reasons.health import UNHEALTHY
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.services import MOVED
from gpulayer.model.reasons.starts import BAD_COMMAND, BAD_WORKDIR, SECRET_UNAVAILABLE, SPAWN_FAILED
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.event import Event
from gpulayer.model.state.replicas import Replica

# A start that fails with one of these codes has executed nothing.
_NEVER_EXECUTED = (
    BAD_COMMAND.code,
    BAD_WORKDIR.code,
    BUNDLE_UNAVAILABLE.code,
    SPAWN_FAILED.code,
    DISK_FULL.code,
    NO_GPU_INDEX.code,
    SECRET_UNAVAILABLE.code,
)


def permit_restart(state: ClusterState, command: PermitRestart) -> Applied:
    found = running(state, command.attempt)
    if found is None:
        return rejected(state, "refused", f"instance {command.attempt} is not running")
    job = found[0]
    # A permit that was never used must not allow a second restart beside this one.
    replicas = []
    for replica in job.replicas:
        for instance in replica.instances:
            permit = command.run if instance.id == command.attempt else 0
            if instance.restart_permit != permit:
                replica = with_instance(replica, replace(instance, restart_permit=permit))
        replicas.append(replica)
    return finish(state, replace(job, replicas=tuple(replicas), recovering=command.attempt.replica.index), ())


def may_move_after_failures(state: ClusterState, job: Job, instance: Assignment, restarts: int) -> bool:
    """Return whether a service's instance, restarted `restarts` times so far, may be moved for failing."""
    replica = job.replica(instance.replica.index)
    spec = job.spec
    return (
        _has_moves_left(state, replica)
        and spec.restart != "never"
        and (spec.max_restarts is None or restarts < spec.max_restarts)
        and not (job.starts_together or spec.has_groups)
        # An update replaces the old revision, and is rolled back if the new one fails.
        and (job.rollout is None or job.rollout.back_to is None)
        and not (instance.leaving or instance.withdrawn or instance.held)
    )


def move_replica(state: ClusterState, command: MoveReplica) -> Applied:
    found = running(state, command.attempt)
    if found is None or not may_move_after_failures(state, found[0], found[2], command.restarts - 1):
        return rejected(state, "refused", f"instance {command.attempt} cannot be moved")
    job, replica, instance = found
    why = MOVED.reason(f"{command.reason.text} on {node_name(state, instance.node)}")
    replica = failed_on(stopped_there(replica, instance, why), instance.node, state.time_utc)
    replica = replace(replica, carried_restarts=command.restarts)
    if command.reason.code == UNHEALTHY.code:
        job = replace(job, recovering=replica.index)
    target = "node"
    if command.keeps_files:
        target = "GPU"
        replica = replace(replica, requeued_from=Saved(node=instance.node, attempt=instance.attempt))
    return finish(state, with_replica(job, replica), (_moved(state, job, instance, command.reason, target),))


def retry_elsewhere(state: ClusterState, job: Job, replica: Replica, command: ReplicaEnded) -> Applied | None:
    """Requeue a batch replica that its node could not execute. Return None if the reported end stands."""
    instance = replica.assignment
    outcome = command.outcome
    assert instance is not None
    is_wanted = job.spec.kind == "batch" and job.stopping is None and instance.withdrawn is None and not replica.others
    tried = replica.failed_nodes(state.time_utc)
    # The planner returns to a node that was tried only if no other node fits.
    if (
        not (was_never_executed(outcome) and command.released and is_wanted and _has_moves_left(state, replica))
        or instance.node in tried
    ):
        return None
    untried = (node for id, node in state.nodes.items() if id != instance.node and id not in tried)
    if not any(not node.closed and node.lost_at_utc is None for node in untried):
        return None
    waiting = failed_on(without_instance(replica, instance.attempt), instance.node, state.time_utc)
    events = (_moved(state, job, instance, outcome.reason), released_event(state, job, instance))
    return finish(state, with_replica(job, waiting), events)


def was_never_executed(outcome: Outcome) -> bool:
    return outcome.result == "failed" and outcome.exit is None and outcome.reason.code in _NEVER_EXECUTED


def _has_moves_left(state: ClusterState, replica: Replica) -> bool:
    is_supported = history.moves_failing_replicas(state)
    return is_supported and len(replica.failed_nodes(state.time_utc)) < MOVES_MAX


def _moved(state: ClusterState, job: Job, instance: Assignment, reason: Reason, target: str = "node") -> Event:
    name = node_name(state, instance.node)
    return event_of(
        state,
        "replica.relocated",
        f"{job.name}.{instance.replica.index}: moving from {name} to another {target}: {reason.text or reason.code}",
        job=job.id,
        replica=instance.replica.index,
        node=name,
        data=(("attempt", str(instance.attempt)), ("reason", reason.code)),
    )
