"""Hold back an attempt's command until the log has recorded that the attempt is prepared.

    closed ── ReplicaPrepared ──> prepared ── every rank of the gang is prepared ──> open

No rank therefore spends its rendezvous timeout on another's image or setup. And the cluster knows which sandbox has a
replica's checkpoint, or a stateful service's files, before any program can change them.

Before that, a batch with GPUs awaits its inputs and its checkpoint, until FilesArrived. It keeps its turn, but holds no
GPU yet: its owner is not charged, and a job with a higher priority takes its room as it would take a reservation.
"""

from typing import Literal

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Applied, rejected
from gpulayer.core.cluster.checkpoints import checkpoints
from gpulayer.core.cluster.commands import FilesArrived, ReplicaPrepared
from gpulayer.core.cluster.instances import running, with_instance, with_replica
from gpulayer.core.cluster.jobs.termination import finish
from gpulayer.core.cluster.services.resumed_services import with_directory_taken
from gpulayer.model import history
from gpulayer.model.ids import AttemptId, ReplicaId
from gpulayer.model.jobs.files.directories import KEPT_FILES_MAX
from gpulayer.model.jobs.replicas.replica import Assignment, Saved
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.replicas import Replica

SET_ASIDE_MAX = 10


def first_state(state: ClusterState, job: Job, replica: Replica) -> Literal["open", "closed"]:
    depends_on_files = job.spec.checkpoint is not None or job.spec.stateful or replica.next_start is not None
    has_gate = depends_on_files or (job.spec.nodes or 1) > 1
    return "closed" if has_gate and history.gates_starts(state) else "open"


def awaiting_files(state: ClusterState, job: Job, instance: Assignment) -> Assignment:
    """Mark a new instance if any of its files may be on another node."""
    if job.spec.kind != "batch" or not instance.devices or not history.awaits_files(state):
        return instance
    first_rank = checkpoints.first_rank_source(state, job, instance.replica.index, instance.node)
    has_remote_checkpoint = any(each and each.node != instance.node for each in (*instance.checkpoints[:1], first_rank))
    return replace(instance, awaits_files=bool(job.spec.inputs) or has_remote_checkpoint, first_rank_source=first_rank)


def files_arrived(state: ClusterState, command: FilesArrived) -> Applied:
    found = running(state, AttemptId(ReplicaId(command.job, command.replica), command.attempt))
    if found is None:
        return rejected(state, "refused", f"attempt {command.attempt} of {command.job}.{command.replica} has ended")
    job, replica, instance = found
    if instance.awaits_files:
        instance = replace(instance, awaits_files=False, placed_at_utc=state.time_utc)
    return finish(state, with_replica(job, with_instance(replica, instance)), ())


def replica_prepared(state: ClusterState, command: ReplicaPrepared) -> Applied:
    found = running(state, AttemptId(ReplicaId(command.job, command.replica), command.attempt))
    if found is None:
        return rejected(state, "refused", f"attempt {command.attempt} of {command.job}.{command.replica} has ended")
    job, replica, instance = found
    if instance.gate != "closed":
        return finish(state, job, ())
    state = with_directory_taken(state, instance)
    prepared = replace(instance, gate="prepared", awaits_files=False, kept_files=command.kept_files[:KEPT_FILES_MAX])
    if instance.awaits_copy:  # it has its copy now, and no longer needs the source
        prepared = replace(prepared, inherits=None, load=None, uncopied_files=command.uncopied_files[:KEPT_FILES_MAX])
    replica = replace(with_instance(replica, prepared), next_start=None)
    if job.spec.checkpoint is not None:
        sandbox = Saved(node=instance.node, attempt=instance.attempt, at_utc=state.time_utc)
        replica = replace(replica, checkpoints=(sandbox, *replica.checkpoints[1:]))
    job = with_replica(job, replica)
    if command.set_aside is not None and history.records_files_set_aside(state):
        job = replace(job, set_aside=(*job.set_aside, command.set_aside)[-SET_ASIDE_MAX:])
    ranks = job.peers(instance)
    if all(each.gate != "closed" for each in ranks if each.withdrawn is None):
        for each in ranks:
            if each.withdrawn is None:
                job = with_replica(job, with_instance(job.replica(each.replica.index), replace(each, gate="open")))
    return finish(state, job, ())
