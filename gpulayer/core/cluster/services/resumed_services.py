"""Start an ended stateful service again with its files (`job rerun --resume`). Pure.

For example, db.0 was cancelled on gpu1. The replica of the new job is bound to gpu1, and is given the old sandbox as a
load (directories.py). Its node lets it work in that sandbox's directory, which then belongs to the new job
(runtime/process/sandbox/inherited_directories.py).
"""

from __future__ import annotations

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Rejected
from gpulayer.model.ids import AttemptId, ReplicaId
from gpulayer.model.jobs.directories import NextStart, resumed_sandbox
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.hosts import works_elsewhere
from gpulayer.model.state.replicas import Replica


def proven_revision(job: Job) -> int:
    """Return the revision to resume. An update that had not succeeded may not work, or may have opened the service."""
    rollout = job.revisions.open_rollout
    return job.revision if rollout is None or rollout.back_to is None else rollout.back_to


def has_files_to_resume(job: Job) -> bool:
    return job.spec.stateful and any(_start_after(job, replica) for replica in job.replicas)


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
