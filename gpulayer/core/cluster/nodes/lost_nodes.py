"""Apply the loss of a node, and reconcile its replicas when it returns.

core/leader/nodes/node_loss.py decides when a node is lost. A lost instance is remembered, because it may still be
running behind a partition. When its node returns, it competes with its replacement (returned_copies.py).

For example, gpu1 is cut off while it runs attempt 1 of web.0:

1. MarkLost moves that instance to the replica's `lost`, and counts one *loss*. The planner places attempt 2 on gpu2.
2. gpu1 returns. Reconcile lists the attempts that it has *found* alive, and attempt 1 becomes one of the replica's
   `others`, beside its `assignment`.
3. KeepInstance keeps one instance, and stops the other. By default, the one whose files have the work stays. For a
   movable, autoscaled, preemptible or model service, the first ready one stays.

A replica whose losses have reached --retry-max-attempts ends instead, or waits for its node (outages.py). The return in
step 2 takes the loss back. A node's *generation* counts its losses, so that a delayed command about an earlier
loss is rejected.

The example shows a service. By default, a batch job keeps its assignment for the first 5 minutes of an outage, so
MarkLost lists its attempt only later. If that attempt returns, its replacement is *recalled*: the replacement's node
must not start it, unless it already has (rival_attempts.py). The instances of a group, or of replicas that start
together, are not remembered, because their peers are stopped.
"""

from collections.abc import Collection
from typing import NamedTuple

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Accepted, Applied, event_of, rejected
from gpulayer.core.cluster.commands import KeepInstance, MarkLost, Reconcile
from gpulayer.core.cluster.instances import (
    stopped,
    with_job,
    with_others_stopped,
    with_primary,
    with_replica,
    without_drains,
    without_instance,
)
from gpulayer.core.cluster.jobs import retries, shared_directory
from gpulayer.core.cluster.jobs.termination import by_policy, finish
from gpulayer.core.cluster.nodes import outages
from gpulayer.core.cluster.nodes.eviction import is_leaving
from gpulayer.core.cluster.services import directories, returned_copies
from gpulayer.model import history
from gpulayer.model.ids import AttemptId, JobId
from gpulayer.model.jobs.replicas.replica import Assignment, Outcome
from gpulayer.model.nodes.node import FLAPPING_LOSSES, Node
from gpulayer.model.reasons.batches import REPLICA_ENDED
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.services import MOVED, REPLACED
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.event import Event
from gpulayer.model.state.replicas import Replica
from gpulayer.model.units import counted

# Only a replica's most recent lost instances are remembered.
LOST_COPIES_MAX = 10


class _Loss(NamedTuple):
    """A replica without one lost instance. It is requeued, has ended, or is otherwise unaffected."""

    replica: Replica
    is_requeued: bool = False
    outcome: Outcome | None = None
    """Set if this loss has ended the replica."""


def mark_lost(state: ClusterState, command: MarkLost) -> Applied:
    node = state.nodes.get(command.node)
    if node is None:
        return rejected(state, "not_found", f"node {command.node} not found")
    is_first = node.lost_at_utc is None
    # Only the first command of a loss begins a new generation. Later ones report further attempts of the same loss.
    expected_generation = node.generation + 1 if is_first else node.generation
    if command.generation != expected_generation:
        return rejected(state, "refused", f"node {node.name} has been reconciled in the meantime")
    events: tuple[Event, ...] = ()
    if is_first:
        gone = replace(node, generation=command.generation, lost_at_utc=state.time_utc)
        if history.records_flapping(state):
            gone = replace(gone, losses_at_utc=(*node.losses_at_utc, state.time_utc)[-FLAPPING_LOSSES:])
        state = replace(state, nodes={**state.nodes, node.id: gone})
        text = f"node {node.name} declared lost: {command.reason.text}"
        events = (event_of(state, "node.lost", text, node=node.name, data=(("id", node.id),)),)
    for job_id, attempts in _by_job(command.attempts).items():
        job = state.jobs.get(job_id)
        if job is None or not job.is_live:
            continue
        applied = _lose(state, job, node, attempts, command)
        state = applied.state
        events = events + applied.events
    return Applied(state=state, result=Accepted(name=node.name), events=events)


def _by_job(attempts: Collection[AttemptId]) -> dict[JobId, set[AttemptId]]:
    found: dict[JobId, set[AttemptId]] = {}
    for attempt in sorted(attempts):
        found.setdefault(attempt.replica.job, set()).add(attempt)
    return found


def _lose(state: ClusterState, job: Job, node: Node, attempts: set[AttemptId], command: MarkLost) -> Applied:
    """Remove lost instances and requeue replicas with retries left. Those that start together share retries."""
    reason = command.reason
    # Losses from long ago no longer count.
    replicas = tuple(replace(replica, losses=replica.losses_at(state.time_utc)) for replica in job.replicas)
    job = replace(job, replicas=replicas)
    most_losses = max((replica.losses for replica in job.replicas), default=0)

    # 1. Take each lost instance from its replica.
    events: tuple[Event, ...] = ()
    ended: list[tuple[int, Outcome]] = []
    is_any_requeued = False
    for replica in job.replicas:
        lost = [instance for instance in replica.instances if instance.node == node.id and instance.id in attempts]
        for instance in lost:
            if not command.is_final and (waiting := outages.awaiting(state, job, replica, instance, reason)):
                replica = waiting
                events += (outages.event_of_wait(state, job, replica),)
                continue
            job = shared_directory.with_loss_noted(state, job, replica, instance)
            loss = _loss_of(state, job, replica, instance, reason, most_losses=most_losses)
            replica = loss.replica
            is_any_requeued |= loss.is_requeued
            if loss.outcome is not None:
                ended.append((replica.index, loss.outcome))
            events += (_lost_event(state, job, node, instance, loss),)
        job = with_replica(job, replica)

    # 2. Draw the consequences for the job's other replicas.
    if is_any_requeued and job.starts_together and job.stopping is None:
        text = f"rescheduling all replicas of {job.name}: {reason.text}"
        job = _placed_again_as_one(job, MOVED.reason(text))
        # The remaining replicas cannot finish a request without the lost one.
        job = without_drains(job, REPLICA_ENDED.reason(text))
    for index, outcome in ended:
        job, more = by_policy(state, job, index, outcome)
        events += more
    return finish(state, job, events)


def _loss_of(
    state: ClusterState, job: Job, replica: Replica, instance: Assignment, reason: Reason, *, most_losses: int
) -> _Loss:
    """Remove one lost instance. `most_losses` is the highest count among the job's replicas before this loss."""
    was_assignment = instance is replica.assignment
    replica = without_instance(replica, instance.attempt)
    if job.starts_together:
        replica = replace(replica, losses=most_losses)
    elif not job.spec.has_groups:  # a rank that returns has no peers left
        replica = _remembered(state, job, replica, instance)
    if job.spec.stateful and instance.withdrawn is None:  # its --lost-after is over
        replica = directories.without_host(replica, instance.node)

    needs_new_instance = was_assignment and replica.assignment is None and replica.outcome is None
    if not needs_new_instance:
        return _Loss(replica)
    if (outcome := _outcome_of_loss(job, replica, instance, reason)) is not None:
        return _Loss(replace(replica, outcome=outcome), outcome=outcome)
    # Only a service's losses expire (`Replica.losses_at`), so only it records their time.
    lost_at_utc = state.time_utc if job.spec.kind == "service" else 0.0
    return _Loss(replace(replica, losses=replica.losses + 1, lost_at_utc=lost_at_utc), is_requeued=True)


def _lost_event(state: ClusterState, job: Job, node: Node, instance: Assignment, loss: _Loss) -> Event:
    replica = loss.replica
    text = f"{job.name}.{replica.index} lost with node {node.name}"
    has_retries_left = replica.retries < job.spec.retries
    if loss.is_requeued:
        text += "; rescheduling"
    elif loss.outcome is not None and not has_retries_left:
        text += f"; ended ({loss.outcome.result})"
    data = (("attempt", str(instance.attempt)),)
    return event_of(state, "replica.lost", text, job=job.id, replica=replica.index, node=node.name, data=data)


def _remembered(state: ClusterState, job: Job, replica: Replica, instance: Assignment) -> Replica:
    """Record a lost instance, unless it was being stopped anyway."""
    if instance.withdrawn is not None or replica.outcome is not None:
        return replica
    if job.spec.may_own_files and history.records_directories(state):
        instance = replace(instance, lost_at_utc=state.time_utc)
    return replace(replica, lost=(*replica.lost, instance)[-LOST_COPIES_MAX:])


def _outcome_of_loss(job: Job, replica: Replica, instance: Assignment, reason: Reason) -> Outcome | None:
    """Return the outcome of a lost replica, or None if it is rescheduled."""
    if instance.withdrawn is not None:
        return Outcome(result="cancelled", reason=instance.withdrawn)
    most = job.spec.retry_max_attempts
    if replica.losses < most:
        return None
    text = f"{reason.text}; no retries left (--retry-max-attempts {most})" if most else reason.text
    return Outcome(result="lost", reason=replace(reason, text=text))


def _placed_again_as_one(job: Job, why: Reason) -> Job:
    """Stop and requeue all replicas of a job that starts together, counting one loss for each.

    An instance that returns with its node is stopped too, because its peers are gone.
    """
    losses = max(replica.losses for replica in job.replicas)
    lost_at_utc = max(replica.lost_at_utc for replica in job.replicas)
    replicas = []
    for replica in job.replicas:
        if replica.assignment is not None and replica.outcome is None:
            others = (*replica.others, stopped(replica.assignment, why))
            replica = with_others_stopped(replace(replica, assignment=None, others=others), why)
        replicas.append(replace(replica, losses=losses, lost_at_utc=lost_at_utc))
    return replace(job, replicas=tuple(replicas))


def reconcile(state: ClusterState, command: Reconcile) -> Applied:
    node = state.nodes.get(command.node)
    if node is None:
        return rejected(state, "not_found", f"node {command.node} not found")
    if node.lost_at_utc is None or command.generation != node.generation:
        return rejected(state, "refused", f"node {node.name} is not awaiting reconciliation")
    state = replace(state, nodes={**state.nodes, node.id: replace(node, lost_at_utc=None)})
    found = frozenset(command.found)
    events: tuple[Event, ...] = ()
    back = 0
    for _, job in sorted(state.jobs.items()):
        for replica in job.replicas:
            lost = [instance for instance in replica.lost if instance.node == node.id]
            if not lost:
                continue
            if replica.awaited_instance is not None:
                back += 1
                job = with_replica(job, outages.reinstated(replica))
                text = f"{job.name}.{replica.index} is reachable again on {node.name}"
                events += (
                    event_of(state, "replica.returned", text, job=job.id, replica=replica.index, node=node.name),
                )
                continue
            kept = replace(replica, lost=tuple(instance for instance in replica.lost if instance.node != node.id))
            for instance in lost:
                instance = replace(instance, leaving=is_leaving(job, instance, node), own_files="")
                instance = returned_copies.as_returned(state, instance)
                if job.is_live and instance.id in found:
                    back += 1
                    kept = _with_returned(state, job, kept, instance)
                    if kept.assignment is instance:
                        text = f"{job.name}.{replica.index} is back on {node.name}, and stays there"
                        events += (
                            event_of(
                                state, "replica.returned", text, job=job.id, replica=replica.index, node=node.name
                            ),
                        )
            job = with_replica(job, kept)
        if state.jobs[job.id] is not job:
            state = with_job(state, job)
    text = f"node {node.name} is back" + (f" with {counted(back, 'replica')}" if back else "")
    first = event_of(state, "node.returned", text, node=node.name, data=(("id", node.id),))
    return Applied(state=state, result=Accepted(name=node.name), events=(first, *events))


def _with_returned(state: ClusterState, job: Job, replica: Replica, instance: Assignment) -> Replica:
    """Merge a returned instance into its replica.

    A service keeps both instances until one is ready (KeepInstance), or only the newer one if it must not run twice.
    A stateful service has its own rule, by which the original may take over again.
    """
    if replica.outcome is not None or job.stopping is not None:
        why = job.stopping.reason if job.stopping is not None else REPLICA_ENDED.reason("the replica has ended")
        return _with_stopped(replica, instance, why)
    if job.spec.kind == "service" and history.counts_losses(state):
        # The limit is for a program that takes down one host after another, and this one has outlived the outage.
        replica = replace(replica, losses=0, lost_at_utc=0.0)
    if job.spec.stateful:
        return returned_copies.with_stateful_original(job, replica, instance)
    if job.spec.kind == "service" and job.spec.is_at_most_once and (replica.instances or instance.leaving):
        why = MOVED.reason("rescheduled elsewhere, and only one instance may run at a time")
        return _with_stopped(replica, replace(instance, leaving=False), why)

    had_replacement = instance.attempt != replica.attempts
    competes_by_work = had_replacement and returned_copies.keeps_the_work(state, job)
    if competes_by_work and instance.gate != "open":
        return _with_stopped(replica, instance, MOVED.reason("it was replaced before its command began"))
    if replica.assignment is not None:
        return _beside_replacement(state, job, replica, instance)
    if competes_by_work and job.spec.kind == "batch":
        return returned_copies.compared(job, with_primary(replica, instance), instance)
    return with_primary(retries.refunded(state, job, replica, instance), instance)


def _beside_replacement(state: ClusterState, job: Job, replica: Replica, instance: Assignment) -> Replica:
    """Let a returned instance compete with the replica's assignment.

    For a batch job, the newer attempt is recalled, so that it does not start if it has not yet. At most one other
    attempt competes with it.
    """
    replacement = replica.assignment
    assert replacement is not None
    if job.spec.kind == "batch":
        rival = next((other for other in replica.others if other.withdrawn is None), None)
        if rival is not None:
            why = MOVED.reason(f"attempt {rival.attempt} is also still running, and returned first")
            return _with_stopped(replica, instance, why)
        if replacement.recalled is None:
            why = MOVED.reason(f"attempt {instance.attempt} is still running on a node that has returned")
            replica = replace(replica, assignment=replace(replacement, recalled=why))
    replica = replace(replica, others=(*replica.others, instance))
    return returned_copies.compared(job, replica, instance) if returned_copies.keeps_the_work(state, job) else replica


def _with_stopped(replica: Replica, instance: Assignment, why: Reason) -> Replica:
    """Add a returned instance only so that its node stops it."""
    return replace(replica, others=(*replica.others, stopped(instance, why)))


def keep_instance(state: ClusterState, command: KeepInstance) -> Applied:
    job = state.jobs.get(command.job)
    if job is None or not job.is_live or (replica := job.find_replica(command.replica)) is None:
        return rejected(state, "not_found", f"replica {command.job}.{command.replica} not found")
    instance = replica.instance(command.attempt)
    if instance is None or instance.withdrawn is not None or replica.outcome is not None or job.stopping is not None:
        return rejected(state, "refused", f"attempt {command.attempt} of {job.name}.{command.replica} is being stopped")
    node = state.nodes[instance.node].name
    why = REPLACED.reason(f"{job.name}.{replica.index} is ready on {node}")
    files_left = returned_copies.events_of_files_left(state, job, replica, instance)
    own = replica.assignment
    if own is not None and own is not instance:
        replica = replace(replica, others=(*replica.others, own))
    replica = with_others_stopped(with_primary(replica, instance), why)
    event = event_of(
        state,
        "replica.kept",
        f"{job.name}.{replica.index}: switched to the instance on {node}; stopping the others",
        job=job.id,
        replica=replica.index,
        node=node,
        data=(("attempt", str(instance.attempt)),),
    )
    return finish(state, with_replica(job, replica), (event, *files_left))
