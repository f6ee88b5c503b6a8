"""Which copies of services are to run elsewhere, and what becomes of the work on a GPU that has failed.

A copy that is `leaving` goes on where it is. Plans find a place for another one, and when that is ready it is the one
(KeepCopy). Why it is to leave may pass before it has: then it stays. What may not run twice at a time is stopped first.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Applied, event_of, rejected
from gpulayer.core.cluster.commands import DeviceFailed
from gpulayer.core.cluster.termination import (
    by_policy,
    finish,
    node_name,
    stopped,
    stopped_there,
    with_copies_on,
    with_copy,
    with_others_stopped,
    with_replica,
)
from gpulayer.model.cluster import ClusterState, Job, Replica
from gpulayer.model.ids import NodeId
from gpulayer.model.node import Block, Node
from gpulayer.model.replica import Assignment, Outcome, Reason


def is_leaving(job: Job, copy: Assignment, node: Node) -> bool:
    """Its node is drained, its GPU has failed, it is of an older revision, or it cannot be started there and that was
    enough to block the place."""
    if job.spec.kind != "service":
        return False
    if job.is_outdated(copy):
        return True
    block = block_over(node, copy) if copy.start_failed else None
    return "draining" in node.marks or copy.device_fault is not None or (block is not None and block.times > 0)


def with_leaving(state: ClusterState, nodes: Collection[NodeId]) -> ClusterState:
    """After something of these nodes has changed, or of what is there."""
    return with_copies_on(state, nodes, lambda job, replica, copy: _judged(job, replica, copy, state.nodes[copy.node]))


def judged(job: Job, nodes: Mapping[NodeId, Node]) -> Job:
    """The job after something about all of it has changed."""
    replicas = []
    for replica in job.replicas:
        for copy in replica.copies:
            replica = _judged(job, replica, copy, nodes[copy.node])
        replicas.append(replica)
    return replace(job, replicas=tuple(replicas))


def _judged(job: Job, replica: Replica, copy: Assignment, node: Node) -> Replica:
    leaves = is_leaving(job, copy, node)
    if leaves and (job.spec.runs_alone or job.spec_of(copy.revision).runs_alone):
        why = Reason(code="moved", text=f"it is to leave {node.name}, and may not run twice at a time")
        return stopped_there(replica, copy, why)
    return replica if leaves == copy.leaving else with_copy(replica, replace(copy, leaving=leaves))


def block_over(node: Node, copy: Assignment) -> Block | None:
    """What keeps new work from where this copy is."""
    held = {"", *(share.uuid for share in copy.devices)}
    return next((each for each in node.blocks if each.gpu in held), None)


def device_failed(state: ClusterState, command: DeviceFailed) -> Applied:
    job = state.jobs.get(command.job)
    replica = job.replicas[command.replica] if job is not None and 0 <= command.replica < len(job.replicas) else None
    copy = replica.copy(command.attempt) if replica is not None else None
    if job is None or replica is None or copy is None or copy.withdrawn is not None or replica.outcome is not None:
        return rejected(state, "refused", f"attempt {command.attempt} of {command.job}.{command.replica} is over")
    if (command.reason is None) == (copy.device_fault is None):
        return rejected(state, "refused", f"attempt {command.attempt} of {job.name}.{replica.index} knows it already")
    if command.reason is not None and job.spec.kind == "batch":
        if copy is not replica.assignment:  # of two attempts the nodes decide first which goes on
            return rejected(state, "refused", f"attempt {copy.attempt} of {job.name}.{replica.index} may be stopped")
        return _batch_lost(state, job, replica, copy, command.reason)
    name = node_name(state, copy.node)
    if command.reason is None:
        kind, text = "replica.stays", f"replica {replica.index} of {job.name} stays on {name}: its GPU is well again"
    else:
        kind, text = (
            "replica.leaving",
            f"replica {replica.index} of {job.name} is started elsewhere: {command.reason.text}",
        )
    event = event_of(
        state, kind, text, job=job.id, replica=replica.index, node=name, data=(("attempt", str(copy.attempt)),)
    )
    moving = replace(copy, device_fault=command.reason)
    moved = _judged(job, with_copy(replica, moving), moving, state.nodes[copy.node])
    return finish(state, with_replica(job, moved), (event,))


def _batch_lost(state: ClusterState, job: Job, replica: Replica, copy: Assignment, reason: Reason) -> Applied:
    """It is stopped, and placed again once nothing of it is left, as often as its job allows; else it ends."""
    most = job.spec.retry_max_attempts
    is_again = replica.losses < most
    if is_again:
        replica = replace(stopped_there(replica, copy, reason), losses=replica.losses + 1)
    else:
        ended = with_others_stopped(with_copy(replica, stopped(copy, reason)), reason)
        replica = replace(ended, outcome=Outcome(result="lost", reason=reason))
    then = "is placed again" if is_again else "ends: lost"
    event = event_of(
        state,
        "replica.lost",
        f"replica {replica.index} of {job.name} {then}: {reason.text}",
        job=job.id,
        replica=replica.index,
        node=node_name(state, copy.node),
        data=(("attempt", str(copy.attempt)), ("reason", reason.code)),
    )
    job = with_replica(job, replica)
    if replica.outcome is None:
        return finish(state, job, (event,))
    job, events = by_policy(state, job, replica.index, replica.outcome)
    return finish(state, job, (event, *events))
