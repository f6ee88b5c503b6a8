"""Requeue a replica that its host has stopped: the disk was about to run full, the host went down, or a GPU broke.

This is no failure of the replica. But one that writes without end would fill one disk after another, and one may crash
every host. A service therefore waits longer after each move, and a batch replica fails after MOVES_MAX.
"""

from typing import NamedTuple

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Applied, event_of
from gpulayer.core.cluster.commands import ReplicaEnded
from gpulayer.core.cluster.instances import (
    MOVES_MAX,
    failed_on,
    node_name,
    released_event,
    running,
    stopped_there,
    with_replica,
    without_instance,
)
from gpulayer.core.cluster.jobs.gangs import regrouped
from gpulayer.core.cluster.jobs.termination import finish
from gpulayer.core.cluster.services.updates import failure_of_update
from gpulayer.model import history
from gpulayer.model.ids import AttemptId, ReplicaId
from gpulayer.model.jobs.replicas.replica import BY_SHUTDOWN, Assignment
from gpulayer.model.reasons.batches import RETRYING
from gpulayer.model.reasons.gpus import GPU_BROKEN
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.event import Event
from gpulayer.model.state.replicas import Replica

# By the number of recent moves.
DELAY_SECONDS = (0.0, 5.0, 60.0, 600.0)


class _Stop(NamedTuple):
    """Why the host has stopped an attempt. A report can name several causes, and a full disk then decides."""

    filled_disk: bool
    gpu_broke: bool
    is_blameless: bool
    """The host was shut down in an orderly way. That does not count as one of the replica's moves."""


def requeued(state: ClusterState, command: ReplicaEnded) -> Applied | None:
    """Requeue the replica if its host has stopped it and it may run again. Return None if the reported end stands."""
    if (stop := _stop_in(state, command)) is None:
        return None
    found = running(state, AttemptId(ReplicaId(command.job, command.replica), command.attempt))
    if found is None:
        return None
    job, replica, instance = found
    has_moves_left = stop.is_blameless or len(replica.failed_nodes(state.time_utc)) < MOVES_MAX
    # A job with --retries may be executed again, and a broken GPU uses none of them up.
    is_free_retry = stop.gpu_broke and has_moves_left and job.spec.retries > 0
    if not is_free_retry and not _may_run_again(job, replica, instance, has_moves_left=has_moves_left):
        return None
    if not stop.filled_disk and job.spec.kind == "service":
        return None  # its restart policy has ended it

    node = node_name(state, instance.node)
    cause = command.outcome.reason
    # This code tells a repeated report of the attempt from a new outcome.
    replica = stopped_there(replica, instance, RETRYING.reason(f"{cause.text} ({node})"))
    if not is_free_retry and not _expects_interruptions(job):
        replica = replace(replica, losses=replica.losses + 1)
    if stop.filled_disk:
        replica = _after_full_disk(state, job, replica, cause)
    if not stop.is_blameless:
        replica = failed_on(replica, instance.node, state.time_utc)
    job = regrouped(with_replica(job, replica))

    events: tuple[Event, ...] = (_requeued_event(state, job, instance, stop, cause),)
    if command.released:
        job = with_replica(job, without_instance(job.replica(replica.index), instance.attempt))
        events += (released_event(state, job, instance),)
    return finish(state, job, events)


def _stop_in(state: ClusterState, command: ReplicaEnded) -> _Stop | None:
    """Return None unless the report names a stop by the host that counts at the cluster's feature level."""
    exit = command.outcome.exit
    filled_disk = command.filled_disk and history.requeues_after_a_full_disk(state)
    host_went_down = exit is not None and exit.is_by_host and history.requeues_after_a_host_fault(state)
    gpu_broke = GPU_BROKEN.matches(command.outcome.reason) and history.requeues_after_a_host_fault(state)
    if not (filled_disk or host_went_down or gpu_broke):
        return None
    is_blameless = not filled_disk and exit is not None and exit.ended_by == BY_SHUTDOWN
    return _Stop(filled_disk=filled_disk, gpu_broke=gpu_broke, is_blameless=is_blameless)


def _after_full_disk(state: ClusterState, job: Job, replica: Replica, cause: Reason) -> Replica:
    """Leave the directory behind, unless the service is stateful, and delay the next start."""
    if not job.spec.stateful:
        replica = replace(replica, directory=None)  # with those files, it would be killed again at once
    moves = len(replica.failed_nodes(state.time_utc))
    delay = DELAY_SECONDS[min(moves, len(DELAY_SECONDS) - 1)]
    if delay and replica.assignment is None:
        replica = replace(replica, retry_at_utc=state.time_utc + delay, last_failure=cause)
    return replica


def _requeued_event(state: ClusterState, job: Job, instance: Assignment, stop: _Stop, cause: Reason) -> Event:
    node = node_name(state, instance.node)
    if stop.filled_disk:
        kind = "replica.relocated"
        then = f"waiting for disk space on {node}" if job.spec.stateful else f"moving from {node} to another node"
        text = f"{then}: {cause.text}"
    else:
        kind = "replica.interrupted"
        text = f"back in the queue: {cause.text} ({node})"
    index = instance.replica.index
    data = (("attempt", str(instance.attempt)), ("reason", cause.code))
    return event_of(state, kind, f"{job.name}.{index}: {text}", job=job.id, replica=index, node=node, data=data)


def _may_run_again(job: Job, replica: Replica, instance: Assignment, *, has_moves_left: bool) -> bool:
    if job.spec.kind == "service":
        # A new revision that fills one disk after another is rolled back.
        return has_moves_left or not failure_of_update(job, instance)
    # Any other batch replica fails, because it must not be executed twice (P4). Its --retries still apply.
    return has_moves_left and (_expects_interruptions(job) or replica.losses < job.spec.retry_max_attempts)


def _expects_interruptions(job: Job) -> bool:
    return job.spec.kind == "service" or job.spec.preemptible or job.spec.can_resume
