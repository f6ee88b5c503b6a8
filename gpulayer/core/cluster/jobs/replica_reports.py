"""Apply a node's report that an attempt has ended, has released its resources or cannot start.

A replica's *assignment* is the instance that counts. Its *others* are being stopped, or compete with that one, such as
the new instance of an update. An instance is *withdrawn* once it is to stop, and *released* once its node has no
process of it left. Only then are its GPUs free. A *recall* asks a node to give back an instance unless it has started.

For example, attempt 1 of train.0 exits with code 1 on gpu1, which reports ReplicaEnded. With a retry left, the replica
is requeued (relocation.py). Otherwise it gets its outcome, and the job's policy decides about the other replicas
(termination.py). If a child process was still alive, ReplicaReleased follows later.

A node repeats a report until it sees the effect, so any report may be a duplicate or out of date.
"""

from msgspec.structs import replace

from gpulayer.core.cluster import commands as cmd
from gpulayer.core.cluster.applied import Accepted, Applied, Rejected, event_of, rejected
from gpulayer.core.cluster.checkpoints import checkpoints
from gpulayer.core.cluster.instances import (
    describe_outcome,
    node_name,
    released_event,
    stopped,
    with_instance,
    with_others_stopped,
    with_primary,
    with_replica,
    without_instance,
)
from gpulayer.core.cluster.jobs import images, relocation, rival_attempts, shared_directory, start_holds
from gpulayer.core.cluster.jobs.job_control import unknown_job
from gpulayer.core.cluster.jobs.termination import by_policy, finish
from gpulayer.core.cluster.nodes import node_blocks, registry
from gpulayer.core.cluster.scheduling.claims import inheriting
from gpulayer.core.cluster.services import failed_moves, groups, updates
from gpulayer.model import history
from gpulayer.model.access.closed_services import can_move_to_filter
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.jobs.replicas.replica import Assignment, Outcome
from gpulayer.model.jobs.run.start_hold import StartHold
from gpulayer.model.nodes.node import Accelerator
from gpulayer.model.reasons.batches import REPLICA_ENDED, REQUEUED, RETRYING, SUPERSEDED
from gpulayer.model.reasons.commands import HELD
from gpulayer.model.reasons.gpus import DEVICE_UNAVAILABLE
from gpulayer.model.reasons.health import LISTENS_WITHOUT_KEY
from gpulayer.model.reasons.services import MOVED
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.event import Event
from gpulayer.model.state.replicas import Replica


def replica_ended(state: ClusterState, command: cmd.ReplicaEnded) -> Applied:
    """Apply the end of an attempt, after the rules of shared directories, updates and groups."""
    found = _find(state, command.job, command.replica)
    if isinstance(found, Rejected):
        return Applied(state=state, result=found)
    job, replica = found

    instance = replica.instance(command.attempt)
    if instance is None or replica.outcome is not None:
        return _apply_end(state, job, replica, command)

    if command.outcome.reason.code == LISTENS_WITHOUT_KEY.code:
        job = replace(job, revision_needing_filter=instance.revision)

    # In a shared directory, the outcome does not count if a later attempt has started.
    has_executed = not relocation.was_never_executed(command.outcome)
    job = shared_directory.after_end(state, job, replica, instance, has_executed=has_executed)
    replica = job.replica(command.replica)
    instance = replica.instance(command.attempt)
    assert instance is not None
    if instance.withdrawn is None and shared_directory.may_be_superseded(state, job, replica, instance):
        return _undecided(state, job, replica)

    # An update or a group may handle the end in its own way.
    is_wanted_rank = job.spec.has_groups and job.stopping is None and not instance.withdrawn
    if is_wanted_rank:
        command = groups.for_the_group(state, job, instance, command)
    if updates.failure_of_update(job, instance):
        applied = updates.ended_while_updated(state, job, replica, instance, command)
        return _counted_against_node(applied, job, instance, command)
    if is_wanted_rank and (restarted := groups.rank_ended(state, job, instance, command)):
        return _counted_against_node(restarted, job, instance, command)
    return _apply_end(state, job, replica, command)


def _apply_end(state: ClusterState, job: Job, replica: Replica, command: cmd.ReplicaEnded) -> Applied:
    """Decide whether the attempt's end is the replica's, and if so, retry or end the replica."""
    # 1. Another instance than the assignment may have finished a batch job's work. It then becomes the assignment.
    instance = replica.instance(command.attempt)
    other = next((each for each in replica.others if each.attempt == command.attempt), None)
    if instance is not None and _is_winning_success(state, job, replica, instance, command.outcome):
        why = REPLICA_ENDED.reason(f"attempt {instance.attempt} has succeeded")
        replica = rival_attempts.with_only(job, replica, instance, why)
    elif other is not None:
        if not _is_outcome_of_the_replica(job, replica, other, command.outcome):
            return _other_instance_ended(state, job, replica, other, command)
        replica = with_primary(replica, other)

    # 2. The report may be repeated, or out of date.
    if replica.outcome is not None:
        return _ended_again(state, job, replica, command)
    assignment = replica.assignment
    if assignment is None or assignment.attempt != command.attempt:
        return _not_that_attempt(state, job, replica, command.attempt)

    # 3. The replica gets another attempt, or ends.
    if (retried := relocation.retry_elsewhere(state, job, replica, command)) is not None:
        return _counted_against_node(retried, job, assignment, command)
    if command.outcome.reason.code == LISTENS_WITHOUT_KEY.code and can_move_to_filter(state, job, assignment.node):
        left = () if command.released else (stopped(assignment, command.outcome.reason),)
        waiting = without_instance(replica, assignment.attempt)
        event = _ended_event(state, job, replica, assignment, command.outcome)
        return finish(state, with_replica(job, replace(waiting, others=(*waiting.others, *left))), (event,))
    return _record_outcome(state, job, replica, assignment, command)


def _record_outcome(
    state: ClusterState, job: Job, replica: Replica, assignment: Assignment, command: cmd.ReplicaEnded
) -> Applied:
    """End the replica, and apply the job's policy to its other replicas."""
    ended = replace(
        with_others_stopped(replica, command.outcome.reason),
        outcome=command.outcome,
        assignment=None if command.released else replace(assignment, recalled=None),
    )
    job = with_replica(job, ended)
    if command.use is not None and history.records_resource_use(state):
        job = replace(job, use=command.use if job.use is None else job.use + command.use)
    events: tuple[Event, ...] = (_ended_event(state, job, replica, assignment, command.outcome),)
    if command.released:
        events += (released_event(state, job, assignment),)
    job, stopping_events = by_policy(state, job, replica.index, command.outcome)
    return _counted_against_node(finish(state, job, events + stopping_events), job, assignment, command)


def _ended_event(state: ClusterState, job: Job, replica: Replica, assignment: Assignment, outcome: Outcome) -> Event:
    node = node_name(state, assignment.node)
    text = f"{job.name}.{replica.index} ended on {node}: {describe_outcome(outcome)}"
    data = (("attempt", str(assignment.attempt)), ("result", outcome.result), ("reason", outcome.reason.code))
    return event_of(state, "replica.ended", text, job=job.id, replica=replica.index, node=node, data=data)


def _counted_against_node(applied: Applied, job: Job, assignment: Assignment, command: cmd.ReplicaEnded) -> Applied:
    """Add a failed start to the node's record. Several may block the node or a GPU (nodes/node_blocks.py)."""
    if not command.start_failed:
        return applied
    state, blocked_events = node_blocks.counted_against(applied.state, job, assignment, command.outcome.reason.code)
    return replace(applied, state=state, events=applied.events + blocked_events)


def _is_outcome_of_the_replica(job: Job, replica: Replica, instance: Assignment, outcome: Outcome) -> bool:
    """Return whether a secondary instance's outcome is final: a finished batch with no newer attempt."""
    if job.spec.nodes is not None or _is_outcome_ignored(instance):
        return False
    is_its_end = job.spec.kind == "batch" and outcome.result in ("succeeded", "failed")
    return is_its_end and replica.assignment is None and replica.outcome is None


def _is_winning_success(
    state: ClusterState, job: Job, replica: Replica, instance: Assignment, outcome: Outcome
) -> bool:
    """Return whether an attempt that had a rival has finished the batch's work, which ends any other attempt."""
    if instance is replica.assignment and instance.attempt == replica.attempts:
        return False
    has_finished = job.spec.kind == "batch" and outcome.result == "succeeded" and not _is_outcome_ignored(instance)
    return has_finished and replica.outcome is None and rival_attempts.keeps_the_work(state, job)


def _is_outcome_ignored(instance: Assignment) -> bool:
    """Return whether its outcome has been counted, or the replica starts again whatever that is."""
    return instance.withdrawn is not None and instance.withdrawn.code in (RETRYING.code, REQUEUED.code, SUPERSEDED.code)


def _other_instance_ended(
    state: ClusterState, job: Job, replica: Replica, instance: Assignment, command: cmd.ReplicaEnded
) -> Applied:
    """Release a secondary instance. The replica continues."""
    is_undecided = instance.withdrawn is None and job.spec.kind == "batch"
    if is_undecided and rival_attempts.keeps_the_work(state, job):
        is_undecided = replica.assignment is not None and replica.assignment.recalled is not None
    if is_undecided:
        return _undecided(state, job, replica)
    if command.released:
        return _release(state, job, replica, instance)
    return finish(state, with_replica(job, with_instance(replica, stopped(instance, command.outcome.reason))), ())


def _undecided(state: ClusterState, job: Job, replica: Replica) -> Applied:
    """Refuse a report for now. The node repeats it."""
    newer = f"attempt {replica.attempts} of {job.name}.{replica.index}"
    return rejected(state, "refused", f"it is not known yet whether {newer} has started", "")


def _ended_again(state: ClusterState, job: Job, replica: Replica, command: cmd.ReplicaEnded) -> Applied:
    """Handle a repeated report. The first outcome stands, but a release must be applied, or the devices would leak."""
    accepted = Applied(state=state, result=Accepted(job=job.id, name=job.name))
    if command.attempt != replica.current_attempt:
        return _not_that_attempt(state, job, replica, command.attempt)
    if command.released and replica.assignment is not None:
        return _release(state, job, replica, replica.assignment)
    if command.outcome == replica.outcome:
        return accepted
    assert replica.outcome is not None
    return rejected(
        state, "refused", f"{job.name}.{replica.index} has already ended ({describe_outcome(replica.outcome)})"
    )


def replica_released(state: ClusterState, command: cmd.ReplicaReleased) -> Applied:
    found = _find(state, command.job, command.replica)
    if isinstance(found, Rejected):
        return Applied(state=state, result=found)
    job, replica = found
    if command.is_syncing:
        return _release_devices(state, job, replica, command.attempt)
    other = next((each for each in replica.others if each.attempt == command.attempt), None)
    if other is not None:
        return _release(state, job, replica, other)
    if command.attempt != replica.current_attempt or command.attempt == 0:
        return _not_that_attempt(state, job, replica, command.attempt)
    if replica.outcome is None:
        return rejected(state, "refused", f"{job.name}.{replica.index} has not ended", "report its outcome first")
    if replica.assignment is None:
        return Applied(state=state, result=Accepted(job=job.id, name=job.name))
    return _release(state, job, replica, replica.assignment)


def _release_devices(state: ClusterState, job: Job, replica: Replica, attempt: int) -> Applied:
    """Free the GPUs of an attempt that has no process left, and what another job needs beside them."""
    if (instance := replica.instance(attempt)) is None:
        return _not_that_attempt(state, job, replica, attempt)
    emptied = replace(instance, devices=(), cpus_milli=0, memory_mib=0, is_exclusive=False)
    return finish(state, with_replica(job, with_instance(replica, emptied)), ())


def replica_refused(state: ClusterState, command: cmd.ReplicaRefused) -> Applied:
    """Requeue the replica, and store the node's view of its devices for the next plan."""
    found = _find(state, command.job, command.replica)
    if isinstance(found, Rejected):
        return Applied(state=state, result=found)
    job, replica = found
    assignment = replica.instance(command.attempt)
    if replica.assignment is None and command.attempt == replica.attempts > 0 and assignment is None:  # duplicate
        return Applied(state=state, result=Accepted(job=job.id, name=job.name))
    if assignment is None:
        return _not_that_attempt(state, job, replica, command.attempt)
    state, observed_events = _with_observed(state, assignment.node, command.observed)
    freed = without_instance(replica, command.attempt)
    freed = shared_directory.with_unstarted(state, job, freed, command.attempt)
    freed = failed_moves.after_refusal(state, job, freed, assignment, command.reason)
    events: tuple[Event, ...] = (released_event(state, job, assignment),)
    if replica.outcome is None and assignment is replica.assignment:  # otherwise only the release matters
        name = node_name(state, assignment.node)
        event = event_of(
            state,
            "replica.refused",
            f"{job.name}.{replica.index} requeued: {name} cannot run it: {command.reason.text or command.reason.code}",
            job=job.id,
            replica=replica.index,
            node=name,
            data=(("attempt", str(command.attempt)), ("reason", command.reason.code)),
        )
        events = (event, *events, *observed_events)
        observed_events = ()
        if job.stopping is not None:
            freed = replace(freed, outcome=Outcome(result="cancelled", reason=assignment.withdrawn or command.reason))
    job, more = images.after_refusal(state, with_replica(job, freed), assignment, command.reason)
    if command.reason.code == DEVICE_UNAVAILABLE.code:  # such as memory that the previous instance has not yet freed
        job = inheriting(state, job)
    if command.reason.code in checkpoints.REFUSALS:
        job, more = checkpoints.after_refusal(state, job, assignment, command.reason)
    if command.reason.code == HELD.code and start_holds.is_watched(job):
        hold = StartHold(cause="code", text=command.reason.text, node=node_name(state, assignment.node))
        job, more = start_holds.held(state, job, hold)
    applied = finish(state, job, events + more)
    return replace(applied, events=applied.events + observed_events)


def withdraw_unaccepted(state: ClusterState, command: cmd.WithdrawUnaccepted) -> Applied:
    """Recall an assignment. It holds its capacity until the node reports whether it had started."""
    found = _unfinished(state, command.job, command.replica, command.attempt)
    if isinstance(found, Applied):
        return found
    job, replica, assignment = found
    if assignment.recalled is not None or assignment.withdrawn is not None:
        return Applied(state=state, result=Accepted(job=job.id, name=job.name))
    name = node_name(state, assignment.node)
    event = event_of(
        state,
        "replica.recalled",
        f"{job.name}.{replica.index}: rescheduling unless {name} has started it: "
        f"{command.reason.text or command.reason.code}",
        job=job.id,
        replica=replica.index,
        node=name,
        data=(("attempt", str(command.attempt)), ("reason", command.reason.code)),
    )
    recalled = with_instance(replica, replace(assignment, recalled=command.reason))
    return finish(state, with_replica(job, recalled), (event,))


def replica_accepted(state: ClusterState, command: cmd.ReplicaAccepted) -> Applied:
    found = _unfinished(state, command.job, command.replica, command.attempt)
    if isinstance(found, Applied):
        return found
    job, replica, assignment = found
    if assignment.recalled is None:
        return Applied(state=state, result=Accepted(job=job.id, name=job.name))
    name = node_name(state, assignment.node)
    event = event_of(
        state,
        "replica.accepted",
        f"{job.name}.{replica.index} stays on {name}, which had already started it",
        job=job.id,
        replica=replica.index,
        node=name,
        data=(("attempt", str(command.attempt)),),
    )
    kept = with_instance(replica, replace(assignment, recalled=None))
    if job.spec.kind == "batch" and rival_attempts.keeps_the_work(state, job):
        kept = rival_attempts.after_answer(state, job, kept, command)
        is_decided = [each.attempt for each in kept.instances if each.withdrawn is None] == [command.attempt]
        return finish(state, with_replica(job, kept), (event,) if is_decided else ())
    if job.spec.kind == "batch":
        kept = with_others_stopped(kept, MOVED.reason(f"attempt {command.attempt} is running on {name}"))
    return finish(state, with_replica(job, kept), (event,))


def _unfinished(
    state: ClusterState, job_id: JobId, index: int, attempt: int
) -> tuple[Job, Replica, Assignment] | Applied:
    """Return the job, replica and assignment of an attempt that has not ended, or else a rejection."""
    found = _find(state, job_id, index)
    if isinstance(found, Rejected):
        return Applied(state=state, result=found)
    job, replica = found
    instance = replica.instance(attempt)
    if instance is None:
        return _not_that_attempt(state, job, replica, attempt)
    if replica.outcome is not None:
        return rejected(state, "refused", f"{job.name}.{index} has already ended ({describe_outcome(replica.outcome)})")
    return job, replica, instance


def _with_observed(
    state: ClusterState, node_id: NodeId, observed: tuple[Accelerator, ...]
) -> tuple[ClusterState, tuple[Event, ...]]:
    """Update a node's devices with what the node observed."""
    node = state.nodes.get(node_id)
    if node is None:
        return state, ()
    seen = {device.uuid: device for device in observed}
    # A refusal does not report desktops.
    devices = tuple(
        replace(seen.get(device.uuid, device), desktop_mib=device.desktop_mib)
        for device in node.capabilities.accelerators
    )
    changed = replace(node, capabilities=replace(node.capabilities, accelerators=devices))
    if changed == node:
        return state, ()
    event = event_of(
        state, "node.changed", registry.what_changed(node, changed), node=node.name, data=(("id", node.id),)
    )
    return replace(state, nodes={**state.nodes, node.id: changed}), (event,)


def _release(state: ClusterState, job: Job, replica: Replica, assignment: Assignment) -> Applied:
    freed = with_replica(job, without_instance(replica, assignment.attempt))
    return finish(state, freed, (released_event(state, job, assignment),))


def _not_that_attempt(state: ClusterState, job: Job, replica: Replica, attempt: int) -> Applied:
    if replica.attempts == attempt > 0:
        now = f"was requeued after attempt {attempt}"
    elif replica.attempts:
        now = f"is at attempt {replica.attempts}, not {attempt}"
    else:
        now = f"is not placed yet, and has no attempt {attempt}"
    return rejected(state, "refused", f"{job.name}.{replica.index} {now}")


def _find(state: ClusterState, job_id: JobId, index: int) -> tuple[Job, Replica] | Rejected:
    job = state.jobs.get(job_id)
    if job is None:
        return unknown_job(job_id)
    if (replica := job.find_replica(index)) is None:
        return Rejected(code="not_found", message=f"job {job.name} has no replica {index}")
    return job, replica
