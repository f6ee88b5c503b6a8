"""List the current and the earlier working directories of a service's replicas. Pure."""

from collections.abc import Iterator, Mapping
from typing import Literal, TypeAlias

from msgspec import Struct

from gpulayer.core.cluster.services.left_files import copy_command, held_directories, lost_directories, restore_command
from gpulayer.model.ids import NodeId
from gpulayer.model.jobs.files.directories import Directory
from gpulayer.model.jobs.files.left_files import LeftFiles
from gpulayer.model.state.cluster import Job
from gpulayer.model.state.replicas import Replica

DirectoryState: TypeAlias = Literal["current", "waiting", "lost", "unreported", "kept", "released"]


class DirectoryView(Struct, frozen=True, kw_only=True):
    replica: int
    attempt: int
    node_id: NodeId
    node: str
    revision: int
    state: DirectoryState
    workdir: str | None = None
    size_bytes: int | None = None
    left_at_utc: float | None = None
    copy_command: str
    restore_command: str | None = None


def directories_of(job: Job, node_names: Mapping[NodeId, str]) -> Iterator[DirectoryView]:
    """Yield each replica's directories, the current one first. Those on a removed node are out of reach."""
    for replica in job.replicas if job.spec.kind == "service" else ():
        for view in _of_replica(job, replica, node_names):
            if view.node_id in node_names:
                yield view


def left_behind(job: Job, node_names: Mapping[NodeId, str]) -> tuple[DirectoryView, ...]:
    """Return the directories that no instance works in, for a job's status."""
    if not job.spec.may_own_files and not any(replica.left for replica in job.replicas):
        return ()
    return tuple(each for each in directories_of(job, node_names) if each.state != "current")


def _of_replica(job: Job, replica: Replica, node_names: Mapping[NodeId, str]) -> Iterator[DirectoryView]:
    def view(directory: Directory, state: DirectoryState, files: LeftFiles | None = None) -> DirectoryView:
        spec = job.spec_of(directory.revision)
        is_reported = files is not None and files.state != "unreported"
        workdir = spec.workdir if spec.image is None else None
        if files is not None and is_reported:  # the revision may have been dropped since
            workdir = files.workdir
        could_start = job.is_live and job.spec.may_own_files and not replica.retired
        may_restore = is_reported and could_start and workdir is None
        return DirectoryView(
            replica=replica.index,
            attempt=directory.attempt,
            node_id=directory.node,
            node=node_names.get(directory.node, directory.node),
            revision=directory.revision,
            state=state,
            workdir=workdir,
            size_bytes=None if files is None else files.size_bytes or None,
            left_at_utc=None if files is None else files.at_utc,
            copy_command=copy_command(job, replica.index, directory.attempt),
            restore_command=restore_command(job, replica.index, directory.attempt) if may_restore else None,
        )

    held = held_directories(job, replica)
    for _, directory in sorted(held.items(), reverse=True):
        yield view(directory, _state_of_held(job, replica, directory))
    for attempt, directory in sorted(lost_directories(job, replica).items(), reverse=True):
        if attempt not in held:
            yield view(directory, "lost")
    for files in reversed(replica.left):
        if files.state != "discarded":
            state = files.state if job.is_live else _state_after_end(job)
            yield view(files.directory, state, files)


def _state_of_held(job: Job, replica: Replica, directory: Directory) -> DirectoryState:
    is_latest = replica.directory is not None and replica.directory.attempt == directory.attempt
    # The replica's newest attempt is then on another node, and lacks these files. That also holds after a cancellation.
    is_being_replaced = replica.next_start is not None and replica.last_node != directory.node
    if is_latest and is_being_replaced:
        return "waiting"
    is_in_use = any(instance.directory_attempt == directory.attempt for instance in replica.instances)
    if is_in_use or (is_latest and not job.is_live and not replica.retired):
        return "current"
    # A parked service has no replicas in its status, so this is how `job cp` and a load find its files after its end.
    if is_latest and job.spec.stateful:
        return "waiting"
    if not job.is_live:
        return _state_after_end(job)
    return "waiting" if is_latest else "kept"


def _state_after_end(job: Job) -> DirectoryState:
    return "kept" if job.results.is_protected else "released"
