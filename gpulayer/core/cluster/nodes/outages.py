"""Let a batch replica outlast an outage of its node. It is probably still running there.

    assigned ── PATIENCE_SECONDS ──> another attempt is allowed, or other ranks wait ──> lost (lost_nodes.py)
       ^                        └──> awaited ── WAIT_SECONDS, or the node's removal ──> lost
       └────── the node returns ────────┘

A retry would write to the same files as an attempt of `run` or `--workdir` (shared_directory.py). Such an attempt stays
assigned for up to WAIT_SECONDS, for as long as its host answers.

An awaited replica has no assignment, so it counts against neither a limit nor an array's parallelism.
"""

from collections.abc import Callable, Collection

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Applied, event_of
from gpulayer.core.cluster.instances import node_name, with_primary, with_replica
from gpulayer.core.cluster.jobs.termination import by_policy, finish
from gpulayer.core.cluster.monitoring.troubles import schedule_of
from gpulayer.model import history
from gpulayer.model.ids import NodeId
from gpulayer.model.jobs.declarations import LOST_AFTER_SECONDS
from gpulayer.model.jobs.files.save_time import extra_seconds
from gpulayer.model.jobs.replicas.replica import Assignment, Outcome
from gpulayer.model.reasons.nodes import NODE_LOST
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.event import Event
from gpulayer.model.state.replicas import Replica
from gpulayer.model.units import format_duration

# Longer than a switch's restart or a host's reboot.
PATIENCE_SECONDS = 300.0
WAIT_SECONDS = 86400.0


def has_default_times(job: Job) -> bool:
    spec = job.spec
    has_own_times = spec.lost_after_seconds != LOST_AFTER_SECONDS or spec.lost_after_silent_seconds is not None
    stops_itself = spec.stop_after_seconds is not None
    return job.outlasts_outages and not has_own_times and not stops_itself


def patience_seconds(job: Job, replica: Replica, instance: Assignment) -> float:
    """Return the least time for which an instance keeps its assignment while its node is unreachable."""
    spec = job.spec
    is_wanted = instance.withdrawn is None and replica.outcome is None
    if not job.outlasts_outages or not is_wanted:
        return 0.0
    if has_default_times(job):
        return PATIENCE_SECONDS
    # A user who has set only one of the two times does not expect the other kind of outage to end the job sooner.
    if spec.lost_after_seconds == LOST_AFTER_SECONDS:
        return spec.lost_after_silent_seconds or 0.0
    return spec.lost_after_seconds if spec.lost_after_silent_seconds is None else 0.0


def shared_directory_seconds(job: Job) -> float:
    """Return for how long no retry starts in the directory of an attempt whose host is up without its daemon."""
    spec = job.spec
    # Every job has one minute by default. For a user who asks for that minute, the client sets both times to it.
    is_chosen = spec.lost_after_seconds != LOST_AFTER_SECONDS or spec.lost_after_silent_seconds == LOST_AFTER_SECONDS
    if is_chosen:
        return spec.lost_after_seconds
    if spec.timeout_seconds is None:
        return WAIT_SECONDS
    # The shim needs no daemon to end the run at its timeout.
    stop_seconds = spec.stop_seconds + extra_seconds(spec, job.save_seconds_max)
    return min(WAIT_SECONDS, spec.timeout_seconds + stop_seconds)


def awaiting(state: ClusterState, job: Job, replica: Replica, instance: Assignment, why: Reason) -> Replica | None:
    """Return the replica as it waits for an instance that is declared lost, or None if it does not wait."""
    spec = job.spec
    is_wanted = instance is replica.assignment and instance.withdrawn is None and replica.outcome is None
    can_be_replaced = replica.losses < spec.retry_max_attempts or replica.retries < spec.retries
    has_other_ranks = (spec.nodes or 1) > 1
    if not has_default_times(job) or not is_wanted or can_be_replaced or has_other_ranks or replica.others:
        return None
    if state.nodes[instance.node].is_ephemeral and history.knows_hosts_that_will_not_return(state):
        return None
    until_utc = state.time_utc + WAIT_SECONDS - PATIENCE_SECONDS
    # It may have succeeded within its timeout. But a schedule skips its runs for as long as this one lasts.
    ends_at_timeout = schedule_of(state, job) is not None or not history.knows_hosts_that_will_not_return(state)
    if spec.timeout_seconds is not None and ends_at_timeout:
        stop_seconds = spec.stop_seconds + extra_seconds(spec, instance.planned_save_seconds)
        until_utc = min(until_utc, instance.placed_at_utc + spec.timeout_seconds + stop_seconds)
    if until_utc <= state.time_utc:
        return None
    return replace(replica, assignment=None, lost=(instance,), outage=why, retry_at_utc=until_utc)


def event_of_wait(state: ClusterState, job: Job, replica: Replica) -> Event:
    node = node_name(state, replica.lost[-1].node)
    limit = format_duration(round(replica.retry_at_utc - state.time_utc))
    text = f"{job.name}.{replica.index} is on the unreachable node {node}, and goes on if that returns within {limit}"
    return event_of(state, "job.unreachable", text, job=job.id, replica=replica.index, node=node)


def reinstated(replica: Replica) -> Replica:
    """Give the instance its assignment back. Its node then reports whether it runs, has ended or has never started."""
    return with_primary(replace(replica, lost=(), outage=None, retry_at_utc=0.0), replica.lost[-1])


def end_waits(state: ClusterState, job: Job, is_over: Callable[[Replica], bool], how: str) -> Applied:
    """End the awaited replicas whose wait is over as lost. `how` says what has become of their node."""
    events: tuple[Event, ...] = ()
    for index in [each.index for each in job.replicas]:
        replica = job.replica(index)  # the end of an earlier one may have cancelled it
        if (instance := replica.awaited_instance) is None or not is_over(replica):
            continue
        node = node_name(state, instance.node)
        outcome = Outcome(result="lost", reason=NODE_LOST.reason(f"{node} {how}"))
        job = with_replica(job, replace(replica, outcome=outcome, outage=None, retry_at_utc=0.0))
        text = f"{job.name}.{index} ended (lost): {outcome.reason.text}"
        data = (("attempt", str(instance.attempt)),)
        lost = event_of(state, "replica.lost", text, job=job.id, replica=index, node=node, data=data)
        job, more = by_policy(state, job, index, outcome)
        events += (lost, *more)
    return finish(state, job, events)


def end_waits_for(state: ClusterState, removed: Collection[NodeId]) -> tuple[ClusterState, list[Event]]:
    def is_over(replica: Replica) -> bool:
        return replica.awaited_instance is not None and replica.awaited_instance.node in removed

    events: list[Event] = []
    for id in sorted(job.id for job in state.live_jobs() if any(map(is_over, job.replicas))):
        applied = end_waits(state, state.jobs[id], is_over, "was removed from the cluster")
        state = applied.state
        events += applied.events
    return state, events
