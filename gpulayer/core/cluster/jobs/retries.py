"""Retry the replicas of a batch job that fail or are lost, after a backoff (`--retries`).

A backoff ends through a log entry (EndBackoff), never by a reader's clock, so that all nodes plan identically.
"""

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Accepted, Applied, event_of, rejected
from gpulayer.core.cluster.commands import EndBackoff
from gpulayer.core.cluster.instances import describe_outcome, failed_on, reset_replica, with_job, with_replica
from gpulayer.model import history
from gpulayer.model.jobs.replicas import backoff
from gpulayer.model.jobs.replicas.replica import Assignment
from gpulayer.model.reasons.batches import RETRYING
from gpulayer.model.reasons.nodes import NODE_LOST
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.event import Event
from gpulayer.model.state.replicas import Replica
from gpulayer.model.units import format_duration


def retried(state: ClusterState, job: Job) -> tuple[Job, tuple[Event, ...]]:
    """Requeue every replica that has failed or was lost, and has retries left."""
    events: tuple[Event, ...] = ()
    for replica in job.replicas:
        outcome = replica.outcome
        if outcome is None or outcome.result not in ("failed", "lost") or replica.retries >= job.spec.retries:
            continue
        number = replica.retries + 1
        cause = describe_outcome(outcome)
        delay = backoff.delay(number)
        again = replica
        if replica.assignment is not None:
            # This code tells a repeated report of the attempt from a new outcome, so it replaces any earlier reason.
            counted = replace(replica.assignment, withdrawn=RETRYING.reason(cause), recalled=None)
            again = replace(replica, assignment=counted)
        again = replace(
            reset_replica(again),
            losses=replica.losses,
            retries=number,
            retry_at_utc=state.time_utc + delay,
            last_failure=replace(outcome.reason, text=cause),
        )
        if replica.last_node is not None:
            again = failed_on(again, replica.last_node, state.time_utc)
        job = with_replica(job, again)
        whole = ", with the whole gang" if job.spec.nodes is not None else ""
        text = f"{job.name}.{replica.index}: retry {number} of {job.spec.retries} in {format_duration(delay)}{whole}"
        data = (("retry", str(number)), ("reason", outcome.reason.code))
        events += (event_of(state, "replica.retrying", text, job=job.id, replica=replica.index, data=data),)
    return job, events


def refunded(state: ClusterState, job: Job, replica: Replica, returned: Assignment) -> Replica:
    """Give back the retry that the loss of an attempt has used, if that attempt returns before the retry is placed.

    The attempt's own outcome counts again. Without the refund, its failure would use a second retry.
    """
    if not history.refunds_retries(state) or job.spec.kind != "batch":
        return replica
    # Losses use --retry-max-attempts first. After one loss has used a retry, every later loss therefore does.
    has_used_a_retry = NODE_LOST.matches(replica.last_failure)
    was_replaced = returned.attempt != replica.attempts
    if was_replaced:
        return replica
    if has_used_a_retry:
        return replace(replica, retries=replica.retries - 1, retry_at_utc=0.0, last_failure=None)
    return replace(replica, losses=max(0, replica.losses - 1)) if history.counts_losses(state) else replica


def end_backoff(state: ClusterState, command: EndBackoff) -> Applied:
    job = state.jobs.get(command.job)
    if job is None or not any(0 < each.retry_at_utc <= command.until_utc for each in job.replicas):
        return rejected(state, "refused", f"no replica of job {command.job} is waiting for a retry")
    replicas = tuple(
        replace(each, retry_at_utc=0.0) if 0 < each.retry_at_utc <= command.until_utc else each for each in job.replicas
    )
    return Applied(state=with_job(state, replace(job, replicas=replicas)), result=Accepted(job=job.id, name=job.name))
