"""Decide when the job of a JOB:PATH has produced its files, and when it never will."""

from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.replicas.replica import Outcome
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.trees.job_paths import JobPath, job_paths_in


def outcome_for(source: Job, path: JobPath) -> Outcome | None:
    """Return how the work that writes the path has ended, or None. Of a sweep, only the named task counts."""
    task = source.find_replica(path.replica) if source.tasks is not None and path.replica is not None else None
    if task is None or task.outcome is None or task.instances:
        return source.outcome
    # The tasks of such a sweep share their directory, so the others may still change the files.
    if source.spec.workdir is not None and source.is_live:
        return None
    # A sweep cancels its other tasks when it fails, which is no decision of its owner.
    return source.outcome if task.outcome.result == "cancelled" else task.outcome


def failed_sources(state: ClusterState, spec: JobSpec) -> list[tuple[Job, Outcome]]:
    """Return the listed jobs that have ended without the files that a specification names."""
    failed = []
    for path in job_paths_in(spec.requirements.weights):
        source = state.jobs.get(path.job)
        outcome = None if source is None else outcome_for(source, path)
        if source is not None and outcome is not None and outcome.result != "succeeded":
            failed.append((source, outcome))
    return failed


def may_renew(training: Job, model: Job) -> bool:
    """Return whether a rerun of the training may give the model its weights, or submit that model again.

    Whoever can rerun a job of the role user must not gain control of a model that runs under the daemon's account.
    """
    trainer = training.principal
    return trainer.owns(model.principal) and trainer.may_change(model.principal)
