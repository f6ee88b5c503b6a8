"""Hold a job from `gpulayer run` whose next start would give a wrong result, and release it.

For example, alice queues `train`, and edits conf.py. The leader has a node compare the files (api/jobs/code_checks.py),
or the node notices it just before the start. The job then stays out of the queue, but keeps its turn. What runs already
goes on. The hold ends when the edit is undone, or with `job release`. It is independent of a hold by `job hold`.
"""

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Accepted, Applied, event_of, rejected
from gpulayer.core.cluster.commands import ReleaseStart, ReportCode
from gpulayer.core.cluster.instances import with_job
from gpulayer.model.ids import JobId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.run.code import Code
from gpulayer.model.jobs.run.job_end import NOT_YET_UTC
from gpulayer.model.jobs.run.snapshot_paths import is_same_project
from gpulayer.model.jobs.run.start_hold import StartHold
from gpulayer.model.reasons.commands import held_at_start
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.event import Event

_PREDECESSORS_MAX = 256


def is_watched(job: Job) -> bool:
    """Return whether a change of its code, or the undoing of one, would make a difference now."""
    if job.spec.code is None or job.spec.code.guard is None or job.stopping is not None:
        return False
    if job.start_hold is not None:
        return job.start_hold.cause == "code"
    return bool(job.queueing.unplaced or job.awaited_tasks)


def writing_utc(state: ClusterState, job: Job, *, starting: int = 0) -> tuple[float, float] | None:
    """Return from when until when the job and its predecessors have run. `starting` attempts have not run yet."""
    always = (job.submitted_at_utc, NOT_YET_UTC)
    if job.attempts - _unstarted_attempts(job) > starting:
        return always
    spans = []
    ids = list(job.spec.dependencies)
    for id in ids:  # it grows, because an evaluation also reads what the job before its training has written
        if (earlier := state.jobs.get(JobId(id))) is None or len(ids) > _PREDECESSORS_MAX:
            return always
        ids += [each for each in earlier.spec.dependencies if each not in ids and each in state.jobs]
        if earlier.spec.workdir is not None and earlier.attempts > _unstarted_attempts(earlier):
            # The state has only the time of the latest placement or preemption.
            has_run_once = earlier.attempts == 1 and not any(each.preemptions for each in earlier.replicas)
            from_utc = earlier.turn_at_utc if has_run_once else earlier.submitted_at_utc
            spans.append((from_utc, earlier.ended_at_utc or NOT_YET_UTC))
    return (min(spans)[0], max(until_utc for _, until_utc in spans)) if spans else None


def held(state: ClusterState, job: Job, hold: StartHold) -> tuple[Job, tuple[Event, ...]]:
    is_news = job.start_hold is None or job.start_hold.cause != hold.cause
    job = replace(job, start_hold=hold, claims=(), reservation=None)
    reason = held_at_start(hold, can_move=can_move(job))
    text = f"{job.name} is held: {hold.text}; {reason.hint.replace('JOB', job.name)}"
    return job, (event_of(state, "job.needs_release", text, job=job.id),) if is_news else ()


def report_code(state: ClusterState, command: ReportCode) -> Applied:
    job = state.jobs.get(command.job)
    if job is None or not is_watched(job):
        return rejected(state, "refused", f"job {command.job} no longer waits for its code")
    if command.hold is not None:
        job, events = held(state, job, command.hold)
    else:
        job = replace(job, start_hold=None)
        events = (event_of(state, "job.hold_released", f"{job.name}: its code is as submitted again", job=job.id),)
    return Applied(state=with_job(state, job), result=Accepted(job=job.id, name=job.name), events=events)


def release_start(state: ClusterState, command: ReleaseStart) -> Applied:
    job = state.jobs.get(command.job)
    if job is None or job.stopping is not None or job.spec.code is None:
        return rejected(state, "refused", f"job {command.job} has ended", "see gpulayer job list --all")
    if command.spec is not None:
        if obstacle := obstacle_to_snapshot(job):
            return rejected(state, "refused", obstacle, f"see gpulayer job status {job.name}")
        spec = command.spec
    elif job.start_hold is not None and job.start_hold.cause == "weights":
        spec = _with_code(job.spec, replace(job.spec.code, holds_on_overwrite=False))
    else:
        spec = _with_code(job.spec, replace(job.spec.code, guard=None))
    how = "" if command.spec is None else ", in a snapshot of the submitted code"
    events: tuple[Event, ...] = (event_of(state, "job.hold_released", f"{job.name}: hold released{how}", job=job.id),)
    state = with_job(state, replace(job, spec=spec, start_hold=None))

    # In the project, they would read the outputs of some earlier job.
    for follower in followers_in_project(state, job) if command.spec is not None else ():
        hold = StartHold(cause="predecessor", text=f"it runs after {job.name}, whose outputs are now in a snapshot")
        follower, more = held(state, follower, hold)
        state = with_job(state, follower)
        events += more
    return Applied(state=state, result=Accepted(job=job.id, name=job.name), events=events)


def obstacle_to_snapshot(job: Job) -> str:
    """Return why a job cannot move to a snapshot, or an empty string."""
    if progress := _progress_in_project(job):
        return progress
    if any(replica.instances or replica.outcome for replica in job.replicas):
        return f"{job.name} has started"
    return ""


def can_move(job: Job) -> bool:
    """Return whether to offer --as-submitted for a held job."""
    return job.spec.snapshot is None and not _progress_in_project(job)


def _progress_in_project(job: Job) -> str:
    if job.attempts <= _unstarted_attempts(job):
        return ""
    if job.tasks is not None:
        return f"tasks of {job.name} have already run in the project, and a sweep has only one directory"
    # Only --checkpoint says which of the project's files are its own.
    if job.spec.origin is not None and job.spec.origin.checkpoint is None:
        return f"{job.name} has already run in the project without --checkpoint, so it would lose its progress"
    return ""


def _unstarted_attempts(job: Job) -> int:
    return sum(len(replica.unstarted_attempts) for replica in job.replicas)


def followers_in_project(state: ClusterState, job: Job) -> list[Job]:
    """Return the waiting jobs of the same project and account that run after this one."""
    followers = (state.jobs[id] for id in map(JobId, job.dependents) if id in state.jobs)
    return [each for each in followers if each.stopping is None and is_same_project(each.spec, job.spec)]


def _with_code(spec: JobSpec, code: Code) -> JobSpec:
    assert spec.origin is not None
    return replace(spec, origin=replace(spec.origin, code=code))
