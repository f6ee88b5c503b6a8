"""The parts of a job's status that concern arrays, retries, dependencies and preemption. Pure."""

from collections.abc import Iterable, Mapping

from msgspec import Struct
from msgspec.structs import replace

from gpulayer.core.cluster.checkpoints.checkpoints import is_stranded
from gpulayer.core.cluster.jobs.start_holds import can_move
from gpulayer.core.cluster.scheduling import gpu_budgets
from gpulayer.core.cluster.scheduling.notebook_budgets import hint_without_budget
from gpulayer.model import ranges
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.node import Node
from gpulayer.model.reasons.batches import DEPENDENCY, REQUEUED, RETRYING
from gpulayer.model.reasons.checkpoints import CHECKPOINT_UNAVAILABLE
from gpulayer.model.reasons.commands import CANCELLED, HELD_BY_USER, held_at_start, held_for_owner
from gpulayer.model.reasons.queue import GPU_HOURS_SPENT, PREEMPTED, deferred_until
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.serving.notebooks import is_notebook
from gpulayer.model.state.cluster import Job
from gpulayer.model.state.replicas import Replica
from gpulayer.model.units import counted

_NAMED_MAX = 3


class TasksView(Struct, frozen=True, kw_only=True):
    """The tasks of an array by state. Each task is in exactly one set."""

    succeeded: ranges.Ranges
    failed: ranges.Ranges
    cancelled: ranges.Ranges
    running: ranges.Ranges
    waiting: ranges.Ranges
    """Not started, or waiting to start again. When the array has ended, they never started."""
    retries: int
    parallelism: int | None
    """None if as many run as fit."""


class CheckpointView(Struct, frozen=True, kw_only=True):
    node: str
    copy_node: str | None = None
    copied_at_utc: float | None = None


def checkpoint_view(job: Job, replica: Replica, node_names: Mapping[NodeId, str]) -> CheckpointView | None:
    if not replica.checkpoints:
        return None
    own, *copied_to = (node_names.get(each.node, each.node) for each in replica.checkpoints)
    if not copied_to or job.stopping is not None:
        return CheckpointView(node=own)
    return CheckpointView(node=own, copy_node=copied_to[0], copied_at_utc=replica.checkpoints[1].at_utc)


def tasks_view(job: Job) -> TasksView | None:
    if (tasks := job.tasks) is None:
        return None
    running = {each.index for each in job.replicas if each.instances or each.awaited_instance}
    waiting = {each.index for each in job.replicas} - running
    return TasksView(
        succeeded=tasks.succeeded,
        failed=tasks.failed,
        cancelled=tasks.cancelled,
        running=ranges.of(sorted(running)),
        waiting=ranges.joined((tasks.pending, ranges.of(sorted(waiting)))),
        retries=tasks.retries + sum(each.retries for each in job.replicas),
        parallelism=job.spec.parallelism or (1 if job.spec.tasks_at_once == 1 else None),
    )


def shown_replicas(job: Job, also: Iterable[int] = ()) -> Iterable[Replica]:
    """Return the replicas of a status. An array shows the tasks in progress, the latest failures, and `also`."""
    if (tasks := job.tasks) is None:
        return job.replicas
    indices = {*also, *(each.index for each in tasks.records if ranges.contains(tasks.failed, each.index))}
    if job.stopping is None and not job.replicas:
        indices.update((job.queueing.startable_tasks or tasks.pending)[:1])  # its reason explains why nothing runs
    shown = {index: job.replica(index) for index in indices} | {each.index: each for each in job.replicas}
    if job.stopping is not None:
        never = replace(job.stopping, result="cancelled", exit=None, reason=CANCELLED.reason("not started"))
        shown |= {at: replace(each, outcome=never) for at, each in shown.items() if ranges.contains(tasks.pending, at)}
    return [shown[index] for index in sorted(shown)]


def reason_of_stranded(job: Job, replica: Replica, nodes: Mapping[NodeId, Node]) -> Reason | None:
    """Return why a backoff does not end, if only lost nodes have a checkpoint that the next attempt needs."""
    if not replica.retry_at_utc:
        return None
    needing = job.replicas if job.starts_together else (replica,)
    if (stranded := next((each for each in needing if is_stranded(nodes, each)), None)) is None:
        return None
    names = " and ".join(nodes[each.node].name for each in stranded.checkpoints if each.node in nodes)
    return CHECKPOINT_UNAVAILABLE.reason(f"the checkpoint of replica {stranded.index} is only on the lost {names}")


def reason_of_budget(job: Job) -> Reason | None:
    if job.spent_budget is None:
        return None
    hint = f"an admin can raise the budget with `gpulayer policy set --owner {job.owner} --gpu-hours N/month`"
    if is_notebook(job):
        hint = hint_without_budget(job)
    return GPU_HOURS_SPENT.reason(gpu_budgets.describe(job.owner, job.spent_budget), hint=hint)


def reason_not_queued(job: Job, replica: Replica) -> Reason | None:
    """Return why an unplaced replica is not in the queue, if it waits for something other than resources.

    Several causes may apply at once. Those that need a person come first.
    """
    match job.queueing.hold:
        case "for_owner":
            return held_for_owner(job.owner)
        case "by_user":
            return HELD_BY_USER
    if job.start_hold is not None:
        return held_at_start(job.start_hold, can_move=can_move(job))
    if job.spent_budget is not None and not replica.attempts:
        return reason_of_budget(job)
    if job.begin_utc:
        return deferred_until(job.begin_utc)
    if job.pending is not None and job.serving.is_placeholder:
        return job.pending.reason
    return (
        _reason_of_dependency(job, replica)
        or job.models_wait
        or _reason_of_backoff(job, replica)
        or _reason_of_stopping_attempt(job, replica)
    )


def _reason_of_dependency(job: Job, replica: Replica) -> Reason | None:
    if job.awaited:
        names = ", ".join(_awaited_name(job, id, name) for id, name in job.awaited[:_NAMED_MAX])
        more = f" and {len(job.awaited) - _NAMED_MAX} more" if len(job.awaited) > _NAMED_MAX else ""
        hint = f"see `gpulayer job status {job.awaited[0][1]}`"
        verb = "succeed" if all(id in job.spec.after for id, _ in job.awaited) else "end"
        return DEPENDENCY.reason(f"waiting for {names}{more} to {verb}", hint=hint)
    for array in job.awaited_tasks:
        if ranges.contains(array.indices, replica.index):
            text = f"waiting for task {replica.index} of {array.name} to succeed"
            return DEPENDENCY.reason(text, hint=f"see `gpulayer job status {array.name}`")
    return None


def _reason_of_backoff(job: Job, replica: Replica) -> Reason | None:
    failure = replica.last_failure
    if not replica.retry_at_utc or failure is None:
        return None
    # These pauses use none of the job's retries, so they keep their own reason.
    if job.queueing.waits_for_image(replica) or failure.code in (CHECKPOINT_UNAVAILABLE.code, REQUEUED.code):
        return failure
    if job.spec.has_groups:
        return replace(failure, code=RETRYING.code)
    return RETRYING.reason(f"retry {replica.retries} of {job.spec.retries} after: {failure.text}")


def _reason_of_stopping_attempt(job: Job, replica: Replica) -> Reason | None:
    """An attempt that must not run twice at once returns to the queue only when it has stopped."""
    if not job.spec.is_at_most_once:
        return None
    for instance in replica.others:
        why = instance.withdrawn
        if why is not None and why.code in (PREEMPTED.code, REQUEUED.code):
            return replace(why, text=f"{why.text}; stopping, and then back in the queue")
    return None


def history_of(job: Job, replica: Replica) -> Iterable[str]:
    """Describe a replica's retries, and both sides of preemption, for `job explain`."""
    if replica.retries and replica.last_failure is not None:
        yield f"used {replica.retries} of {job.spec.retries} retries; the last one after: {replica.last_failure.text}"
    if replica.preemptions:
        times = "once" if replica.preemptions == 1 else f"{replica.preemptions} times, last"
        yield f"preempted {times} by {replica.preempted_by}, which used no retry"
    if replica.requeues:
        yield f"requeued {counted(replica.requeues, 'time')} on request, which used no retry"
    if job.preempted:
        yield f"this job preempted {', '.join(job.preempted)}"
    if job.displaced:
        yield f"so far, {', '.join(job.displaced)} yielded or moved for this job"
    if replica.assignment is not None and replica.assignment.borrowed_from is not None:
        yield f"it uses room that is reserved for job {replica.assignment.borrowed_from}, which may preempt it"
    if job.autoscaling is not None and (last := job.autoscaling.decision) is not None and last.cause == "yielded":
        yield f"a replica {last.detail}"


def _awaited_name(job: Job, id: str, name: str) -> str:
    return ", ".join(f"{name}.{task}" for task in job.spec.awaited_tasks_of(id)) or name
