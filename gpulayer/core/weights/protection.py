"""Decide which of a job's weights are protected. Pure; runs on the leader.

A service retains ten revisions, and a disk rarely has space for ten versions of a model. For example, `tuned` serves
version 5, and version 6 is training. Versions 5 and 4 are protected, because `job rollback --weights` returns to
version 4. The older versions stay until somebody removes them, or the retention period ends (eviction.py).
"""

from collections.abc import Iterator

from gpulayer.core.cluster.services.rollbacks import with_other_weights
from gpulayer.model.state.cluster import ClusterState, Job


def protected_weights(job: Job) -> list[str]:
    """Return the references that a live job uses, waits for, or may return to without `--to`."""
    # A failed update returns to one of these by itself, and must then still have the weights before it.
    rollout = job.revisions.open_rollout
    may_serve = [job.revision, *(() if rollout is None else rollout.other_revisions)]
    earlier = [past.number for each in may_serve if (past := with_other_weights(job, each)) is not None]
    running = [instance.revision for replica in job.replicas for instance in (*replica.instances, *replica.lost)]
    specs = [job.spec_of(revision) for revision in dict.fromkeys([*may_serve, *earlier, *running])]
    if job.pending is not None:
        specs.append(job.pending.spec)
    return list(dict.fromkeys(each for spec in specs for each in spec.requirements.weights))


def protected_uploads(job: Job) -> list[str]:
    return [each for each in protected_weights(job) if each.startswith("upload://")]


def older_weights(job: Job) -> set[str]:
    """Return the references that only the other retained revisions of a live job have."""
    retained = {each for past in job.past for each in past.spec.requirements.weights}
    return retained.difference(protected_weights(job))


def ended_uploads(state: ClusterState) -> Iterator[tuple[str, Job]]:
    """Yield the uploads with which listed jobs have ended, the latest end last."""
    ended = (job for job in state.jobs.values() if not job.is_live and job.spec.requirements.weights)
    for job in sorted(ended, key=lambda job: job.ended_at_utc or 0.0):
        yield from ((each, job) for each in protected_uploads(job))


def kept_weights(state: ClusterState) -> set[str]:
    """Return the references of every retained revision of the kept jobs."""
    kept = (job for job in state.jobs.values() if job.results.is_kept)
    return {each for job in kept for each in (*protected_weights(job), *older_weights(job))}
