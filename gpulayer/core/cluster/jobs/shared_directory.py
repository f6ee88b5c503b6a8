"""Keep the attempts of a batch job apart if they work in one directory, as with `run` and `--workdir`.

For example, attempt 1 writes out.jsonl on gpu1, whose daemon is down. A retry on gpu2 would truncate that file.

1. No retry starts while the host of the earlier attempt answers (core/cluster/nodes/outages.py has the times).
2. If a retry has started nevertheless, as behind a partition, the earlier attempt is *superseded*. Its files may have
   been overwritten, so it is stopped when its node returns, and its outcome does not count (rival_attempts.py).
3. The job's status then says that two attempts have written to the directory.

An attempt counts as started unless the log says otherwise. A path that is equal on two hosts counts as one directory.
"""

from msgspec.structs import replace

from gpulayer.core.cluster.instances import node_name, with_instance, with_replica, without_instance
from gpulayer.model import history
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.replicas.replica import Assignment
from gpulayer.model.reasons.batches import RETRYING, superseded_by
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.replicas import Replica
from gpulayer.model.state.stored_job import Overlap

# An attempt that has dropped out of `Replica.unstarted_attempts` counts as started, which is the safe side.
UNSTARTED_MAX = 32
OVERLAPS_MAX = 10


def is_shared(spec: JobSpec) -> bool:
    """Return whether all attempts work in one directory. In a container, only a volume outlasts the attempt."""
    is_on_the_host = spec.image is None or bool(spec.requirements.volumes)
    return spec.kind == "batch" and spec.workdir is not None and is_on_the_host


def may_meet_a_retry(state: ClusterState, job: Job, replica: Replica, instance: Assignment) -> bool:
    """Return whether an unreachable instance may still run, and giving it up would start another in its directory."""
    spec = job.spec
    if not is_shared(spec) or job.stopping is not None or replica.outcome is not None:
        return False

    was_reported = RETRYING.matches(instance.withdrawn)
    was_shut_down = state.nodes[instance.node].shutdown is not None
    stops_itself = spec.stop_after_seconds is not None
    if instance.gate != "open" or was_reported or was_shut_down or stops_itself:
        return False

    is_requeued = instance is not replica.assignment
    has_retries = replica.losses < spec.retry_max_attempts or replica.retries < spec.retries
    return is_requeued or has_retries


def later_writers(replica: Replica, attempt: int) -> list[int]:
    """Return the attempts after this one whose command may have started."""
    behind_gates = {each.attempt for each in replica.instances if each.gate != "open"}
    unstarted = behind_gates.union(replica.unstarted_attempts)
    return [later for later in range(attempt + 1, replica.attempts + 1) if later not in unstarted]


def may_be_superseded(state: ClusterState, job: Job, replica: Replica, instance: Assignment) -> bool:
    """Return whether a later attempt has started in the instance's directory, or its node has yet to say."""
    return _applies(state, job) and bool(later_writers(replica, instance.attempt))


def without_superseded(state: ClusterState, job: Job, replica: Replica) -> Replica:
    """Stop the instances after which another has started. If none is left, the replica is queued again."""
    if not _applies(state, job) or replica.outcome is not None:
        return replica
    for instance in replica.instances:
        undecided = {each.attempt for each in replica.instances if each.recalled is not None}
        writers = [later for later in later_writers(replica, instance.attempt) if later not in undecided]
        if not writers:
            continue
        # This replaces any earlier reason, because the code tells that the instance's outcome does not count.
        why = superseded_by(writers[-1])
        superseded = replace(instance, withdrawn=why, recalled=None)
        if instance is replica.assignment:
            replica = without_instance(replica, instance.attempt)
            replica = replace(replica, others=(*replica.others, superseded))
        else:
            replica = with_instance(replica, superseded)
    return replica


def with_unstarted(state: ClusterState, job: Job, replica: Replica, attempt: int) -> Replica:
    """Record that an attempt is over, and has executed nothing."""
    if not _applies(state, job) or attempt in replica.unstarted_attempts:
        return replica
    return replace(replica, unstarted_attempts=(*replica.unstarted_attempts, attempt)[-UNSTARTED_MAX:])


def with_loss_noted(state: ClusterState, job: Job, replica: Replica, instance: Assignment) -> Job:
    """Record that an instance is given up although it may still write to the directory."""
    if not _applies(state, job) or not may_meet_a_retry(state, job, replica, instance):
        return job
    overlap = Overlap(replica=replica.index, attempt=instance.attempt, node=node_name(state, instance.node))
    if overlap in job.overlaps:
        return job
    return replace(job, overlaps=(*job.overlaps, overlap)[-OVERLAPS_MAX:])


def after_end(state: ClusterState, job: Job, replica: Replica, instance: Assignment, *, has_executed: bool) -> Job:
    """Take note of an attempt's end, before its outcome is counted."""
    if not _applies(state, job):
        return job
    if instance.gate != "open" or not has_executed:
        replica = with_unstarted(state, job, replica, instance.attempt)
    if not later_writers(replica, instance.attempt):
        # It was alone in the directory to its end, so a later retry is an ordinary one.
        own = (replica.index, instance.attempt)
        job = replace(job, overlaps=tuple(each for each in job.overlaps if (each.replica, each.attempt) != own))
    return with_replica(job, without_superseded(state, job, replica))


def overlaps_with_retries(job: Job) -> list[Overlap]:
    """Return the attempts that were given up, and after which another has started."""
    return [each for each in job.overlaps if later_writers(job.replica(each.replica), each.attempt)]


def _applies(state: ClusterState, job: Job) -> bool:
    return history.records_overlaps(state) and is_shared(job.spec)
