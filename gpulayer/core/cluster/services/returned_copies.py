"""Choose between an instance that returns with its lost node and its replacement: keep the one that has the work.

The rules for a batch are in rival_attempts.py.

A service: both nodes report what their instance has written (FilesFound), until one instance is left. The leader keeps
the one with the work once that is ready (core/leader/jobs/duplicate_replicas.py). The other's sandbox stays on its
node.

A stateful service is replaced only after its --lost-after. Nobody is asked then, because its work may be in $HOME.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Applied, event_of, rejected
from gpulayer.core.cluster.commands import FilesFound
from gpulayer.core.cluster.instances import (
    node_name,
    running,
    stopped,
    stopped_there,
    with_instance,
    with_primary,
    with_replica,
)
from gpulayer.core.cluster.jobs import rival_attempts
from gpulayer.core.cluster.jobs.termination import finish
from gpulayer.core.cluster.services import directory_trials
from gpulayer.core.cluster.services.directories import directory_of
from gpulayer.model import history
from gpulayer.model.ids import AttemptId, ReplicaId
from gpulayer.model.jobs.replicas.replica import Assignment
from gpulayer.model.reasons.services import MOVED
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.event import Event
from gpulayer.model.state.replicas import Replica

# A replacement that has served for no longer than this has little work, compared with an original that has any.
SOON_SECONDS = 600.0


def keeps_the_work(state: ClusterState, job: Job) -> bool:
    """Return whether these rules apply. Otherwise a batch's newer attempt stays, or a service's first ready one."""
    if job.spec.kind == "batch":
        return rival_attempts.keeps_the_work(state, job)
    if not history.keeps_the_attempt_with_work(state) or job.spec.stop_after_seconds is not None:
        return False
    return job.spec.may_own_files


def compared(job: Job, replica: Replica, returned: Assignment) -> Replica:
    """Ask the nodes what the choice depends on. `returned` is among the replica's instances."""
    if job.spec.kind == "batch":
        return rival_attempts.recalled(replica, returned)
    for instance in replica.instances:
        if instance.withdrawn is None:
            replica = with_instance(replica, replace(instance, own_files="asked"))
    return replica


def as_returned(state: ClusterState, instance: Assignment) -> Assignment:
    """Note whether a lost instance has come back soon."""
    is_soon = bool(instance.lost_at_utc) and state.time_utc - instance.lost_at_utc <= SOON_SECONDS
    return replace(instance, lost_at_utc=0.0, has_returned_soon=is_soon)


def with_stateful_original(job: Job, replica: Replica, original: Assignment) -> Replica:
    """Merge a returned instance into a stateful replica, which keeps only one of the two."""
    has_replacement = replica.directory is not None
    if original.gate != "open" or (has_replacement and not original.has_returned_soon):
        why = MOVED.reason("it was replaced while its node was away")
        return replace(replica, others=(*replica.others, stopped(original, why)))
    why = MOVED.reason(f"attempt {original.attempt} has returned with its files")
    may_overlap = job.spec.stop_after_seconds is not None and bool(replica.instances)
    for instance in replica.instances:
        replica = stopped_there(replica, instance, why)
    replica = replace(with_primary(replica, original), directory=directory_of(job, original), next_start=None)
    # It then starts again in that directory.
    return stopped_there(replica, original, why) if original.leaving or may_overlap else replica


def files_found(state: ClusterState, command: FilesFound) -> Applied:
    found = running(state, AttemptId(ReplicaId(command.job, command.replica), command.attempt))
    if found is None or not found[2].own_files:
        return rejected(state, "refused", f"{command.job}.{command.replica} has only one instance left")
    job, replica, instance = found
    if (for_trial := directory_trials.files_found(state, job, instance, command)) is not None:
        return for_trial
    return finish(state, with_replica(job, with_instance(replica, replace(instance, own_files=command.files))), ())


def with_the_work(instances: Sequence[Assignment]) -> Sequence[Assignment]:
    """Return the instances that may stay, or none while that is unknown. The one that has been serving comes first.

    An original that has returned soon comes even before that. What a replacement writes as it starts, such as an empty
    database, is no work that the original lacks.
    """
    if not all(each.own_files for each in instances):
        return instances
    returned_soon = sorted((each for each in instances if each.has_returned_soon), key=lambda each: each.attempt)
    for instance in (*returned_soon, *instances):
        if instance.own_files == "asked":
            return ()
        if instance.own_files == "from_use":
            return (instance,)
    with_files = [each for each in instances if each.own_files == "from_start"]
    return (min(with_files, key=lambda each: each.attempt),) if with_files else instances


def events_of_files_left(state: ClusterState, job: Job, replica: Replica, kept: Assignment) -> tuple[Event, ...]:
    """Name the files of the instances that are stopped for `kept`. This is only for old logs; see left_files.py."""
    events: tuple[Event, ...] = ()
    if history.records_left_files(state):
        return events
    for instance in replica.instances:
        may_have_older_files = instance.own_files in ("asked", "from_start") and instance.attempt < kept.attempt
        has_work = instance.own_files == "from_use" or may_have_older_files
        if instance is kept or instance.withdrawn is not None or not has_work:
            continue
        name = f"{job.name}.{replica.index}"
        node = node_name(state, instance.node)
        text = (
            f"{name} stays on {node_name(state, kept.node)}, without the files that it wrote on {node}; "
            f"copy them with: gpulayer job cp --attempt {instance.attempt} {name}:. {job.name}-{instance.attempt}"
        )
        data = (("attempt", str(instance.attempt)),)
        events += (event_of(state, "job.files_left", text, job=job.id, replica=replica.index, node=node, data=data),)
    return events
