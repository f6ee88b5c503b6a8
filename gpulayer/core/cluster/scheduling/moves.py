"""Move replicas off a node, so that a waiting job fits there. core/placement/room/making_room.py chooses them.

A service's instance is `leaving` (eviction.py), and so serves until its replacement is ready. A batch is preempted.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Accepted, Applied, event_of, rejected
from gpulayer.core.cluster.commands import EndMoves, Move
from gpulayer.core.cluster.instances import node_name, running, with_instance, with_job, with_replica
from gpulayer.core.cluster.nodes.eviction import judged
from gpulayer.core.cluster.scheduling.claims import trimmed, with_claims
from gpulayer.core.cluster.scheduling.preemption import displacing, preempted
from gpulayer.model.scheduling.pool import is_valid_move
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.event import Event


def moved_for(state: ClusterState, job: Job, moves: Iterable[Move]) -> Applied:
    """Begin every move. The result is a rejection if one of the instances can no longer move."""
    after = state
    events = list[Event]()
    for move in moves:
        found = running(after, move.attempt)
        if found is None or not is_valid_move(job, found[0], found[1]):
            return rejected(state, "refused", f"instance {move.attempt} can no longer move")
        mover, replica, instance = found
        name = f"{mover.name}.{replica.index}"
        source = node_name(state, instance.node)
        target = move.to.node
        text = f"moving from {source} to {node_name(state, target)}, so that {job.name} fits"
        if mover.spec.kind == "batch":
            after, more = preempted(after, instance, job.id, f"preempted: {text}")
            events += more
        else:
            moving = replace(instance, makes_room_for=job.id, leaving=True)
            after = with_job(after, with_replica(mover, with_instance(replica, moving)))
            after = with_job(after, displacing(after.jobs[job.id], name))
            data = (("attempt", str(instance.attempt)), ("for", job.id))
            index = replica.index
            events += [
                event_of(
                    state, "replica.moving", f"{name}: {text}", job=mover.id, replica=index, node=source, data=data
                ),
                event_of(state, "job.making_room", f"{name} is {text}", job=job.id, node=source),
            ]
        mover = replace(after.jobs[mover.id], moved_at_utc=state.time_utc)
        after = with_job(after, with_claims(after, mover, (move.to,)))
    return Applied(state=after, result=Accepted(), events=tuple(events))


def end_moves(state: ClusterState, command: EndMoves) -> Applied:
    moving = [
        instance for instance in state.instances() if instance.makes_room_for == command.job and not instance.withdrawn
    ]
    if not moving:
        return rejected(state, "refused", f"nothing is moving for job {command.job}")
    events = []
    for instance in moving:
        job = state.jobs[instance.replica.job]
        index = instance.replica.index
        node = node_name(state, instance.node)
        job = with_replica(job, with_instance(job.replica(index), replace(instance, makes_room_for=None)))
        state = with_job(state, trimmed(judged(job, state.nodes)))
        text = f"{job.name}.{index} stays on {node}: the move was called off"
        events.append(event_of(state, "replica.stays", text, job=job.id, replica=index, node=node))
    if (waiting := state.jobs.get(command.job)) is not None and waiting.claims:
        state = with_job(state, replace(waiting, claims=()))
    return Applied(state=state, result=Accepted(), events=tuple(events))
