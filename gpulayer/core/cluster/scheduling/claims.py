"""Keep a job's claims on room that is being freed for it. core/placement/room/claims.py honours them."""

from collections.abc import Iterable

from msgspec.structs import replace

from gpulayer.model import history
from gpulayer.model.reasons.commands import RESTART_REQUESTED
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.replicas import Replica
from gpulayer.model.state.stored_job import Claim


def with_claims(state: ClusterState, job: Job, claims: Iterable[Claim]) -> Job:
    return trimmed(replace(job, claims=(*job.claims, *(replace(each, since_utc=state.time_utc) for each in claims))))


def trimmed(job: Job) -> Job:
    """Drop the oldest claims, and the reservation, that no replica needs."""
    if job.reservation is not None and not job.queueing.unplaced:
        job = replace(job, reservation=None)
    surplus = len(job.claims) - job.queueing.claims_max if job.claims else 0
    return replace(job, claims=job.claims[surplus:]) if surplus > 0 else job


def inheriting(state: ClusterState, job: Job) -> Job:
    """Let each replica of a service that has lost its instance since `state` claim that instance's room."""
    if not history.has_claims(state) or job.spec.kind != "service":
        return job
    claims = [
        Claim(node=old.assignment.node, devices=old.assignment.devices, is_restart=_restarts(job, new))
        for old, new in zip(state.jobs[job.id].replicas, job.replicas, strict=False)
        if old.assignment is not None and new.assignment is None and new.outcome is None
        if not (job.spec.has_groups and any(each.node == old.assignment.node for each in job.claims))
    ]
    return with_claims(state, job, claims) if claims else job


def _restarts(job: Job, replica: Replica) -> bool:
    """Return whether a rank was stopped where an ordinary replica would restart in place."""
    is_requested = any(each.withdrawn and each.withdrawn.code == RESTART_REQUESTED.code for each in replica.others)
    return job.spec.has_groups and (is_requested or replica.retry_at_utc > 0)
