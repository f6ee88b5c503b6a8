"""Let a replica that cannot start in the directory that it has inherited try a new one, and go back if that fails too.

For example, the setup of web.0 stages a model in /dev/shm. After a reboot, the replica gets its directory back, the
setup is skipped, and every start fails. Its next instance gets a new directory, in which the setup runs.

    inherited ── its starts fail ──► new ── its starts fail too ──► returned
                                                                    (the directory was not the cause)

It leaves by itself only if it has a setup, and if its node finds no files of its own in the directory (FilesFound).
Otherwise it stays, because it may only be waiting for its database, and `job stop` takes the step.

The directory that it leaves is kept like any other (left_files.py). A trial describes one attempt, so the instance
after the next drain or `job stop` may try again. A stateful replica never does, and neither does one whose owner has
just chosen its directory.
"""

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Accepted, Applied, event_of, rejected
from gpulayer.core.cluster.commands import FilesFound, TryOtherDirectory
from gpulayer.core.cluster.instances import running, stopped_there, with_instance, with_replica
from gpulayer.core.cluster.jobs.termination import finish
from gpulayer.core.cluster.scheduling.claims import inheriting
from gpulayer.model import history
from gpulayer.model.jobs.files.directories import DirectoryTrial
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.replicas.replica import Assignment, ReplicaStatus
from gpulayer.model.reasons.services import MOVED
from gpulayer.model.reasons.starts import START_FAILURES
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.replicas import Replica


def has_only_failed(spec: JobSpec, status: ReplicaStatus) -> bool:
    """Return whether an instance has failed to start, and has never been at work in its directory."""
    if status.start_failed:
        return True
    if spec.port:
        return False
    # Without a port, a run is ready as soon as it exists. So count whether every run has been a failed start.
    commands_run = status.run if spec.setup is None else status.run - 1
    return 0 < commands_run <= status.streaks.failed_starts


def next_trial(state: ClusterState, job: Job, instance: Assignment, *, is_requested: bool) -> DirectoryTrial | None:
    """Return what a failing instance is to try next, or None. `is_requested` is for `job stop`."""
    replica = job.replica(instance.replica.index)
    if not history.tries_other_directories(state) or not may_change_directory(job, instance):
        return None

    trial = replica.directory_trial
    attempt = job.next_attempt(replica)
    if trial is not None and trial.attempt == instance.attempt:
        if trial.stage == "new":
            left = replica.left_files(trial.earlier.attempt)
            is_discarded = left is not None and left.state == "discarded"
            may_return = instance.node == trial.earlier.node and not is_discarded
            return replace(trial, stage="returned", attempt=attempt) if may_return else None
        # It has returned to this directory, or its owner has chosen it. Only the owner begins another trial.
        if not is_requested:
            return None
    if instance.inherits is None:
        return None
    return DirectoryTrial(stage="new", attempt=attempt, earlier=instance.inherits)


def may_change_directory(job: Job, instance: Assignment) -> bool:
    spec = job.spec
    if spec.stateful or not spec.may_own_files or not _is_settled(job, job.replica(instance.replica.index), instance):
        return False
    # A --workdir stays the same directory. The setup could overwrite the service's work there, with no way back.
    return spec.workdir is None or spec.setup is None


def _is_settled(job: Job, replica: Replica, instance: Assignment) -> bool:
    """Return whether it is the replica's only instance, and no update, move, stop or hold concerns it."""
    is_alone = instance is replica.assignment and all(other.withdrawn is not None for other in replica.others)
    is_current = instance.revision == job.revision and replica.next_start is None
    return is_alone and is_current and not (instance.withdrawn or instance.leaving or instance.held)


def try_other_directory(state: ClusterState, command: TryOtherDirectory) -> Applied:
    found = running(state, command.attempt)
    trial = found and next_trial(state, found[0], found[2], is_requested=command.is_requested)
    if found is None or trial is None:
        message = f"instance {command.attempt} has just ended or changed"
        return rejected(state, "refused", message, "repeat the command")
    job, replica, instance = found
    if trial.stage == "new" and not command.is_requested and history.asks_before_a_new_directory(state):
        # It stays, as if its owner had chosen the directory, unless its node reports that nothing would be lost.
        replica = with_instance(replica, replace(instance, own_files="asked"))
        replica = replace(replica, directory_trial=replace(trial, stage="chosen", attempt=instance.attempt))
        return finish(state, with_replica(job, replica), ())
    return _begin(state, job, replica, instance, trial, is_requested=command.is_requested)


def files_found(state: ClusterState, job: Job, instance: Assignment, command: FilesFound) -> Applied | None:
    """Continue `try_other_directory` with the node's answer. Return None if that has not asked for it."""
    replica = job.replica(instance.replica.index)
    stay = replica.directory_trial
    has_asked = stay is not None and (stay.stage, stay.attempt) == ("chosen", instance.attempt)
    if not history.asks_before_a_new_directory(state) or not has_asked or not _is_settled(job, replica, instance):
        return None
    trial = next_trial(state, job, instance, is_requested=True)
    instance = replace(instance, own_files="")
    replica = with_instance(replica, instance)
    if trial is None or command.files != "none":
        return finish(state, with_replica(job, replica), ())
    return _begin(state, job, replica, instance, trial, is_requested=False)


def _begin(
    state: ClusterState, job: Job, replica: Replica, instance: Assignment, trial: DirectoryTrial, *, is_requested: bool
) -> Applied:
    name = f"{job.name}.{replica.index}"
    if trial.stage == "new":
        text = f"{name} cannot start in the directory of attempt {trial.earlier.attempt}, and tries a new one"
        directory = None
    else:
        text = f"{name} also fails in a new directory, and goes back to that of attempt {trial.earlier.attempt}"
        directory = trial.earlier
    replica = stopped_there(replica, instance, MOVED.reason(text))
    replica = replace(replica, directory=directory, directory_trial=trial)

    kind = "replica.stop_requested" if is_requested else "replica.relocated"
    data = (("attempt", str(instance.attempt)), ("reason", START_FAILURES.code))
    event = event_of(state, kind, text, job=job.id, replica=replica.index, data=data)
    finished = finish(state, inheriting(state, with_replica(job, replica)), (event,))
    return replace(finished, result=Accepted(job=job.id, name=job.name, replicas=(replica.index,)))
