"""Start an ended stateful service again with its files (`job rerun --resume`). Pure.

For example, db.0 was cancelled on gpu1. The replica of the new job is bound to gpu1, and is given the old sandbox as a
load (directories.py). Its node lets it work in that sandbox's directory, which then belongs to the new job
(runtime/process/sandbox/inherited_directories.py).
"""

from collections.abc import Iterable

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Rejected
from gpulayer.core.cluster.instances import with_job
from gpulayer.model import history
from gpulayer.model.ids import AttemptId, ReplicaId
from gpulayer.model.jobs.files.directories import NextStart, resumed_sandbox
from gpulayer.model.jobs.replicas.replica import Assignment
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.hosts import works_elsewhere
from gpulayer.model.state.replicas import Replica


def proven_revision(job: Job) -> int:
    """Return the revision to resume. An update that had not succeeded may not work, or may have opened the service."""
    rollout = job.revisions.open_rollout
    return job.revision if rollout is None or rollout.back_to is None else rollout.back_to


def has_files_to_resume(job: Job) -> bool:
    has_files = any(_start_after(job, replica) for replica in job.replicas)
    return job.spec.stateful and has_files and job.retention.taken_by is None


def with_directory_taken(state: ClusterState, instance: Assignment) -> ClusterState:
    """Record in the ended job that a prepared instance has taken its directory over."""
    sandbox = resumed_sandbox(instance.load)
    earlier = None if sandbox is None else state.jobs.get(sandbox.replica.job)
    if earlier is None or not history.records_taken_directories(state):
        return state
    return with_job(state, replace(earlier, retention=replace(earlier.retention, taken_by=instance.replica.job)))


def obstacle_to_resuming(state: ClusterState, job: Job) -> Rejected | None:
    """Check this before the log. The directories may still be those of a job that `job` has itself resumed."""
    message = f"job {job.name} cannot be resumed"
    if job.retention.taken_by is not None:
        taker = _last_taker(state, job)
        hint = "omit --resume to start it empty" if taker is None else f"run gpulayer job rerun {taker.id} --resume"
        return Rejected(code="refused", message=f"{message}: {job.retention.taken_by} has its directory", hint=hint)
    sandboxes = _sandboxes_of(_start_after(job, replica) for replica in job.replicas)
    for id in sorted({each.replica.job for each in sandboxes}):
        if id in state.jobs and state.jobs[id].results.is_kept:
            names = (f"{id}.{each.replica.index}" for each in sandboxes if each.replica.job == id)
            saves = " && ".join(f"gpulayer job files {name} --save {name}.tar" for name in names)
            commands = f"{saves} && gpulayer job keep {id} --release && gpulayer job rerun {job.id} --resume"
            message += f": {id} is kept, and the new job would take its directory over"
            return Rejected(code="refused", message=message, hint=f"save its files, and release it: {commands}")
    return None


def obstacle_to_keeping(state: ClusterState, job: Job) -> Rejected | None:
    """Check this before the log. A keep would not protect a directory that passes to another job."""
    taker = _last_taker(state, job) or next((each for each in state.live_jobs() if _awaits(each, job)), None)
    if taker is None and job.retention.taken_by is None:
        return None
    message = f"{job.id} cannot be kept, because a resume passes its directory on"
    hint = "see gpulayer job list --kept" if taker is None else f"keep the new job: gpulayer job keep {taker.id}"
    return Rejected(code="refused", message=message, hint=hint)


def _last_taker(state: ClusterState, job: Job) -> Job | None:
    """Return the job that has the directory now, unless it or a job in between has been pruned."""
    taker: Job | None = job
    while taker is not None and taker.retention.taken_by is not None:
        taker = state.jobs.get(taker.retention.taken_by)
    return None if taker is job else taker


def _awaits(job: Job, earlier: Job) -> bool:
    sandboxes = _sandboxes_of(replica.next_start for replica in job.replicas)
    return any(each.replica.job == earlier.id for each in sandboxes)


def _sandboxes_of(starts: Iterable[NextStart | None]) -> list[AttemptId]:
    return [sandbox for start in starts if start is not None and (sandbox := resumed_sandbox(start.load))]


def with_earlier_files(state: ClusterState, earlier: Job, job: Job) -> Job | Rejected:
    """Return the new job, each of whose replicas starts with the directory that it had in the ended one."""
    # A parked service has no wanted replica, and gets its lowest indexes back, as by `job scale`.
    wanted = {each.index for each in earlier.wanted or job.replicas}
    replicas = tuple(_successor(earlier, each, is_wanted=each.index in wanted) for each in earlier.replicas)
    nodes = {each.next_start.node for each in replicas if each.next_start is not None and not each.retired}

    hint = f"omit --resume to start it empty; gpulayer job files {job.name} --load FILE then starts it from a save"
    if not nodes:
        why = "it has never had a directory"
    elif not nodes <= state.nodes.keys():
        why = "a node with its files has been removed"
    else:
        return replace(job, replicas=replicas, has_loaded_files=True)
    return Rejected(code="refused", message=f"job {earlier.name} cannot be resumed: {why}", hint=hint)


def _successor(earlier: Job, replica: Replica, *, is_wanted: bool) -> Replica:
    """One that was scaled away gets its files when the service is scaled up."""
    new = Replica(index=replica.index, next_start=_start_after(earlier, replica))
    return new if is_wanted else replace(new, retired=True, outcome=replica.outcome)


def _start_after(earlier: Job, replica: Replica) -> NextStart | None:
    directory = replica.directory
    if directory is None:
        # It may itself have been resumed, and cancelled before it had the files.
        is_resumed = replica.next_start is not None and resumed_sandbox(replica.next_start.load) is not None
        return replica.next_start if is_resumed else None
    if works_elsewhere(earlier.spec):
        return NextStart(node=directory.node)
    sandbox = AttemptId(ReplicaId(earlier.id, replica.index), directory.attempt)
    return NextStart(node=directory.node, load=str(sandbox))
