"""Record the directories that a service's replicas have left behind, so that they stay and can be found.

For example, a drain moves notebook.0 from gpu1 to gpu2. The entry that releases attempt 1 adds its directory to
`Replica.left`. gpu1 then searches the directory, and reports whether it has files of the service's own
(node/disk/left_files.py). Only that report notifies anybody.

    unreported ── own files ──► kept ── only in old logs ──────────────► released
        │                        │                                          │
        │                        └──────► discarded ◄─── by the owner ──────┘
        └── no own files ──► the record is dropped, as it is in any state once the files are gone or in use again

A node also reports a directory that has no record.
"""

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Accepted, Applied, event_of, rejected
from gpulayer.core.cluster.commands import NoteLeftFiles, ReleaseLeftFiles
from gpulayer.core.cluster.instances import node_name, with_job, with_replica
from gpulayer.core.cluster.services import restores
from gpulayer.core.cluster.services.directories import directory_of
from gpulayer.model import history, ranges
from gpulayer.model.jobs.files.directories import Directory
from gpulayer.model.jobs.files.left_files import LeftFiles
from gpulayer.model.shared_map import differences
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.event import Event
from gpulayer.model.state.replicas import Replica
from gpulayer.model.units import format_bytes

# For each replica. Beyond this, the oldest directory is released and no longer listed.
REPORTED_MAX = 50
# A directory that loses such a record is still needed, and its node still reports it.
UNREPORTED_MAX = 10
UNLISTED_RANGES_MAX = 50


def held_directories(job: Job, replica: Replica) -> dict[int, Directory]:
    """Return the directories that a replica uses, or will start with, by their attempts."""
    found = [replica.directory, None if replica.next_start is None else replica.next_start.source]
    for instance in replica.instances:
        found += [instance.inherits, None if instance.awaits_copy else directory_of(job, instance)]
    return {each.attempt: each for each in found if each is not None}


def lost_directories(job: Job, replica: Replica) -> dict[int, Directory]:
    """Return the directories of the instances on lost nodes. Such an instance may still be running."""
    return {each.directory_attempt: directory_of(job, each) for each in replica.lost if not each.awaits_copy}


def copy_command(job: Job, index: int, attempt: int) -> str:
    """Return the command that fetches a directory. It has the id, because a later job may get the name."""
    return f"gpulayer job cp --attempt {attempt} {job.id}.{index}:. {job.name}-{index}-attempt-{attempt}"


def restore_command(job: Job, index: int, attempt: int) -> str:
    return f"gpulayer job files {job.name}.{index} --restore {attempt}"


def recorded(before: ClusterState, after: ClusterState) -> ClusterState:
    """Record the directories that an entry has made a replica leave, by whichever rule."""
    if not history.records_left_files(after):
        return after
    for old, new in differences(before.job_table.active, after.job_table.active):
        id = next(each.id for each in (old, new) if each is not None)
        earlier = before.jobs.get(id)
        job = after.jobs.get(id)
        if earlier is None or job is None or not job.is_live or job.spec.kind != "service":
            continue
        changed = job
        for was, replica in zip(earlier.replicas, job.replicas, strict=False):
            if was is replica or not (replica.left or earlier.spec.may_own_files):
                continue
            left = _left_after(earlier, was, job, replica, after.time_utc)
            if left != replica.left:
                changed = with_replica(changed, replace(replica, left=left))
        if changed is not job:
            after = with_job(after, changed)
    return after


def _left_after(earlier: Job, was: Replica, job: Job, replica: Replica, time_utc: float) -> tuple[LeftFiles, ...]:
    in_use = lost_directories(job, replica) | held_directories(job, replica)
    left = [each for each in replica.left if each.attempt not in in_use]
    had = lost_directories(earlier, was) | held_directories(earlier, was) if earlier.spec.may_own_files else {}
    for attempt in sorted(had.keys() - in_use.keys() - {each.attempt for each in left}):
        each = had[attempt]
        left.append(
            LeftFiles(node=each.node, attempt=attempt, revision=each.revision, bundle=each.bundle, at_utc=time_utc)
        )
    surplus = [each for each in left if each.state == "unreported"][:-UNREPORTED_MAX]
    return tuple(each for each in left if each not in surplus)


def note_left_files(state: ClusterState, command: NoteLeftFiles) -> Applied:
    files = command.files
    job = state.jobs.get(command.job)
    replica = None if job is None else job.find_replica(command.replica)
    if job is None or replica is None or not job.is_live or job.spec.kind != "service" or files.node not in state.nodes:
        return rejected(state, "refused", f"{command.job}.{command.replica} is no replica of a live service")
    known = replica.left_files(files.attempt)
    is_in_use = files.attempt in lost_directories(job, replica) | held_directories(job, replica)
    if is_in_use or (known is not None and known.state != "unreported"):
        return rejected(state, "refused", f"the directory of attempt {files.attempt} is in use, or already recorded")

    files = replace(files, state="kept")
    if known is not None:  # the leader has seen every revision that ran there, and when the replica left
        files = replace(files, revision=known.revision, bundle=known.bundle, at_utc=known.at_utc)
    others = (each for each in replica.left if each is not known)
    replica = replace(replica, left=tuple(sorted((*others, files), key=lambda each: (each.at_utc, each.attempt))))
    text = _left_text(state, job, replica, files)
    events: tuple[Event, ...] = (_event(state, job, replica, files, "job.files_left", text),)

    reported = [each for each in replica.left if each.state != "unreported"]
    if len(reported) > REPORTED_MAX:
        # The oldest of those that nobody needs, or else the oldest of all.
        oldest = min(reported, key=lambda each: each.is_needed and each.node in state.nodes)
        replica = _unlisted(replica, oldest)
        if oldest.is_needed and oldest.node in state.nodes:
            why = f"a replica keeps {REPORTED_MAX} earlier directories"
            events += (_release_event(state, job, replica, oldest, why),)
    return Applied(state=with_job(state, with_replica(job, replica)), result=Accepted(), events=events)


def release_left_files(state: ClusterState, command: ReleaseLeftFiles) -> Applied:
    job = state.jobs.get(command.job)
    replica = None if job is None else job.find_replica(command.replica)
    files = None if replica is None else replica.left_files(command.attempt)
    if job is None or replica is None or files is None:
        message = f"attempt {command.attempt} of {command.job}.{command.replica} has left no directory"
        return rejected(state, "not_found", message, f"see gpulayer job files {command.job}")

    changed: LeftFiles | None = None
    events: tuple[Event, ...] = ()
    if command.cause == "over_limit":
        if files.state != "kept":
            return rejected(state, "refused", f"the directory of attempt {files.attempt} is not kept")
        if restores.is_offered(replica, files.attempt):
            return rejected(state, "refused", f"the directory of attempt {files.attempt} awaits its owner's choice")
        changed = replace(files, state="released")
        events = (_release_event(state, job, replica, files, command.figures),)
    elif command.cause == "discarded":
        changed = replace(files, state="discarded")
        text = f"{_named(state, job, replica, files)} are discarded"
        events = (_event(state, job, replica, files, "job.files_discarded", text),)
    replica = restores.without_newer(replica, files.attempt)
    left = (changed if each is files else each for each in replica.left)
    replica = replace(replica, left=tuple(each for each in left if each is not None))
    return Applied(state=with_job(state, with_replica(job, replica)), result=Accepted(), events=events)


def _unlisted(replica: Replica, files: LeftFiles) -> Replica:
    """Drop a record, but remember its attempt. Its node would otherwise report the directory again."""
    unlisted = replica.unlisted_attempts
    if not ranges.contains(unlisted, files.attempt):
        unlisted = ranges.toggled(unlisted, files.attempt)
    if len(unlisted) > 2 * UNLISTED_RANGES_MAX:
        unlisted = unlisted[2:]  # those directories count as needed again, which loses nothing
    return replace(replica, left=tuple(each for each in replica.left if each is not files), unlisted_attempts=unlisted)


def _left_text(state: ClusterState, job: Job, replica: Replica, files: LeftFiles) -> str:
    what = "files in its --workdir" if files.workdir else f"{format_bytes(files.size_bytes)} of files"
    text = (
        f"{job.name}.{replica.index} has left {what} on {node_name(state, files.node)}; "
        f"copy them with: {copy_command(job, replica.index, files.attempt)}"
    )
    if files.workdir is None and job.spec.may_own_files:
        text += f"; or put them back with: {restore_command(job, replica.index, files.attempt)}"
    return text


def _release_event(state: ClusterState, job: Job, replica: Replica, files: LeftFiles, why: str) -> Event:
    text = (
        f"{_named(state, job, replica, files)} are no longer kept: {why}; "
        f"copy them with: {copy_command(job, replica.index, files.attempt)}"
    )
    return _event(state, job, replica, files, "results.over_limit", text)


def _named(state: ClusterState, job: Job, replica: Replica, files: LeftFiles) -> str:
    node = node_name(state, files.node)
    return f"the files that attempt {files.attempt} of {job.name}.{replica.index} left on {node}"


def _event(state: ClusterState, job: Job, replica: Replica, files: LeftFiles, kind: str, text: str) -> Event:
    data = (("attempt", str(files.attempt)), ("bytes", str(files.size_bytes)))
    return event_of(state, kind, text, job=job.id, replica=replica.index, node=node_name(state, files.node), data=data)
