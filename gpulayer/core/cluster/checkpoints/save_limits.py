"""Cut the saves of stopping jobs for a job that cannot wait for them (model/jobs/files/save_time.py)."""

import math

from gpulayer.core.cluster.instances import with_grace_limit, with_job, with_replica
from gpulayer.model.ids import JobId
from gpulayer.model.jobs.replicas.replica import Assignment
from gpulayer.model.scheduling import pool
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.stored_job import Claim

# From a SIGKILL to the next placement.
_RELEASE_SECONDS = 5.0


def cut_for_preemption(victim: Job, instance: Assignment, by: Job, now_utc: float) -> Job:
    """Limit the save of an instance that is about to be preempted, and those of its gang."""
    if not victim.save_seconds_max:
        return victim
    instances = pool.preempted_together(victim, instance)
    seconds = pool.patience_with_saves(by)
    is_borrower = any(rank.borrowed_from == by.id for rank in instances)
    if is_borrower and by.reservation is not None and by.reservation.start_by_utc is not None:
        seconds = min(seconds, by.reservation.start_by_utc - now_utc - _RELEASE_SECONDS)
    for rank in instances:
        victim = _cut(victim, rank, seconds)
    return victim


def cut_for_claims(state: ClusterState, id: JobId) -> ClusterState:
    """Limit the saves that are already under way in the room that a waking model has claimed or reserved."""
    model = state.jobs[id]
    if (seconds := pool.patience_with_saves(model)) == math.inf:
        return state
    rooms = model.claims if model.reservation is None else (*model.claims, *model.reservation.rooms)
    for job in [job for job in state.job_table.active.values() if job.save_seconds_max]:
        for instance in [instance for replica in job.replicas for instance in replica.instances]:
            if instance.withdrawn and any(_is_in_room(instance, room) for room in rooms):
                state = with_job(state, _cut(state.jobs[job.id], instance, seconds))
    return state


def _is_in_room(instance: Assignment, claim: Claim) -> bool:
    claimed = {share.uuid for share in claim.devices}
    return instance.node == claim.node and any(share.uuid in claimed for share in instance.devices)


def _cut(job: Job, instance: Assignment, seconds: float) -> Job:
    if seconds >= job.save_seconds_max:
        return job
    replica = job.replica(instance.replica.index)
    return with_replica(job, with_grace_limit(replica, instance.attempt, max(seconds, job.spec.stop_seconds)))
