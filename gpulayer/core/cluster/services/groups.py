"""Restart the groups of a service with `--nodes`.

A node never restarts a rank, because a rank cannot rejoin its peers. It reports the end, and the restart policy is
applied here. The group's ranks claim their room (claims.py), so they start again where they were.
"""

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Applied, event_of, rejected
from gpulayer.core.cluster.commands import ReplicaEnded, StopGroup
from gpulayer.core.cluster.instances import (
    describe_outcome,
    failed_on,
    node_name,
    released_event,
    running,
    stopped_there,
    with_replica,
    without_instance,
)
from gpulayer.core.cluster.jobs.termination import finish
from gpulayer.model.jobs.replicas import backoff
from gpulayer.model.jobs.replicas.replica import CRASH_LOOP_RUNS, Assignment
from gpulayer.model.reasons.batches import GANG_RESTART
from gpulayer.model.reasons.health import NEVER_READY
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.services import MOVED
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.event import Event
from gpulayer.model.units import format_duration


def rank_ended(state: ClusterState, job: Job, instance: Assignment, command: ReplicaEnded) -> Applied | None:
    """Stop the group of a rank that has exited, and requeue it after a backoff. Return None if it does not restart."""
    index = instance.replica.index
    outcome = command.outcome
    spec = job.spec_of(instance.revision)
    head = job.replicas[job.head_of(index)]
    restarts = job.peers(instance)[0].carried_restarts
    is_finished = spec.restart == "on_failure" and outcome.result == "succeeded" and index == head.index
    is_last = spec.restart == "never" or (spec.max_restarts is not None and restarts >= spec.max_restarts)
    if (is_finished or is_last) and instance is job.replicas[index].assignment:
        return None
    failures = backoff.failures_after(head.retries, 0.0 if outcome.exit is None else outcome.exit.uptime_seconds)
    delay = backoff.delay(failures)
    first = _first_to_fail(state, job, instance, command)
    why = GANG_RESTART.reason(f"the group starts again: {first.text}", hint=first.hint)
    for peer in job.peers(instance):
        rank = stopped_there(job.replica(peer.replica.index), peer, why)
        rank = replace(rank, retries=failures, retry_at_utc=state.time_utc + delay, last_failure=first)
        if rank.index == head.index:
            rank = replace(rank, carried_restarts=restarts + 1)
        if rank.index == index and failures % CRASH_LOOP_RUNS == 0:
            rank = failed_on(rank, instance.node, state.time_utc)
        is_released = rank.index == index and command.released
        job = with_replica(job, without_instance(rank, instance.attempt) if is_released else rank)
    text = f"{job.name}: {first.text}; its group restarts in {format_duration(delay)}"
    data = (("attempt", str(instance.attempt)), ("reason", outcome.reason.code))
    node = node_name(state, instance.node)
    events: tuple[Event, ...] = (
        event_of(state, "replica.retrying", text, job=job.id, replica=index, node=node, data=data),
    )
    return finish(state, job, (*events, released_event(state, job, instance)) if command.released else events)


def for_the_group(state: ClusterState, job: Job, instance: Assignment, command: ReplicaEnded) -> ReplicaEnded:
    """Add to a rank's outcome what its node does not know: the group's restarts, and which rank was late."""
    outcome = replace(command.outcome, restarts=job.peers(instance)[0].carried_restarts)
    if (late := _late_peer(job, instance, command)) is not None:
        text = f"{_named(state, job, late)} did not start within the start timeout"
        outcome = replace(outcome, reason=replace(outcome.reason, text=text))
    return replace(command, outcome=outcome)


def _late_peer(job: Job, instance: Assignment, command: ReplicaEnded) -> Assignment | None:
    has_waited = instance.gate == "prepared" and command.outcome.reason.code == NEVER_READY.code
    return next((each for each in job.peers(instance) if has_waited and each.gate == "closed"), None)


def _named(state: ClusterState, job: Job, instance: Assignment) -> str:
    index = instance.replica.index
    return f"rank {index % job.spec.ranks} ({job.name}.{index} on {node_name(state, instance.node)})"


def _first_to_fail(state: ClusterState, job: Job, instance: Assignment, command: ReplicaEnded) -> Reason:
    """Name the rank to blame. One that gave up waiting at its gate is not at fault."""
    reason = command.outcome.reason
    what = describe_outcome(command.outcome)
    if (late := _late_peer(job, instance, command)) is not None:
        instance = late
        what = "it did not start within the start timeout"
    index = instance.replica.index
    text = f"{_named(state, job, instance)} ended first: {what}"
    return Reason(code=reason.code, text=text, hint=f"see `gpulayer job logs {job.name}.{index}`")


def stop_group(state: ClusterState, command: StopGroup) -> Applied:
    found = running(state, command.head)
    if found is None or not found[1].is_to_move:
        return rejected(state, "refused", f"instance {command.head} does not have to move")
    job, head, instance = found
    why = MOVED.reason("stopped first, because there is no room for a second instance of the group")
    event = event_of(
        state, "replica.stop_requested", f"{job.name}.{head.index}: {why.text}", job=job.id, replica=head.index
    )
    return finish(state, with_replica(job, stopped_there(head, instance, why)), (event,))
