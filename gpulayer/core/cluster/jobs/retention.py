"""Keep a job's results, release them, and record their removal.

A node removes a result only after RemoveResults has committed. A removal is therefore never silent, and never overtakes
a KeepResults that was acknowledged. core/disk decides what to remove.
"""

from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Accepted, Applied, event_of, rejected
from gpulayer.core.cluster.commands import KeepResults, NoteEmptyJobs, RemoveResults
from gpulayer.core.cluster.instances import node_name, with_job
from gpulayer.model import history
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.jobs.files.retention import (
    KEPT_JOBS_MAX,
    KEPT_SHARE,
    KEPT_TASKS_MAX,
    REMOVALS_MAX,
    Removal,
    RemovalCause,
)
from gpulayer.model.jobs.spec_bytes import SMALL_BYTES, shortened
from gpulayer.model.scheduling.owner_limits import LIFTED
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.units import counted, format_bytes

_CAUSES: dict[RemovalCause, str] = {
    "expired": "the retention has ended",
    "space": "the disk was nearly full",
    "inodes": "the disk had nearly no inodes left",
    "count": "the node had reached the most that it can track",
    "weights_max": "the weights had reached storage.weights_max",
}


def kept_jobs(state: ClusterState, owner: str) -> list[Job]:
    return [job for job in state.jobs.values() if job.results.is_kept and job.owner == owner]


def is_at_limit(state: ClusterState, job: Job, agent: str | None) -> bool:
    """Return whether no further job may be kept. What her agents keep does not count against a person."""
    kept = kept_jobs(state, job.owner)
    counted_jobs = kept if agent is not None else [each for each in kept if each.retention.kept_by_agent is None]
    return len(counted_jobs) >= KEPT_JOBS_MAX


def excess_of_keep(state: ClusterState, job: Job, node: NodeId, sizes: Mapping[JobId, int]) -> str:
    """Return the figures if a job does not fit into its owner's --max-kept on a node, or an empty string.

    `sizes` has the bytes on that node of the job, and of the others that its owner keeps.
    """
    limit_mib = state.policy.kept_mib(job.owner)
    if limit_mib is None:
        limit_mib = state.nodes[node].capabilities.disk_mib * KEPT_SHARE
    own = sizes.get(job.id, 0)
    total = sum(sizes.values())
    if not own or limit_mib == LIFTED or total <= limit_mib * 2**20:
        return ""
    size, before, most = (format_bytes(each) for each in (own, total - own, int(limit_mib * 2**20)))
    return f"they take {size}, {job.owner or 'the owner'} keeps {before} there, and the limit is {most}"


def keep_results(state: ClusterState, command: KeepResults) -> Applied:
    job = state.jobs.get(command.job)
    if job is None:
        return rejected(state, "not_found", f"there is no job {command.job}")
    accepted = Accepted(job=job.id, name=job.name)
    # To keep a task never takes the protection from a job that is kept as a whole.
    is_whole = not command.kept or (job.results.is_kept and not job.retention.kept_tasks)
    tasks = () if is_whole or command.task is None else tuple(sorted({*job.retention.kept_tasks, command.task}))
    if len(tasks) > KEPT_TASKS_MAX:
        return rejected(state, "refused", f"at most {KEPT_TASKS_MAX} tasks can be kept", "keep the whole job")
    is_unchanged = job.results.is_kept == command.kept and tasks == job.retention.kept_tasks
    is_taken_over = command.kept and command.agent is None and job.retention.kept_by_agent is not None
    # A node that releases a kept job decides about its protection separately.
    ends_protection = job.results.is_protected and not command.kept and not command.over_limit
    if is_unchanged and not is_taken_over and not ends_protection:
        return Applied(state=state, result=accepted)
    if command.kept and job.spec.reuse is not None:
        message = f"{job.name} cannot be kept, because --reuse passes its directory on to the next job with that key"
        return rejected(state, "refused", message, "copy its results with gpulayer job cp")
    if command.kept and (is_taken_over or not job.results.is_kept) and is_at_limit(state, job, command.agent):
        message = f"{job.owner or 'its owner'} already keeps {KEPT_JOBS_MAX} jobs, which is the limit"
        return rejected(state, "refused", message, "release one with gpulayer job keep JOB --release")

    if command.kept:
        agent = None if job.results.is_kept and job.retention.kept_by_agent is None else command.agent
        retention = replace(job.retention, kept_at_utc=state.time_utc, kept_by_agent=agent)
        kind = "results.kept"
        text = f"the results of {job.name} are kept until they are released"
    else:
        retention = replace(job.retention, kept_at_utc=None, kept_by_agent=None, released_at_utc=state.time_utc)
        kind = "results.released"
        text = f"the results of {job.name} are no longer kept"
    if ends_protection:
        retention = replace(retention, protected_until_utc=None)
    if command.over_limit:
        kind = "results.over_limit"
        # Outboxes store this text, so an old entry must keep it.
        limit = "" if history.keeps_results_while_there_is_room(state) else " for 7d"
        text += f", and stay{limit} if there is room: {command.over_limit}"
    after = with_job(state, replace(job, retention=replace(retention, kept_tasks=tasks)))
    return Applied(state=after, result=accepted, events=(event_of(state, kind, text, job=job.id),))


def remove_results(state: ClusterState, command: RemoveResults) -> Applied:
    if len(command.removals) > REMOVALS_MAX:
        return rejected(state, "invalid_request", f"an entry may have {REMOVALS_MAX} removals")
    for removal in command.removals:
        job = None if removal.job is None else state.jobs.get(removal.job)
        if job is not None and (job.results.is_kept or job.results.is_protected):
            return rejected(state, "refused", f"the results of {job.name} are kept")

    node = node_name(state, command.node)
    after = state
    events = []
    for removal in command.removals:
        job = None if removal.job is None else after.jobs.get(removal.job)
        if job is not None and removal.cause != "expired" and removal.sandboxes:
            total = job.retention.removed_sandboxes + removal.sandboxes
            retention = replace(
                job.retention, removed_sandboxes=total, removed_at_utc=state.time_utc, removed_from=node
            )
            after = with_job(after, replace(job, retention=retention))
        kind, text = describe_removal(removal, node)
        data = (("cause", removal.cause), ("bytes", str(removal.size_bytes)), ("owner", removal.owner))
        events.append(event_of(state, kind, text, job=removal.job or "", node=node, data=data))
    return Applied(state=after, result=Accepted(), events=tuple(events))


def may_be_noted_as_empty(job: Job) -> bool:
    """Return whether one ended sandbox has all of the job's files, and is not yet known to be empty."""
    spec = job.spec
    is_single = spec.kind == "batch" and job.tasks is None and job.attempts == 1
    has_files_elsewhere = spec.checkpoint is not None or spec.reuse is not None
    return is_single and not (job.is_live or has_files_elsewhere or job.retention.is_empty)


def may_be_shortened(job: Job) -> bool:
    """A kept job, and a stateful service whose files are protected, can always be run again."""
    is_spared = job.is_live or job.results.is_kept or job.results.is_protected
    return not is_spared and job.spec_bytes > SMALL_BYTES


def with_shortened_jobs(state: ClusterState, ids: Iterable[JobId]) -> ClusterState:
    jobs = filter(may_be_shortened, (state.jobs[id] for id in ids if id in state.jobs))
    changed = [replace(job, spec=shortened(job.spec), past=(), is_shortened=True) for job in jobs]
    return replace(state, jobs=state.job_table.with_jobs(changed)) if changed else state


def note_empty_jobs(state: ClusterState, command: NoteEmptyJobs) -> Applied:
    for id in command.jobs:
        if (job := state.jobs.get(id)) is not None and may_be_noted_as_empty(job):
            state = with_job(state, replace(job, retention=replace(job.retention, is_empty=True)))
    return Applied(state=state, result=Accepted())


def describe_removal(removal: Removal, node: str) -> tuple[str, str]:
    """Return the kind and the text of a removal's event."""
    kind = "results.expired" if removal.cause == "expired" else "results.removed"
    return kind, f"{node} removed {removed_text(removal)}: {_CAUSES[removal.cause]}"


def removed_text(removal: Removal) -> str:
    size = format_bytes(removal.size_bytes)
    if removal.job is None:
        return f"the weights {removal.name} ({size}) that {removal.owner or 'a user'} had uploaded"
    if removal.sandboxes:
        return f"the results of {removal.name} ({counted(removal.sandboxes, 'sandbox', 'sandboxes')}, {size})"
    return f"the logs of {removal.name} ({size})"
