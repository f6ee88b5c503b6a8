"""Warn at a submit if reserved GPUs will stay idle for an unknown time. Pure.

For example, `train` has one of two GPUs and no timeout. A job with `--gpus 2` reserves both, so the other GPU does
nothing until `train` ends. Both that job and the small ones behind it get a warning.
"""

from gpulayer.model.reasons.queue import QUEUED
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.scheduling.outlook import Outlook
from gpulayer.model.state.cluster import ClusterState, Job

# An outlook costs a plan. That is too much for each of a thousand submits, and a job so far back reserves nothing yet.
QUEUED_JOBS_MAX = 64
_BACKFILL = "--preemptible or --timeout 10m"


def is_worth_an_outlook(state: ClusterState, job: Job, queued_jobs: int) -> bool:
    """Return False for most of the jobs that get no warning, without a plan."""
    if job.spec.kind != "batch" or not _gpus_milli(job) or queued_jobs > QUEUED_JOBS_MAX:
        return False
    if _gpus_milli(job) > 1000:
        return True
    return any(_has_open_ended_reservation(other) for other in state.job_table.reserving.values())


def warning_for(state: ClusterState, job: Job, outlook: Outlook) -> Reason | None:
    if outlook.start != "unknown":
        return None
    for other in (state.jobs[id] for id in outlook.behind):
        if _has_open_ended_reservation(other) and _has_idle_gpu(state, other):
            text = f"a free GPU is reserved for {other.name}, whose start is unknown"
            hint = f"to use that GPU meanwhile, submit with {_BACKFILL}"
            if job.principal.owns(other.principal):
                hint += f", or free it with `gpulayer job hold {other.id}`"
            return QUEUED.reason(text, hint=hint)
    if not outlook.is_reserved or not outlook.nodes:
        return None
    endless = (state.jobs[each.job] for each in outlook.in_the_way if each.how == "ends" and each.gone_by_utc is None)
    smaller = next((other for other in endless if _gpus_milli(other) < _gpus_milli(job)), None)
    return None if smaller is None else _warning_of_large_job(job, smaller)


def _warning_of_large_job(job: Job, in_the_way: Job) -> Reason:
    name = in_the_way.name
    text = f"{name} has no time limit, and until it ends, the free GPUs that this job reserves stay idle"
    if job.agent is not None:
        text += ", unless this token's other jobs use them"
    # In an agent's command, the name could mean a job of its own.
    awaited = name if job.principal.is_same(in_the_way.principal) else in_the_way.id
    hint = f"to reserve nothing until then, cancel this job and submit it with --after-any {awaited}"
    return QUEUED.reason(text, hint=f"{hint}; jobs with {_BACKFILL} can use those GPUs anyway")


def _gpus_milli(job: Job) -> int:
    return job.spec.requirements.gpus_milli * job.at_once


def _has_open_ended_reservation(job: Job) -> bool:
    return job.reservation is not None and job.reservation.start_by_utc is None and _gpus_milli(job) > 1000


def _has_idle_gpu(state: ClusterState, job: Job) -> bool:
    assert job.reservation is not None
    reserved = {(room.node, share.uuid) for room in job.reservation.rooms for share in room.devices}
    for other in state.job_table.active.values():
        for replica in other.replicas:
            reserved -= {(each.node, share.uuid) for each in replica.instances for share in each.devices}
    return bool(reserved)
