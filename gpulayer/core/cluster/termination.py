"""Helpers for commands that stop or end instances, and the effect of a replica's end on its job.

A replica has a primary instance (`assignment`) and may have secondary ones (`others`).
"""

from __future__ import annotations

from collections.abc import Callable, Collection

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Accepted, Applied, event_of
from gpulayer.model.cluster import ClusterState, Job, Replica
from gpulayer.model.event import Event
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.replica import Assignment, Outcome, Reason
from gpulayer.model.units import counted


def with_primary(replica: Replica, copy: Assignment) -> Replica:
    """Make `copy` the replica's primary instance. The previous primary is dropped."""
    others = tuple(other for other in replica.others if other.attempt != copy.attempt)
    if replica.last_attempt:
        replica = replace(replica, last_attempt=copy.attempt)
    return replace(replica, assignment=copy, others=others, restart_serial=copy.restart_serial, last_node=copy.node)


def with_copy(replica: Replica, changed: Assignment) -> Replica:
    """Replace the instance that has the same attempt number as `changed`."""
    if replica.assignment is not None and replica.assignment.attempt == changed.attempt:
        return replace(replica, assignment=changed)
    return replace(
        replica, others=tuple(changed if other.attempt == changed.attempt else other for other in replica.others)
    )


def with_copies_on(
    state: ClusterState, nodes: Collection[NodeId], change: Callable[[Job, Replica, Assignment], Replica]
) -> ClusterState:
    """Apply `change` to every instance of a live job on these nodes. Scans all jobs: milliseconds for thousands."""
    jobs: dict[JobId, Job] = {}
    for id, job in state.jobs.items():
        if not job.is_live or not any(copy.node in nodes for replica in job.replicas for copy in replica.copies):
            continue
        replicas = []
        for replica in job.replicas:
            for copy in replica.copies:
                if copy.node in nodes:
                    replica = change(job, replica, copy)
            replicas.append(replica)
        if any(new is not old for new, old in zip(replicas, job.replicas, strict=True)):
            jobs[id] = replace(job, replicas=tuple(replicas))
    return replace(state, jobs={**state.jobs, **jobs}) if jobs else state


def without_copy(replica: Replica, attempt: int) -> Replica:
    """Remove an instance. If it was the primary, a secondary that is not withdrawn takes over."""
    if replica.assignment is None or replica.assignment.attempt != attempt:
        return replace(replica, others=tuple(other for other in replica.others if other.attempt != attempt))
    heir = next((other for other in replica.others if other.withdrawn is None), None)
    return with_primary(replica, heir) if heir is not None else replace(replica, assignment=None)


def with_others_stopped(replica: Replica, why: Reason) -> Replica:
    return replace(replica, others=tuple(stopped(other, why) for other in replica.others))


def stopped(copy: Assignment, why: Reason) -> Assignment:
    return copy if copy.withdrawn is not None else replace(copy, withdrawn=why, recalled=None)


def stopped_there(replica: Replica, copy: Assignment, why: Reason) -> Replica:
    """Withdraw an instance, which holds its resources until released. The replica is requeued unless it has another."""
    if replica.outcome is not None or copy.withdrawn is not None:
        return replica
    freed = without_copy(replica, copy.attempt)
    return replace(freed, others=(*freed.others, stopped(copy, why)))


def without_drain(job: Job, replica: Replica, copy: Assignment, why: Reason) -> Replica:
    """Make a draining instance stop now. `why` must not be one of DRAIN_REASONS."""
    return with_copy(replica, replace(copy, withdrawn=why)) if job.is_draining(copy) else replica


def without_drains(job: Job, why: Reason) -> Job:
    """Make all of the job's draining instances stop now."""
    replicas = []
    for replica in job.replicas:
        for copy in replica.copies:
            replica = without_drain(job, replica, copy, why)
        replicas.append(replica)
    return replace(job, replicas=tuple(replicas))


def begun_anew(replica: Replica) -> Replica:
    """Requeue an ended replica. Its old instance holds its resources until released."""
    assert replica.outcome is not None
    own = replica.assignment
    left = () if own is None else (stopped(own, replica.outcome.reason),)
    return replace(replica, assignment=None, others=(*replica.others, *left), outcome=None, losses=0)


def withdraw_all(state: ClusterState, job: Job, outcome: Outcome, why: Reason) -> tuple[Job, tuple[Event, ...]]:
    """Withdraw all of a job's instances. Replicas that are not placed end immediately."""
    told = replace(job, stopping=outcome, replicas=tuple(_told_to_stop(replica, why) for replica in job.replicas))
    event = event_of(
        state,
        "job.stopping",
        f"{job.name} is stopping: {outcome.reason.text or outcome.reason.code}",
        job=job.id,
        data=(("result", outcome.result), ("reason", outcome.reason.code)),
    )
    return without_drains(told, why), (event,)


def _told_to_stop(replica: Replica, why: Reason) -> Replica:
    replica = with_others_stopped(replica, why)
    if replica.outcome is not None:
        return replica
    if replica.assignment is None:
        return replace(replica, outcome=Outcome(result="cancelled", reason=why))
    return replace(replica, assignment=replace(replica.assignment, withdrawn=why))


def by_policy(state: ClusterState, job: Job, index: int, outcome: Outcome) -> tuple[Job, tuple[Event, ...]]:
    """Apply the on_replica_end policy to the job. A job that is already stopping keeps its outcome."""
    if job.stopping is not None:
        return job, ()
    if _ends_the_job(job, outcome):
        told = _describe_end(index, outcome)
        whole = replace(outcome, reason=replace(outcome.reason, text=told))
        if all(replica.outcome is not None for replica in job.replicas):
            return replace(job, stopping=whole), ()  # nothing is left to stop
        return withdraw_all(state, job, whole, Reason(code="replica_ended", text=told))
    if all(replica.outcome is not None for replica in job.replicas):
        return replace(job, stopping=overall(job)), ()
    return job, ()


def _ends_the_job(job: Job, outcome: Outcome) -> bool:
    if job.spec.on_replica_end == "keep":
        return False
    return job.spec.kind == "service" or outcome.result != "succeeded"


def overall(job: Job) -> Outcome:
    """Return the outcome of a job whose replicas have all ended: the first failure, else cancellation, else success."""
    outcomes = [(replica.index, replica.outcome) for replica in job.wanted if replica.outcome is not None]
    for results in (("failed", "lost"), ("cancelled",)):
        for index, outcome in outcomes:
            if outcome.result in results:
                return replace(outcome, reason=replace(outcome.reason, text=_describe_end(index, outcome)))
    if len(outcomes) == 1:
        return outcomes[0][1]
    reason = Reason(code="exit_zero", text=f"all {len(outcomes)} replicas exited with code 0")
    return Outcome(result="succeeded", reason=reason)


def finish(state: ClusterState, job: Job, events: tuple[Event, ...]) -> Applied:
    """Store the changed job, and end it if it is stopping and holds no resources."""
    if job.stopping is not None and not any(replica.copies for replica in job.replicas):
        restarts = sum(replica.outcome.restarts for replica in job.replicas if replica.outcome is not None)
        job = replace(job, outcome=replace(job.stopping, restarts=restarts), ended_at_utc=state.time_utc)
        assert job.outcome is not None
        events += (
            event_of(
                state,
                "job.ended",
                f"{job.name} {job.outcome.result}: {describe_outcome(job.stopping or job.outcome)}",
                job=job.id,
                data=(("result", job.outcome.result), ("reason", job.outcome.reason.code)),
            ),
        )
    return Applied(state=with_job(state, job), result=Accepted(job=job.id, name=job.name), events=events)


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
    return replace(state, jobs={**state.jobs, job.id: job})


def with_replica(job: Job, replica: Replica) -> Job:
    return replace(job, replicas=(*job.replicas[: replica.index], replica, *job.replicas[replica.index + 1 :]))


def node_name(state: ClusterState, node: NodeId) -> str:
    known = state.nodes.get(node)
    return known.name if known else node


def _describe_end(index: int, outcome: Outcome) -> str:
    return f"replica {index} ended: {describe_outcome(outcome)}"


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
