"""Explain what a stateful replica waits for, and which files a replica lacks. Pure."""

from collections.abc import Mapping

from gpulayer.core.cluster.nodes.shutdowns import stateful_wait_seconds
from gpulayer.core.cluster.services.left_files import restore_command
from gpulayer.core.serving.notebook_packages import ENVIRONMENT
from gpulayer.model.ids import NodeId
from gpulayer.model.jobs.files.directories import missing_files_texts
from gpulayer.model.jobs.replicas.replica import Assignment
from gpulayer.model.nodes.node import Node
from gpulayer.model.reasons.nodes import awaits_end_of_maintenance
from gpulayer.model.reasons.queue import NO_CAPACITY
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.service_files import FILES_KEPT, awaits_host, back_in_earlier_directory, in_new_directory
from gpulayer.model.reasons.services import IDLE_TIMEOUT, MOVED, PARKED
from gpulayer.model.serving.notebooks import is_notebook
from gpulayer.model.state.cluster import Job
from gpulayer.model.state.hosts import node_with_files
from gpulayer.model.state.replicas import Replica


def reason_of_parked(job: Job) -> Reason:
    """Return why a service is parked. Only the idle timeout of a stateful one and a departure record a cause."""
    hint = f"resume it with `gpulayer job scale JOB {job.spec.replicas_at_start}`"
    if is_notebook(job):
        hint = "its owner resumes it with `gpulayer notebook`"
    causes = [replica.outcome.reason for replica in job.replicas if replica.outcome is not None]
    if {cause.code for cause in causes} not in ({IDLE_TIMEOUT.code}, {PARKED.code}):
        # `serve` parks a model that has failed to start with the same request as a user, so this names nobody.
        return PARKED.reason("stopped until it is resumed", hint=hint)
    return PARKED.reason(f"stopped because {causes[0].text}; its files are kept", hint=hint)


def reason_to_await_host(job: Job, replica: Replica, nodes: Mapping[NodeId, Node]) -> Reason | None:
    """Return why a stateful replica without an instance cannot start on its host, if the host itself is the cause."""
    home = node_with_files(replica)
    host = None if home is None else nodes.get(home)
    is_moving = replica.directory is not None and replica.next_start is not None and replica.next_start.node is not None
    if not job.spec.stateful or host is None or is_moving or not job.spec.may_run_on(host.name):
        return None
    name = f"{job.name}.{replica.index}"
    if host.shutdown is not None or host.lost_at_utc is not None:
        how = "is unreachable" if host.shutdown is None else f"was {host.shutdown.text}"
        return awaits_host(name, host.name, how=how)
    if not host.marks:
        return None
    hint = f"`gpulayer node uncordon {host.name}` starts it again; `gpulayer job move {name} NODE` moves it"
    return awaits_end_of_maintenance(host.name, hint=hint)


def reason_of_absent_host(job: Job, instance: Assignment, host: str, how: str) -> Reason | None:
    """Return the wait of a placed stateful replica whose host is down. `how` continues `which has its files and`."""
    seconds = stateful_wait_seconds(job.spec, instance) if job.spec.stateful else 0.0
    if not seconds:
        return None
    return awaits_host(f"{job.name}.{instance.replica.index}", host, how=how, limit_seconds=seconds)


def reason_to_delay_update(job: Job, replica: Replica, nodes: Mapping[NodeId, Node]) -> Reason | None:
    """Return why a stateful replica may not get its turn in an update. It stops only if it could start again."""
    own = replica.assignment
    if not job.spec.stateful or job.rollout is None or own is None or own.revision == job.revision:
        return None
    host = nodes.get(own.node)
    is_staying = host is not None and job.spec.may_run_on(host.name)
    if host is not None and is_staying and host.marks:
        return awaits_end_of_maintenance(host.name, hint=f"run `gpulayer node uncordon {host.name}`")
    if is_staying and job.spec.requirements == job.spec_of(own.revision).requirements:
        return None
    where = f"on {host.name}, which has its files" if host is not None and is_staying else "on a node that it may use"
    hint = f"`gpulayer job rollback {job.name}` calls the update off"
    return NO_CAPACITY.reason(f"waits until the new revision fits {where}", hint=hint)


def warning_of_move(job: Job, replica: Replica, nodes: Mapping[NodeId, Node], lack: Reason | None) -> Reason | None:
    """Return what the move of a running replica waits for. `lack` is the planner's reason."""
    target = None if replica.next_start is None else replica.next_start.node
    own = replica.assignment
    if own is None or target is None or target not in nodes:
        return None
    text = f"moves to {nodes[target].name} when it fits there, and runs here until then"
    hint = f"`gpulayer job move {job.name}.{replica.index} {nodes[own.node].name}` cancels the move"
    return MOVED.reason(text if lack is None else f"{text}: {lack.text}", hint=hint)


def warning_of_kept_files(job: Job, instance: Assignment) -> Reason | None:
    # A notebook's packages never move, and only its owner can act on that (`notes_on_packages`).
    uncopied = [path for path in instance.uncopied_files if path != ENVIRONMENT]
    if not (texts := missing_files_texts(instance.kept_files, uncopied)):
        return None
    name = f"{job.name}.{instance.replica.index}"
    hint = f"a load cannot bring them back; a move leaves them in the directory that `gpulayer job files {name}` lists"
    if instance.kept_files:
        commands = f"`gpulayer job cp FILE {name}:FILE` and `gpulayer job restart {job.name}`"
        hint = f"to use the bundle's version, run {commands}; this warning stays until an update"
    return FILES_KEPT.reason("; ".join(texts), hint=hint)


def warning_of_trial(job: Job, replica: Replica, instance: Assignment, *, is_ready: bool) -> Reason | None:
    """Say that an instance has a new directory because it could not start in its own, or that this has not helped."""
    trial = replica.directory_trial
    if trial is None:
        return None
    name = f"{job.name}.{replica.index}"
    earlier = trial.earlier.attempt
    if trial.stage == "new" and instance.directory_attempt == trial.attempt:
        can_restore = replica.left_files(earlier) is not None
        restore = restore_command(job, replica.index, earlier) if can_restore else None
        return in_new_directory(name, earlier_attempt=earlier, restore_command=restore)
    has_returned = trial.stage == "returned" and instance.attempt == trial.attempt
    if has_returned and instance.directory_attempt == earlier and not is_ready:
        return back_in_earlier_directory(name, earlier_attempt=earlier)
    return None
