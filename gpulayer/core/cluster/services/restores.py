"""Keep a restored cluster from starting a stateful replica on a directory that it has left since the backup.

For example, Monday's backup has db.0 on gpu1. On Tuesday it moves to gpu2, and on Wednesday the backup is restored.
The leader asks every member for its directories (node/leader/restore_watch.py), and db.0 starts no run meanwhile. gpu2
reports the directory of attempt 2, which the backup does not know. db.0 then waits until its owner chooses.

    waiting ── all members have reported, or the time is up ──► may start ── a later report ──► may start, and is a
       │                                                            ▲                           problem in `status`
       └── a member reports a newer directory ──► choosing ── its owner chooses or discards

A replica that waits is placed as usual, so it keeps its GPUs. Its node holds the run back (`Assignment.restore_wait`),
and stops no process that is already running.

`restored` prepares the backup's state once, and apply() calls `followed` after every entry. Directories are named by
attempt numbers, so the restored cluster *skips* a range of numbers. An attempt above the backup's and within that range
must have run between the backup and the restore.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Accepted, Applied, event_of, rejected
from gpulayer.core.cluster.commands import EndRestoreWait, NoteDirectories
from gpulayer.core.cluster.instances import node_name, with_instance, with_job, with_replica
from gpulayer.model import history
from gpulayer.model.ids import NodeId
from gpulayer.model.jobs.files.directories import Directory
from gpulayer.model.jobs.files.left_files import LeftFiles
from gpulayer.model.jobs.files.restores import FOUND_MAX, FoundDirectory, Restore, RestoredReplica, UnknownServices
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.service_files import AWAITS_RESTORE
from gpulayer.model.shared_map import differences
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.event import Event
from gpulayer.model.state.replicas import Replica

NEWER_MAX = 10
NODES_NAMED_MAX = 5
# A restore skips this many attempt numbers, and one more for each second since the backup. No replica is placed that
# often. A later restore of the same backup thus also skips the numbers that this one uses.
SKIPPED_MIN = 100
# About three years. The name of a sandbox has nine digits for the attempt, and a clock may be wrong.
SKIPPED_MAX = 100_000_000


def restored(state: ClusterState, now_utc: float) -> ClusterState:
    """Return a backup's state as a restored cluster starts with it."""
    if not history.searches_after_restores(state):
        return state
    skipped = min(SKIPPED_MIN + int(max(0.0, now_utc - state.time_utc)), SKIPPED_MAX)
    # What an earlier restore has found stays protected, because its nodes report it again.
    since_utc = state.restore.backup_at_utc if state.restore and state.restore.unknown else state.time_utc
    after = replace(state, restore=Restore(backup_at_utc=since_utc, unanswered=frozenset(state.nodes)))
    for job in state.live_jobs():
        if job.spec.may_own_files:
            highest = max((job.skipped_attempts, *(each.attempts for each in job.replicas)))
            replicas = tuple(_as_restored(job, each) for each in job.replicas)
            after = with_job(after, replace(job, replicas=replicas, skipped_attempts=highest + skipped))
    return followed(state, after)


def _as_restored(job: Job, replica: Replica) -> Replica:
    # An instance at its gate, such as the target of a move, gets its directory only after the backup.
    at_gate = [each.attempt for each in replica.instances if each.gate != "open"]
    record = RestoredReplica(
        known_attempts=min(at_gate) - 1 if at_gate else replica.attempts,
        known_directory=0 if replica.directory is None else replica.directory.attempt,
        may_start=not job.spec.stateful,
        newer=() if replica.restored is None else replica.restored.newer,
    )
    return replace(replica, restored=record)


def note_directories(state: ClusterState, command: NoteDirectories) -> Applied:
    restore = state.restore
    if restore is None or command.node not in state.nodes:
        return rejected(state, "refused", f"no restore awaits the directories of node {command.node}")
    # A node's later reports only tell which unknown directories are left. A choice must not be asked for twice.
    is_first_report = command.node in restore.unanswered
    unknown = []
    events = []
    for found in sorted(command.found[:FOUND_MAX], key=lambda each: each.last_attempt):
        job = state.jobs.get(found.job)
        replica = None if job is None else job.find_replica(found.replica)
        if job is None or replica is None:
            unknown.append(found)
        elif is_first_report and _is_newer(job, replica, found):
            state = with_job(state, with_replica(job, _with_newer(replica, found.directory, state.time_utc)))
            events.append(_event_of_newer(state, job, found))

    by_node = {node: each for node, each in restore.unknown.items() if node != command.node}
    if unknown:
        by_node[command.node] = UnknownServices(path=command.path, directories=tuple(unknown))
    restore = replace(restore, unanswered=restore.unanswered - {command.node}, unknown=by_node)
    return Applied(state=replace(state, restore=restore), result=Accepted(), events=tuple(events))


def _is_newer(job: Job, replica: Replica, found: FoundDirectory) -> bool:
    record = replica.restored
    if record is None or not job.is_live or not job.spec.stateful:
        return False
    is_unknown_attempt = record.known_attempts < found.last_attempt <= job.skipped_attempts
    current = 0 if replica.directory is None else replica.directory.attempt
    return is_unknown_attempt and found.directory.attempt not in (record.known_directory, current)


def _with_newer(replica: Replica, directory: Directory, time_utc: float) -> Replica:
    """Also record the directory as left behind, so that it stays, and `job files` and `job cp` find it."""
    assert replica.restored is not None
    files = replica.left_files(directory.attempt) or LeftFiles(
        node=directory.node, attempt=directory.attempt, revision=directory.revision, at_utc=time_utc
    )
    files = replace(files, bundle=directory.bundle)
    if not files.is_needed:  # the backup has given it up, but the replica has used it again since
        files = replace(files, state="unreported")
    left = (*(each for each in replica.left if each.attempt != files.attempt), files)
    others = (each for each in replica.restored.newer if each.attempt != directory.attempt)
    newer = sorted((*others, directory), key=lambda each: each.attempt)[-NEWER_MAX:]
    return replace(replica, left=left, restored=replace(replica.restored, newer=tuple(newer)))


def _event_of_newer(state: ClusterState, job: Job, found: FoundDirectory) -> Event:
    node = node_name(state, found.directory.node)
    text = f"{job.name}.{found.replica} has worked on {node} since the backup, in attempt {found.last_attempt}"
    return event_of(state, "replica.newer_files", text, job=job.id, replica=found.replica, node=node)


def end_restore_wait(state: ClusterState, command: EndRestoreWait) -> Applied:
    if state.restore is None:
        return rejected(state, "refused", "the cluster has not been restored")
    return Applied(state=replace(state, restore=replace(state.restore, is_waiting=False)), result=Accepted())


def decided(replica: Replica) -> Replica:
    """Record that the owner has chosen the replica's directory. The others stay, as left behind."""
    if replica.restored is None:
        return replica
    return replace(replica, restored=replace(replica.restored, may_start=True, newer=()))


def without_newer(replica: Replica, attempt: int) -> Replica:
    """Drop a directory that is discarded or gone from the choice."""
    if replica.restored is None:
        return replica
    newer = tuple(each for each in replica.restored.newer if each.attempt != attempt)
    return replace(replica, restored=replace(replica.restored, newer=newer))


def is_offered(replica: Replica, attempt: int) -> bool:
    """Return whether this attempt's directory is newer than the backup, and its owner has yet to choose."""
    return replica.restored is not None and any(each.attempt == attempt for each in replica.restored.newer)


def awaited_members(state: ClusterState) -> frozenset[NodeId]:
    """Return the nodes for which stateful replicas still wait."""
    if state.restore is None or not state.restore.is_waiting:
        return frozenset()
    return state.restore.unanswered.intersection(state.nodes)


def followed(before: ClusterState, after: ClusterState) -> ClusterState:
    """Tell the instances whether they must wait, after an entry that has changed them or what they wait for."""
    if after.restore is None:
        return after
    jobs: Iterable[Job]
    if before.restore is not after.restore or len(before.nodes) != len(after.nodes):
        jobs = list(after.live_jobs())
    else:
        jobs = [new for _, new in differences(before.job_table.active, after.job_table.active) if new is not None]
    for job in jobs:
        changed = job
        for replica in job.replicas if job.skipped_attempts else ():
            if (updated := _with_wait(after, job, replica)) != replica:
                changed = with_replica(changed, updated)
        if changed is not job:
            after = with_job(after, changed)
    return after


def _with_wait(state: ClusterState, job: Job, replica: Replica) -> Replica:
    if (record := replica.restored) is None:
        return replica
    # The files on a removed node are out of reach.
    record = replace(record, newer=tuple(each for each in record.newer if each.node in state.nodes))
    replica = replace(replica, restored=record)
    why = None
    if job.spec.stateful and not record.may_start:
        why = reason_to_choose(state, job, replica) or _reason_to_await_members(state, job, replica)
    if why is None:
        replica = replace(replica, restored=replace(record, may_start=True))
    for instance in replica.instances:
        replica = with_instance(replica, replace(instance, restore_wait=why))
    return replica


def reason_to_choose(state: ClusterState, job: Job, replica: Replica) -> Reason | None:
    """Describe the choice that a replica's owner has to make, if there is one."""
    if replica.restored is None or not replica.restored.newer:
        return None
    latest = replica.restored.newer[-1]
    name = f"{job.name}.{replica.index}"
    node = node_name(state, latest.node)
    text = f"{node} has a directory of {name} that is newer than the restored backup, from attempt {latest.attempt}"
    if job.spec.workdir is not None and job.spec.image is None:  # a --workdir cannot be exchanged
        newer = f"the newer files are in its --workdir on {node}, so copy those that you need"
    else:
        newer = f"to use that directory, run `gpulayer job files {name} --restore {latest.attempt}`"
    hint = f"{newer}; to go on without it, run `{_command_to_go_on(job, replica)}`"
    return AWAITS_RESTORE.reason(text, hint=hint)


def _reason_to_await_members(state: ClusterState, job: Job, replica: Replica) -> Reason | None:
    if not (members := awaited_members(state)):
        return None
    text = f"waits for {named_nodes(state, members)}, which may have newer files than the restored backup knows of"
    hint = f"start gpulayer there; to start without waiting, run `{_command_to_go_on(job, replica)}`"
    return AWAITS_RESTORE.reason(text, hint=hint)


def _command_to_go_on(job: Job, replica: Replica) -> str:
    name = f"{job.name}.{replica.index}"
    if replica.directory is None:
        return f"gpulayer job move {name} --empty"
    return f"gpulayer job files {name} --restore {replica.directory.attempt}"


def named_nodes(state: ClusterState, nodes: Iterable[NodeId]) -> str:
    names = sorted(node_name(state, each) for each in nodes)
    return ", ".join(names[:NODES_NAMED_MAX]) + (" and others" if len(names) > NODES_NAMED_MAX else "")
