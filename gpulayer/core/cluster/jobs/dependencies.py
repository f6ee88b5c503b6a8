"""Make a singleton wait for earlier jobs, a task for the same task of another array, and a job for its weights."""

from collections.abc import Iterator

from msgspec.structs import replace

from gpulayer.core.cluster.instances import with_job
from gpulayer.model import ranges
from gpulayer.model.ids import JobId
from gpulayer.model.jobs.files.pending_weights import PendingWeights, sources_of
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.replicas.replica import Outcome
from gpulayer.model.reasons.batches import DEPENDENCY, DEPENDENCY_FAILED, TASKS_FAILED
from gpulayer.model.reasons.exits import EXIT_ZERO
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.replicas import Replica, Tasks
from gpulayer.model.state.stored_job import AwaitedTasks


def with_dependent(state: ClusterState, id: JobId, dependent: JobId) -> ClusterState:
    """Have a live job tell `dependent` of its progress."""
    job = state.jobs[id]
    return (
        state if dependent in job.dependents else with_job(state, replace(job, dependents=(*job.dependents, dependent)))
    )


def outcome_for(spec: JobSpec, other: Job) -> Outcome | None:
    """Return the outcome of what `spec` waits for in `other`: some tasks, or the whole job. None if it is open."""
    awaited = spec.awaited_tasks_of(other.id)
    if not awaited or other.tasks is None:
        return other.outcome
    missing = [task for task in awaited if not ranges.contains(other.tasks.succeeded, task)]
    if not missing:
        return Outcome(result="succeeded", reason=EXIT_ZERO.reason("the awaited tasks succeeded"))
    unsuccessful = ranges.joined((other.tasks.failed, other.tasks.cancelled))
    for task in missing:
        if ranges.contains(unsuccessful, task):
            return Outcome(result="failed", reason=TASKS_FAILED.reason(f"task {task} did not succeed"))
    return other.outcome


def predecessor_of(state: ClusterState, job: Job) -> Job | None:
    """Return the latest of the jobs that a singleton waits for. It looks again when that one ends."""
    if (text := job.spec.singleton) is None:
        return None
    earlier = (
        each
        for each in state.live_jobs()
        if text in (each.spec.singleton, each.name) and each.spec.kind == "batch"
        if job.principal.is_same(each.principal) and each.submitted_at_index < job.submitted_at_index
    )
    return max(earlier, key=lambda each: each.submitted_at_index, default=None)


def awaiting(job: Job, other: Job | None) -> Job:
    if other is None or other.id in dict(job.awaited):
        return job
    return replace(job, awaited=(*job.awaited, (other.id, other.name)))


def behind_next_predecessor(state: ClusterState, ended: Job, job: Job) -> tuple[ClusterState, Job]:
    """Let a singleton wait for its next predecessor, in case the job that has ended was not the last."""
    had_its_turn = ended.spec.singleton == job.spec.singleton and not ended.awaited and not ended.is_live
    other = None if had_its_turn or job.attempts else predecessor_of(state, job)
    return (state, job) if other is None else (with_dependent(state, other.id, job.id), awaiting(job, other))


def following(other: Job, job: Job) -> Job:
    """Release the tasks whose counterpart in `other` has succeeded, and fail those whose counterpart never will.

    As in Slurm, a task without a counterpart depends on the whole of `other`.
    """
    awaited = next((each for each in job.awaited_tasks if each.job == other.id), None)
    if awaited is None or job.tasks is None:
        return job
    theirs = other.tasks or Tasks()
    waiting = ranges.without(ranges.common(awaited.indices, job.tasks.pending), theirs.succeeded)
    if other.outcome is None:
        doomed = ranges.common(waiting, ranges.joined((theirs.failed, theirs.cancelled)))
        waiting = ranges.without(waiting, doomed)
    else:
        doomed = () if other.outcome.result == "succeeded" else waiting
        waiting = ()
    if waiting == awaited.indices:
        return job
    updated = (replace(each, indices=waiting) if each is awaited else each for each in job.awaited_tasks)
    tasks = _never_started(job.tasks, doomed, awaited) if doomed else job.tasks
    return replace(job, tasks=tasks, awaited_tasks=tuple(each for each in updated if each.indices))


def _never_started(tasks: Tasks, indices: ranges.Ranges, awaited: AwaitedTasks) -> Tasks:
    """Fail pending tasks. They may be very many, so the array keeps a record only of the first."""
    records = tasks.records
    if not tasks.failed:
        why = DEPENDENCY_FAILED.reason(f"never started, because the same task of {awaited.name} did not succeed")
        records = (*records, Replica(index=indices[0], outcome=Outcome(result="failed", reason=why)))
    failed = ranges.joined((tasks.failed, indices))
    return replace(tasks, pending=ranges.without(tasks.pending, indices), failed=failed, records=records)


def pending_for(state: ClusterState, spec: JobSpec, revision: int) -> PendingWeights:
    names = ", ".join(state.jobs[id].name for id in sources_of(spec) if id in state.jobs)
    reason = DEPENDENCY.reason(f"waiting for the weights from {names}")
    return PendingWeights(spec=spec, revision=revision, asked_at_index=state.index, reason=reason)


def with_pending(state: ClusterState, job: Job, pending: PendingWeights | None) -> Job:
    """Replace a job's pending weights. A placeholder awaits their sources until it has the files."""
    earlier = job.pending.sources if job.pending else ()
    job = replace(job, pending=pending, dropped_update=None, missing_update=None)
    if not job.serving.is_placeholder:
        return job
    live = {id for id in (*job.spec.after, *job.spec.after_any) if id in state.jobs and state.jobs[JobId(id)].is_live}
    awaited = {id: name for id, name in job.awaited if id not in earlier or id in live}
    for id in pending.sources if pending else ():
        awaited[id] = state.jobs[id].name if id in state.jobs else id
    return replace(job, awaited=tuple(awaited.items()))


def keep_pending_ahead(state: ClusterState, job: Job) -> tuple[ClusterState, Job]:
    """Give a pending revision the next number, if another revision has taken its own."""
    if job.pending is None or job.serving.is_placeholder or job.pending.revision > job.revision:
        return state, job
    state = renumber_users(state, job.id, job.pending.revision, job.revision + 1)
    return state, replace(job, pending=replace(job.pending, revision=job.revision + 1))


def users_of(state: ClusterState, model: Job) -> Iterator[tuple[Job, int]]:
    """Yield the live jobs that name a model with `--uses`, each with the revision that it was submitted for."""
    if model.spec.kind == "service":
        users = (job for job in state.live_jobs() if job.spec.used_models and job.stopping is None)
        for job in sorted(users, key=lambda job: (job.submitted_at_index, job.id)):
            yield from ((job, used.revision) for used in job.spec.used_models if used.job == model.id)


def earlier_users(state: ClusterState, model: Job) -> list[Job]:
    """Return the jobs of a model's owner that were submitted before its pending revision."""
    users = users_of(state, model)
    return [
        user for user, revision in users if user.owner == model.owner and revision < model.revisions.newest_revision
    ]


def renumber_users(state: ClusterState, model: JobId, old: int, new: int) -> ClusterState:
    """Make the jobs that wait for one revision of a model wait for another."""
    for job in list(state.live_jobs()):
        models = tuple(
            replace(used, revision=new) if (used.job, used.revision) == (model, old) else used
            for used in job.spec.used_models
        )
        if models != job.spec.used_models:
            state = with_job(state, replace(job, spec=replace(job.spec, used_models=models)))
    return state
