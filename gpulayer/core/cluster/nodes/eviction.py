"""Decide which service instances must move, and apply GPU failures.

A `leaving` instance keeps running until its replacement is ready (KeepInstance), and stays if the cause goes away
first. An instance that must not run twice is stopped before it is replaced.
"""

from collections.abc import Collection, Mapping

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Applied, event_of, rejected
from gpulayer.core.cluster.commands import DeviceFailed
from gpulayer.core.cluster.instances import (
    active_instance,
    node_name,
    stopped,
    stopped_there,
    with_instance,
    with_others_stopped,
    with_replica,
)
from gpulayer.core.cluster.jobs.gangs import regrouped
from gpulayer.core.cluster.jobs.termination import by_policy, finish, with_instances_on
from gpulayer.model.ids import AttemptId, NodeId, ReplicaId
from gpulayer.model.jobs.replicas.replica import Assignment, Outcome
from gpulayer.model.nodes.node import Block, Node
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.services import MOVED
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.replicas import Replica


def is_leaving(job: Job, instance: Assignment, node: Node) -> bool:
    """Return whether an instance must move: a drain, a failed GPU, an old revision, a block, or for another job."""
    if job.spec.kind != "service":
        return False
    if job.revisions.is_outdated(instance) or instance.makes_room_for is not None:
        return True
    if _leaves_for_shutdown(job, instance, node):
        return True
    block = block_over(node, instance) if instance.start_failed else None
    return "draining" in node.marks or instance.device_fault is not None or (block is not None and block.times > 0)


def _leaves_for_shutdown(job: Job, instance: Assignment, node: Node) -> bool:
    """After a brief shutdown, the node's loss moves the instance."""
    if node.shutdown is None or not node.shutdown.is_lasting or instance.id in node.shutdown.with_files:
        return False
    return job.spec.lost_after_silent_seconds is None and not job.spec.is_at_most_once and not job.starts_together


def with_leaving(state: ClusterState, nodes: Collection[NodeId]) -> ClusterState:
    """Re-evaluate `leaving` for every instance on these nodes, and for the other ranks of their groups."""
    state = with_instances_on(
        state, nodes, lambda job, replica, instance: _update_leaving(job, replica, instance, state.nodes)
    )
    grouped = (regrouped(judged(job, state.nodes)) for job in state.job_table.active.values() if job.spec.has_groups)
    changed = [job for job in grouped if job != state.jobs[job.id]]
    return replace(state, jobs=state.job_table.with_jobs(changed)) if changed else state


def judged(job: Job, nodes: Mapping[NodeId, Node]) -> Job:
    """Re-evaluate `leaving` for every instance of the job."""
    replicas = []
    for replica in job.replicas:
        for instance in replica.instances:
            replica = _update_leaving(job, replica, instance, nodes)
        replicas.append(replica)
    return replace(job, replicas=tuple(replicas))


def _update_leaving(job: Job, replica: Replica, instance: Assignment, nodes: Mapping[NodeId, Node]) -> Replica:
    node = nodes[instance.node]
    leaves = any(
        is_leaving(job, each, nodes[each.node]) for each in (job.peers(instance) if job.spec.has_groups else [instance])
    )
    if leaves and (job.spec.is_at_most_once or job.spec_of(instance.revision).is_at_most_once):
        return stopped_there(replica, instance, _reason_to_stop_first(job, instance, node))
    # A user's move stops the instance only when its successor is placed (directories.py).
    leaves |= replica.next_start is not None and replica.next_start.node not in (None, instance.node)
    return replica if leaves == instance.leaving else with_instance(replica, replace(instance, leaving=leaves))


def _reason_to_stop_first(job: Job, instance: Assignment, node: Node) -> Reason:
    if not job.spec.stateful:
        text = f"moving off {node.name}; only one instance may run at a time"
    elif "draining" in node.marks:
        text = f"stopped by the drain of {node.name}; it starts again there after the uncordon"
    elif job.revisions.is_outdated(instance):
        text = f"stopped for revision {job.revision}, which keeps its directory"
    else:
        text = f"stopped because of a fault on {node.name}; it starts again there, in its directory"
    return MOVED.reason(text)


def block_over(node: Node, instance: Assignment) -> Block | None:
    """Return the block that covers the instance's node or one of its GPUs."""
    held = {"", *(share.uuid for share in instance.devices)}
    return next((each for each in node.blocks if each.gpu in held), None)


def device_failed(state: ClusterState, command: DeviceFailed) -> Applied:
    found = active_instance(state, AttemptId(ReplicaId(command.job, command.replica), command.attempt))
    if found is None:
        return rejected(state, "refused", f"attempt {command.attempt} of {command.job}.{command.replica} has ended")
    job, replica, instance = found
    if (command.reason is None) == (instance.device_fault is None):
        return rejected(
            state, "refused", f"the GPU state of attempt {command.attempt} of {job.name}.{replica.index} is unchanged"
        )
    if command.reason is not None and job.spec.kind == "batch":
        if instance is not replica.assignment:  # wait until it is settled which of two attempts continues
            return rejected(
                state, "refused", f"attempt {instance.attempt} of {job.name}.{replica.index} is not the current one"
            )
        return _batch_lost(state, job, replica, instance, command.reason)
    name = node_name(state, instance.node)
    if command.reason is None:
        kind = "replica.stays"
        text = f"{job.name}.{replica.index} stays on {name}: its GPU has recovered"
    else:
        kind = "replica.leaving"
        text = f"{job.name}.{replica.index}: moving to another GPU: {command.reason.text}"
    event = event_of(
        state, kind, text, job=job.id, replica=replica.index, node=name, data=(("attempt", str(instance.attempt)),)
    )
    moving = replace(instance, device_fault=command.reason)
    replica = with_instance(replica, moving)
    if not job.spec.has_groups:
        return finish(state, with_replica(job, _update_leaving(job, replica, moving, state.nodes)), (event,))
    lost = {device.uuid for device in state.nodes[instance.node].capabilities.accelerators if device.fault == "lost"}
    if command.reason is not None and any(share.uuid in lost for share in instance.devices):
        replica = stopped_there(replica, moving, command.reason)  # the other ranks would hang, and look healthy
    return finish(state, judged(with_replica(job, replica), state.nodes), (event,))


def _batch_lost(state: ClusterState, job: Job, replica: Replica, instance: Assignment, reason: Reason) -> Applied:
    """Stop a batch replica whose GPU failed. It is rescheduled after its release if it has retries left."""
    most = job.spec.retry_max_attempts
    is_again = replica.losses < most
    if is_again:
        replica = replace(stopped_there(replica, instance, reason), losses=replica.losses + 1)
    else:
        ended = with_others_stopped(with_instance(replica, stopped(instance, reason)), reason)
        replica = replace(ended, outcome=Outcome(result="lost", reason=reason))
    then = "rescheduling" if is_again or replica.retries < job.spec.retries else "ended (lost)"
    event = event_of(
        state,
        "replica.lost",
        f"{job.name}.{replica.index}: {then}: {reason.text}",
        job=job.id,
        replica=replica.index,
        node=node_name(state, instance.node),
        data=(("attempt", str(instance.attempt)), ("reason", reason.code)),
    )
    job = with_replica(job, replica)
    if replica.outcome is None:
        return finish(state, job, (event,))
    job, events = by_policy(state, job, replica.index, replica.outcome)
    return finish(state, job, (event, *events))
