"""Move the ended tasks of an array out of its replicas, and decide when the array ends.

A task has a Replica only from its first placement to its last release. Before and after, it is an index in `Tasks`.
"""

from bisect import bisect_left

from msgspec.structs import replace

from gpulayer.core.cluster.instances import describe_outcome, withdraw_all
from gpulayer.model import history, ranges
from gpulayer.model.jobs.replicas.replica import Outcome, Saved
from gpulayer.model.reasons.batches import TASKS_FAILED
from gpulayer.model.reasons.commands import CANCELLED
from gpulayer.model.reasons.exits import EXIT_ZERO
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.event import Event
from gpulayer.model.state.replicas import TASK_CHECKPOINTS_MAX, Replica, Tasks
from gpulayer.model.units import counted

# The records of this many failed tasks are kept, and as many of the others.
RECORDS_KEPT = 32


def settled(state: ClusterState, job: Job) -> tuple[Job, tuple[Event, ...]]:
    """Record the tasks that have ended. Stop the array if none is left, or if too many have failed."""
    job = _recorded(state, job)
    tasks = job.tasks
    limit = job.spec.max_failures
    if tasks is None or job.stopping is not None:
        return job, ()
    if not tasks.pending and not job.replicas:
        return replace(job, stopping=_overall(tasks, job.size)), ()
    if limit is None or (failed := ranges.count(tasks.failed)) < limit:
        return job, ()
    text = f"stopped after {counted(failed, 'task')} failed (--max-failures {limit})"
    job, events = withdraw_all(state, job, _failure(tasks, text), TASKS_FAILED.reason(text))
    return _recorded(state, job), events


def _recorded(state: ClusterState, job: Job) -> Job:
    tasks = job.tasks
    if tasks is None or not any(map(_is_over, job.replicas)):
        return job
    for replica in filter(_is_over, job.replicas):
        assert replica.outcome is not None
        group = "failed" if _has_failed(replica) else replica.outcome.result
        alike = [each for each in tasks.records if _has_failed(each) == _has_failed(replica)]
        dropped = alike[0] if len(alike) >= RECORDS_KEPT else None
        may_be_resumed = group != "succeeded" and history.keeps_checkpoints_of_tasks(state)
        saved = replica.checkpoints if may_be_resumed else ()
        record = replace(replica, weighed="", lost=(), failed_placements=(), retry_at_utc=0.0, checkpoints=saved)
        if dropped is not None and dropped.last_node is not None and history.records_nodes_of_all_tasks(state):
            tasks = replace(tasks, earlier_nodes=tasks.earlier_nodes | {dropped.last_node})
        tasks = replace(
            tasks,
            records=(*(each for each in tasks.records if each is not dropped), record),
            attempts=tasks.attempts + replica.attempts,
            most_attempts=max(tasks.most_attempts, replica.attempts),
            retries=tasks.retries + replica.retries,
            checkpoints=_with_checkpoints(tasks, replica.index, saved),
            **{group: ranges.toggled(getattr(tasks, group), replica.index)},
        )
    return replace(job, tasks=tasks, replicas=tuple(each for each in job.replicas if not _is_over(each)))


def _with_checkpoints(tasks: Tasks, index: int, saved: tuple[Saved, ...]) -> tuple[tuple[int, tuple[Saved, ...]], ...]:
    known = tasks.checkpoints
    had_some = bool(tasks.checkpoints_of(index))
    # A full table stays full, which tells a rerun that it is incomplete.
    if len(known) >= TASK_CHECKPOINTS_MAX or not (saved or had_some):
        return known
    at = bisect_left(known, (index,))
    own = ((index, saved),) if saved else ()
    return (*known[:at], *own, *known[at + 1 if had_some else at :])


def _is_over(replica: Replica) -> bool:
    return replica.outcome is not None and replica.assignment is None and not replica.others


def _has_failed(replica: Replica) -> bool:
    return replica.outcome is not None and replica.outcome.result in ("failed", "lost")


def _overall(tasks: Tasks, size: int) -> Outcome:
    if tasks.failed:
        return _failure(tasks, f"{ranges.count(tasks.failed)} of {counted(size, 'task')} failed")
    if tasks.cancelled:
        text = f"{ranges.count(tasks.cancelled)} of {counted(size, 'task')} cancelled by a user; none failed"
        return Outcome(result="cancelled", reason=CANCELLED.reason(text))
    return Outcome(result="succeeded", reason=EXIT_ZERO.reason(f"{counted(size, 'task')} succeeded"))


def _failure(tasks: Tasks, text: str) -> Outcome:
    """Return the outcome of a failed array, with the exit of one failed task as an example."""
    example = min(filter(_has_failed, tasks.records), key=lambda replica: replica.index)
    assert example.outcome is not None
    reason = TASKS_FAILED.reason(
        f"{text}; task {example.index}: {describe_outcome(example.outcome)}",
        hint=f"see `gpulayer job logs JOB.{example.index}`; `gpulayer job rerun JOB --failed` runs the rest again",
    )
    return Outcome(result="failed", reason=reason, exit=example.outcome.exit)


def check(job: Job) -> None:
    """Assert that every task is in exactly one place."""
    tasks = job.tasks
    end = job.spec.completions
    assert (tasks is None) == (end is None), f"{job.id}: only an array has tasks"
    if tasks is None or end is None:
        return
    indices = [replica.index for replica in job.replicas]
    assert indices == sorted(set(indices)), f"{job.id}: tasks are out of order"
    assert not any(map(_is_over, job.replicas)), f"{job.id}: an ended task was not recorded"
    sets = (tasks.pending, tasks.succeeded, tasks.failed, tasks.cancelled, ranges.of(indices))
    assert all(ranges.is_valid(each, end) for each in sets), f"{job.id}: malformed indices {sets}"
    assert ranges.count(ranges.joined(sets)) == job.size, f"{job.id}: a task is in two sets of {sets}"
