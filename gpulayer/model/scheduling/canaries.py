"""Choose the replicas of a canary, and show the planner the revision that the other replicas keep. Pure.

The planner places one specification of each job. For example, web.0 is a canary at revision 2, and the host of web.1 is
drained. The queue then has web as it was at revision 1, so web.1 gets the GPUs, image and weights of that revision.
"""

import math

from msgspec.structs import replace

from gpulayer.model.jobs.services.earlier_specs import as_stateful_as
from gpulayer.model.state.cluster import Job


def chosen_canaries(job: Job, count: int) -> tuple[int, ...]:
    """Return the replicas for a new canary: all that an unfinished update has reached, and as many as it lacks."""
    rollout = job.revisions.open_rollout
    if rollout is not None and not job.size:  # a patch of a stopped service's canary
        return rollout.canary_replicas
    reached = set()
    if rollout is not None:
        proven = rollout.back_to or job.revision  # the latter during a rollback
        started = (own for each in job.wanted if (own := each.assignment) and not own.was_adopted)
        reached = {own.replica.index for own in started if own.revision != proven}
        reached.update(index for index in job.revisions.canaries if index in rollout.canary_replicas)
    # A replica without an instance comes next, because nothing has to stop for it.
    others = sorted((each.assignment is not None, each.index) for each in job.wanted if each.index not in reached)
    added = [index for _, index in others[: max(0, count - len(reached))]]
    return tuple(sorted([*reached, *added]))


def as_placed_for(job: Job, index: int) -> Job:
    """Return the job with the revision of a replica's next instance as its current one. It is never stored."""
    revision = job.revisions.revision_for(index)
    if revision == job.revision:
        return job
    spec = replace(job.spec_of(revision), replicas=job.spec.replicas, priority=job.spec.priority)
    return replace(job, revision=revision, spec=as_stateful_as(job.spec, spec))


def as_queued(job: Job) -> Job:
    """Return the job as the planner places it next. The replicas that a canary holds back go first."""
    waiting = job.queueing.waiting_replicas() if job.revisions.canary else []
    held_back = [index for index in waiting if job.revisions.is_held_back(index)]
    if not held_back:
        return job
    # The canaries rest, as in a backoff, until `Draft.place_canaries`.
    resting = set(waiting).difference(held_back)
    replicas = tuple(replace(each, retry_at_utc=math.inf) if each.index in resting else each for each in job.replicas)
    return replace(as_placed_for(job, held_back[0]), replicas=replicas)
