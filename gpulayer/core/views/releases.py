"""Describe a canary and a probation, and choose the target of a plain rollback. Pure."""

from msgspec.structs import replace

from gpulayer.core.cluster.services.probation import obstacle_to_rollback
from gpulayer.core.views.hints import with_hint
from gpulayer.model.jobs.services.safeguards import PROBATION_CRASHES, PROBATION_SECONDS
from gpulayer.model.reasons.engines import BUILD_REPLACED
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.services import CANARY, ON_PROBATION, UNSTABLE
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.problem import Problem
from gpulayer.model.units import format_duration


def reason_of_canary(job: Job) -> Reason | None:
    """Return why an update is paused, if it is."""
    if job.rollout is None or not job.rollout.is_paused:
        return None
    count = len(job.revisions.canaries)
    text = f"paused with a canary: {count} of {job.size} replicas at revision {job.revision}"
    if count > job.rollout.canary and not job.rollout.canary_replicas:
        text += f", instead of {job.rollout.canary}, because a replica that is placed again gets the new revision"
    return CANARY.reason(text)


def reason_of_probation(job: Job) -> Reason | None:
    probation = job.revisions.probation
    if probation is None or job.stopping is not None:
        return None
    obstacle = obstacle_to_rollback(job, probation.back_to)
    if len(probation.crashes) >= PROBATION_CRASHES:
        text = f"revision {job.revision} has crashed twice, and is not rolled back, because {obstacle}"
        return with_hint(UNSTABLE.reason(text), job.name)
    cause = "another crash" if probation.crashes else "a second crash"
    effect = f"is only reported, because {obstacle}" if obstacle else f"restores revision {probation.back_to}"
    text = f"until revision {job.revision} has been ready for {format_duration(PROBATION_SECONDS)}, {cause} {effect}"
    return with_hint(ON_PROBATION.reason(text), job.name)


def rollback_target(job: Job) -> int | None:
    """Return the revision that a rollback restores unless it names one. It is never one that was rolled back."""
    has_pending_update = job.pending is not None and not job.serving.is_placeholder
    if has_pending_update or job.revisions.postponed_revision is not None:
        return job.revision  # it runs as it did before that update
    if has_just_failed(job):
        return None
    restored = job.revisions.restored_by(job.revision)
    if job.rollout is not None:
        return job.rollout.back_to if restored is None else None
    for past in reversed(job.past):
        is_good = past.was_complete and past.failed is None and not job.revisions.was_rolled_back(past.number)
        if is_good and past.number != restored and replace(past.spec, replicas=job.spec.replicas) != job.spec:
            return past.number
    return None


def has_just_failed(job: Job) -> bool:
    """Return whether the current revision is an automatic rollback."""
    failed = job.past[-1].failed if job.past else None
    return failed is not None and not BUILD_REPLACED.matches(failed)


def release_problems(state: ClusterState) -> list[Problem]:
    """List the releases that wait for a person's decision."""
    found = []
    for job in state.job_table.active.values():
        reason = reason_of_canary(job) or reason_of_probation(job)
        if reason is not None and job.stopping is None and reason.code != ON_PROBATION.code:
            hint = with_hint(reason, job.name).hint
            found.append(Problem(code=reason.code, text=f"{job.name}: {reason.text}", hint=hint, job=job))
    return found
