"""Start a batch job's attempt again on request, as Slurm's `scontrol requeue` does.

The attempt is stopped like a preempted one. Its exit code no longer counts, and no retry is used. The next attempt gets
the working directory that it leaves (runtime/process/start/requeue.py).
"""

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Applied, event_of, rejected
from gpulayer.core.cluster.commands import RequeueAttempts
from gpulayer.core.cluster.instances import node_name, stopped_there, with_instance, with_replica
from gpulayer.core.cluster.jobs.termination import finish
from gpulayer.model.ids import NodeId
from gpulayer.model.jobs.replicas.replica import Assignment, Saved
from gpulayer.model.reasons.batches import REQUEUED
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.event import Event
from gpulayer.model.state.replicas import Replica

_ON_REQUEST = REQUEUED.reason("requeued on request")
# By the number of earlier requeues: the least time from one placement to the next. It slows a script that always fails.
INTERVAL_SECONDS = (0.0, 1.0, 2.0, 5.0, 15.0, 30.0, 60.0)


def requeue(state: ClusterState, command: RequeueAttempts) -> Applied:
    job = state.jobs.get(command.job)
    if job is None or job.stopping is not None or job.spec.kind != "batch":
        return rejected(state, "refused", f"{command.job} is not a running batch job", "see gpulayer job list")
    events: tuple[Event, ...] = ()
    has_found = False
    for index, attempt in command.attempts:
        replica = job.find_replica(index)
        if replica is None or replica.outcome is not None or (instance := replica.instance(attempt)) is None:
            continue
        has_found = True
        has_successor = attempt != (replica.last_attempt or replica.attempts)
        if has_successor or REQUEUED.matches(instance.withdrawn):
            continue  # it has a successor, or this request is a repetition
        for rank in job.gang_of(index):
            job = with_replica(job, _requeued(state, rank, attempt))
        text = f"{job.name}.{index} {_ON_REQUEST.text}"
        node = node_name(state, instance.node)
        data = (("attempt", str(attempt)),)
        events += (event_of(state, "replica.requeued", text, job=job.id, replica=index, node=node, data=data),)
    if not has_found:
        message = f"{job.name} has no running attempt to requeue"
        return rejected(state, "refused", message, f"see gpulayer job status {job.name}")
    return finish(state, replace(job, turn_at_utc=state.time_utc) if events else job, events)


def _requeued(state: ClusterState, replica: Replica, attempt: int) -> Replica:
    """Withdraw one rank. One that has already succeeded is left to `regrouped`, but also passes on its files."""
    instance = replica.instance(attempt)
    if (node := replica.last_node if instance is None else instance.node) is None:
        return replica
    if instance is not None and replica.outcome is None:
        replica = _delayed(state, _withdrawn(replica, instance), instance)
    return replace(replica, requeues=replica.requeues + 1, requeued_from=Saved(node=node, attempt=attempt))


def _withdrawn(replica: Replica, instance: Assignment) -> Replica:
    if instance.withdrawn is None:
        return stopped_there(replica, instance, _ON_REQUEST)
    return with_instance(replica, replace(instance, withdrawn=_ON_REQUEST))  # a script's answer to a preemption


def _delayed(state: ClusterState, replica: Replica, instance: Assignment) -> Replica:
    due_utc = instance.placed_at_utc + INTERVAL_SECONDS[min(replica.requeues, len(INTERVAL_SECONDS) - 1)]
    return replace(replica, retry_at_utc=due_utc, last_failure=_ON_REQUEST) if due_utc > state.time_utc else replica


def directories_for(job: Job, replica: Replica, node: NodeId) -> tuple[tuple[int, Saved], ...]:
    """Return `Assignment.requeued_from` for a replica's next attempt.

    Every rank also gets the files of rank 0, which usually writes the checkpoint that all of them read.
    """
    if replica.requeued_from is None or job.spec.workdir is not None or job.spec.reuse is not None:
        return ()
    # A service must not depend on another node for its start, nor on a sandbox that may have been pruned since.
    if job.spec.kind == "service" and replica.requeued_from != Saved(node=node, attempt=replica.attempts):
        return ()
    first = job.gang_of(replica.index)[0]
    ranks = (replica,) if first.index == replica.index else (replica, first)
    return tuple((each.index, each.requeued_from) for each in ranks if each.requeued_from is not None)
