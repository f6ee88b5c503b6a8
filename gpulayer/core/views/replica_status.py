"""Build one replica's user-facing status from the replicated state and its node's report.

The replicated state says what should run, and the node's report says what does. For example, after `job cancel` the
state has withdrawn the replica's *assignment*, while the node's last report may still say `ready`. The view then says
`stopping`. During an update, a replica may also have a *successor*, the instance of the new revision that will take
over. `replica_view` has the steps, and away_nodes.py adds what an unreachable node changes.

An *instance* (or *attempt*) is one placement of a replica on a node, and a *run* is one execution of its command. A
*group* is a service's replica that spans several nodes, and its *head* is rank 0. A view's `reason` explains its state,
whereas its `warning` names a problem that the state does not show.
"""

from collections.abc import Callable, Mapping

from msgspec.structs import replace

from gpulayer.core.cluster.nodes.shutdowns import wait_seconds
from gpulayer.core.cluster.services.directory_trials import has_only_failed, may_change_directory
from gpulayer.core.views import stateful
from gpulayer.core.views.batches import (
    checkpoint_view,
    reason_not_queued,
    reason_of_stranded,
)
from gpulayer.core.views.hints import with_hint, with_job_hint
from gpulayer.core.views.next_steps import next_step
from gpulayer.core.views.status_types import (
    Draining,
    ReplicaView,
    Successor,
)
from gpulayer.model.access.closed_services import needs_key
from gpulayer.model.ids import AttemptId, NodeId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.replicas.replica import (
    CRASH_LOOP_RUNS,
    STEADY_SECONDS,
    Assignment,
    Exit,
    Outcome,
    ReplicaStatus,
)
from gpulayer.model.jobs.replicas.replica_state import ReplicaState
from gpulayer.model.nodes.node import Node
from gpulayer.model.reasons.batches import GANG_RESTART
from gpulayer.model.reasons.commands import CANCELLED, RESTART_REQUESTED
from gpulayer.model.reasons.containers import PULLING
from gpulayer.model.reasons.engines import BUILD_REPLACED
from gpulayer.model.reasons.exits import EXIT_NONZERO, EXIT_ZERO, INTERRUPTED, OUT_OF_MEMORY, SIGNAL, SUPERVISOR_KILLED
from gpulayer.model.reasons.files import DISK_FULL
from gpulayer.model.reasons.gpus import DEVICE_UNHEALTHY, GPU_BROKEN, gpu_shared
from gpulayer.model.reasons.health import NOT_LISTENING, UNHEALTHY, crash_looping
from gpulayer.model.reasons.nodes import (
    NO_CURRENT_ORDERS,
    node_shut_down,
    node_unreachable,
)
from gpulayer.model.reasons.queue import NO_CAPACITY, QUEUED
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.services import DRAINING
from gpulayer.model.reasons.starts import HOST_FAULT_REASONS, STARTING, last_starts_failed
from gpulayer.model.scheduling.pool import backoff_ends_utc
from gpulayer.model.state.cluster import Job
from gpulayer.model.state.replicas import Replica
from gpulayer.model.units import MILLI, format_size, format_time

# Reasons for an ended or failed run that are caused by the host, the daemon or a user.
_NOT_THE_PROGRAMS_FAULT = (*HOST_FAULT_REASONS, INTERRUPTED.code, RESTART_REQUESTED.code, NO_CURRENT_ORDERS.code)
type WaitingReasons = Callable[[int], Reason | None]
"""Takes a replica's index, and returns why it has not been placed, if that is known."""


def _build_replaced(job: Job) -> Reason | None:
    """Return the notice that the job's previous revision was replaced because its model engine failed."""
    failed = job.past[-1].failed if job.past and job.stopping is None else None
    return failed if BUILD_REPLACED.matches(failed) else None


def as_shown(replica: Replica) -> Replica | None:
    """Return the replica as displayed. A scaled-down one is shown only while it has an instance left.

    One that was cancelled while it waited for its previous instance to stop is shown as that instance.
    """
    is_cancelled = replica.assignment is None and replica.outcome is not None and replica.outcome.result == "cancelled"
    if replica.others and (replica.retired or is_cancelled):
        return replace(replica, assignment=replica.others[-1], outcome=None)
    return None if replica.retired else replica


def replica_view(
    job: Job,
    replica: Replica,
    statuses: Mapping[AttemptId, ReplicaStatus],
    waiting_reasons: WaitingReasons,
    node_names: Mapping[NodeId, str],
    nodes: Mapping[NodeId, Node],
    now_utc: float,
) -> ReplicaView:
    """Return the status of one replica. Each step adds to the view that the steps before it have built."""
    assignment = replica.assignment
    status = statuses.get(assignment.id) if assignment is not None else None

    # 1. The facts: from the replicated state, and from the node's last report.
    view = _recorded(job, replica, statuses, node_names)
    if status is not None:
        view = _with_status(view, status)

    # 2. The state and its reason. A replica has ended, waits for a node, is told to stop, or is meant to run.
    if replica.outcome is not None:
        view = _ended(view, job.spec, replica, status)
    elif replica.awaited_instance is not None:
        why = node_unreachable(view.node)
        view = replace(view, state="unready", reason=why, warning=why, is_verified=False)
    elif assignment is None:
        why = _reason_of_absent_files(job, replica, nodes) or _reason_to_wait(job, replica, waiting_reasons, node_names)
        view = replace(view, state="waiting", reason=why, node="")
    elif assignment.withdrawn is not None:
        view = _withdrawn(view, assignment.withdrawn, status)
    elif (shut_down := _reason_of_shutdown(job, assignment, nodes)) is not None:
        view = replace(view, state="unready", reason=shut_down, endpoint=None, pid=None)
    else:
        view = _placed(view, assignment, status)
        view = _with_run_warnings(view, job, assignment, status, nodes, now_utc)
        if replica.next_start is not None and replica.is_to_move:
            view = replace(view, warning=stateful.warning_of_move(job, replica, nodes, waiting_reasons(replica.index)))
        else:
            view = _with_directory_warning(view, job, replica, assignment)

    # 3. A group restarts as a whole, so its head shows the crash loop, even while the group waits.
    is_head_of_group = job.spec.has_groups and view.rank == 0
    if is_head_of_group and replica.outcome is None:
        view = _with_crash_loop(view, _crash_loop_of_group(job, replica, view, now_utc))

    # 4. What happens next.
    view = replace(view, next=next_step(job, replica, view, statuses, now_utc))
    successor = _successor(job, replica, statuses, waiting_reasons, node_names)
    if successor is None and (blocked := stateful.reason_to_delay_update(job, replica, nodes)) is not None:
        successor = Successor(revision=job.revision, state="waiting", reason=blocked)
    if successor is not None:
        view = _with_successor(view, successor)

    # 5. The default hints, with the job's name filled in.
    warning = view.warning or _build_replaced(job)
    return replace(
        view,
        reason=None if view.reason is None else with_job_hint(view.reason, job, replica.index),
        warning=None if warning is None else with_hint(warning, job.name),
    )


def _recorded(
    job: Job, replica: Replica, statuses: Mapping[AttemptId, ReplicaStatus], node_names: Mapping[NodeId, str]
) -> ReplicaView:
    """Return a view with the facts that the replicated state has. Its state and reason are placeholders."""
    assignment = replica.assignment
    node_id = assignment.node if assignment is not None else replica.last_node
    # A group restarts by being placed again, so its new attempts are shown as restarts and not as retries.
    if job.spec.has_groups:
        retries = 0
        restarts = replica.carried_restarts
    else:
        retries = replica.retries
        restarts = 0
    return ReplicaView(
        index=replica.index,
        state="waiting",
        reason=None,
        node=node_names.get(node_id, node_id) if node_id is not None else "",
        node_id=node_id,
        is_closed=needs_key(job.spec) or (assignment is not None and assignment.is_on_loopback),
        attempt=replica.shown_attempt,
        attempts=replica.attempts,
        devices=assignment.devices if assignment is not None else (),
        revision=assignment.revision if assignment is not None else 0,
        is_surplus=replica.retired,
        draining=_draining(job, replica, statuses, node_names),
        retries=retries,
        restarts=restarts,
        rank=None if job.spec.nodes is None else replica.index % job.spec.nodes,
        preemptions=replica.preemptions,
        checkpoint=checkpoint_view(job, replica, node_names),
    )


def _reason_of_absent_files(job: Job, replica: Replica, nodes: Mapping[NodeId, Node]) -> Reason | None:
    """A replica that needs the files of an absent host would not start even on an empty cluster."""
    return reason_of_stranded(job, replica, nodes) or stateful.reason_to_await_host(job, replica, nodes)


def _withdrawn(view: ReplicaView, why: Reason, status: ReplicaStatus | None) -> ReplicaView:
    """Show a replica that is told to stop as stopping, although its node's last report may predate the request."""
    reported = status.reason if status is not None and status.state == "stopping" else None
    return replace(view, state="stopping", reason=reported or why, endpoint=None)


def _reason_of_shutdown(job: Job, assignment: Assignment, nodes: Mapping[NodeId, Node]) -> Reason | None:
    node = nodes.get(assignment.node)
    if node is None or node.shutdown is None or not (seconds := wait_seconds(node, job.spec, assignment)):
        return None
    if job.spec.stateful:
        return stateful.reason_of_absent_host(job, assignment, node.name, f"was {node.shutdown.text}")
    return node_shut_down(node.name, how=node.shutdown.text, wait_seconds=seconds)


def _placed(view: ReplicaView, assignment: Assignment, status: ReplicaStatus | None) -> ReplicaView:
    """Set the state and the reason of a replica that is meant to run on its node."""
    if status is None:
        not_reported = STARTING.reason(f"waiting for the first report from {view.node}")
        return replace(view, state="assigned", reason=assignment.recalled or not_reported)
    # To a user, "waiting" means that the replica has no node yet.
    state: ReplicaState = "assigned" if status.state == "waiting" else status.state
    return replace(view, state=state, reason=_reason_of(view, status))


def _with_run_warnings(
    view: ReplicaView,
    job: Job,
    assignment: Assignment,
    status: ReplicaStatus | None,
    nodes: Mapping[NodeId, Node],
    now_utc: float,
) -> ReplicaView:
    """Choose the one warning that a view has: an unhealthy GPU, the node's own, a crash loop, or a shared GPU."""
    node = nodes.get(assignment.node)
    unhealthy = None if node is None else _unhealthy_device(job.spec, view, node)
    if unhealthy is not None:
        view = replace(view, warning=unhealthy)
    if status is None:
        return view
    # The next run may have begun, and then nothing else shows why the last start has failed.
    if status.start_failed == GPU_BROKEN.code:
        text = "its last start failed on a GPU that then failed its self-test" if unhealthy is None else unhealthy.text
        hint = "that GPU takes no work until it passes the test, so the model waits for a GPU that works"
        view = replace(view, warning=GPU_BROKEN.reason(text, hint=hint))
    view = _with_crash_loop(view, _crash_loop(job, assignment, status, now_utc))
    if node is not None and view.warning is None and (shared := _shared_device(view, node)) is not None:
        return replace(view, warning=shared)
    return view


def _with_directory_warning(view: ReplicaView, job: Job, replica: Replica, assignment: Assignment) -> ReplicaView:
    if assignment.kept_files:
        view = replace(view, kept_files=assignment.kept_files)
    of_trial = stateful.warning_of_trial(job, replica, assignment, is_ready=view.state == "ready")
    if view.warning is None:
        return replace(view, warning=replica.failed_move or of_trial or stateful.warning_of_kept_files(job, assignment))
    if of_trial is None:
        return view
    # A crash loop must not hide that the replica has changed its directory.
    return replace(view, warning=replace(view.warning, text=f"{view.warning.text}; {of_trial.text}"))


def _with_crash_loop(view: ReplicaView, crash_loop: Reason | None) -> ReplicaView:
    return replace(view, crash_loop=crash_loop, warning=view.warning or crash_loop)


def _with_successor(view: ReplicaView, successor: Successor) -> ReplicaView:
    if view.state != "ready":
        return replace(view, successor=successor)  # the replica has a next step of its own
    if successor.node:
        progress = f"is {successor.state.replace('_', ' ')} on {successor.node}"
    elif PULLING.matches(successor.reason):
        progress = "is waiting for its image"
    else:
        progress = "is waiting for placement"
    step = f"revision {successor.revision} {progress}, and takes over when ready"
    return replace(view, successor=successor, next=step)


def _draining(
    job: Job, replica: Replica, statuses: Mapping[AttemptId, ReplicaStatus], node_names: Mapping[NodeId, str]
) -> tuple[Draining, ...]:
    reported = ((instance, statuses.get(instance.id)) for instance in replica.others if instance != replica.assignment)
    return tuple(
        Draining(
            attempt=instance.attempt,
            node=node_names.get(instance.node, instance.node),
            reason=with_hint(reason, job.name),
        )
        for instance, status in reported
        if status is not None and (reason := status.reason) is not None and reason.code == DRAINING.code
    )


def _crash_loop(job: Job, assignment: Assignment, status: ReplicaStatus, now_utc: float) -> Reason | None:
    """A replica that was moved for failing is still crash-looping if its first run on the new node ends early."""
    was_moved = assignment.carried_restarts > 0
    runs = status.streaks.short_runs
    is_steady = status.ready_since_utc is not None and now_utc - status.ready_since_utc >= STEADY_SECONDS
    if runs < (1 if was_moved else CRASH_LOOP_RUNS) or is_steady:
        return None
    name = f"{job.name}.{status.attempt.replica.index}"
    if DISK_FULL.matches(status.reason):
        return replace(crash_looping(name, short_runs=runs, last=status.reason), hint=DISK_FULL.hint)
    loop = with_hint(crash_looping(name, short_runs=runs, last=why_restarted(status)), job.name)
    hint = loop.hint
    if job.spec.kind == "service" and not job.spec.has_groups:
        hint += f"; `gpulayer job hold {name}` pauses it for debugging"
    if assignment.inherits is not None and has_only_failed(job.spec, status) and may_change_directory(job, assignment):
        hint += f"; if its directory is the cause, `gpulayer job stop {name}` tries a new one, without those files"
    return replace(loop, hint=hint)


def _crash_loop_of_group(job: Job, head: Replica, view: ReplicaView, now_utc: float) -> Reason | None:
    is_steady = view.ready_since_utc is not None and now_utc - view.ready_since_utc >= STEADY_SECONDS
    if head.retries < CRASH_LOOP_RUNS or is_steady or (last := head.last_failure) is None:
        return None
    return replace(crash_looping(f"{job.name}.{head.index}", short_runs=head.retries, last=last), hint=last.hint)


def _successor(
    job: Job,
    replica: Replica,
    statuses: Mapping[AttemptId, ReplicaStatus],
    waiting_reasons: WaitingReasons,
    node_names: Mapping[NodeId, str],
) -> Successor | None:
    own = replica.assignment
    if job.rollout is None or own is None or own.revision == job.revision or replica.outcome is not None:
        return None
    newer = next(
        (instance for instance in replica.others if instance.revision == job.revision and not instance.withdrawn), None
    )
    if newer is None:
        if (old := statuses.get(own.id)) is not None and old.next_pull:
            pulling = with_hint(PULLING.reason(old.next_pull), job.name)
            return Successor(revision=job.revision, state="waiting", reason=pulling)
        if own.withdrawn is not None or job.head_of(replica.index) not in job.rollout.moving:
            return None
        why = with_hint(_reason_to_wait(job, replica, waiting_reasons, node_names), job.name)
        return Successor(revision=job.revision, state="waiting", reason=why)
    node = node_names.get(newer.node, newer.node)
    status = statuses.get(newer.id)
    if status is None or status.state == "waiting":
        return Successor(revision=job.revision, state="assigned", reason=None, node=node)
    reason = _reason_of(ReplicaView(index=replica.index, state=status.state, reason=None, node=node), status)
    reason = with_hint(reason, job.name) if reason is not None else None
    return Successor(revision=job.revision, state=status.state, reason=reason, node=node)


def _with_status(view: ReplicaView, status: ReplicaStatus) -> ReplicaView:
    return replace(
        view,
        endpoint=status.endpoint if status.state == "ready" else None,
        run=status.run,
        pid=status.pid,
        restarts=status.restarts,
        last_exit=status.last_exit,
        started_at_utc=status.started_at_utc,
        ready_since_utc=status.ready_since_utc if status.state == "ready" else None,
        next_start_at_utc=status.next_start_at_utc if status.state == "backing_off" else None,
        warning=status.warning,
        check=status.check,
        kill_at_utc=status.kill_at_utc,
    )


def _ended(view: ReplicaView, spec: JobSpec, replica: Replica, status: ReplicaStatus | None) -> ReplicaView:
    outcome = replica.outcome
    assert outcome is not None
    ended = replace(
        view,
        state="ended",
        reason=reason_of_outcome(spec, outcome),
        endpoint=None,
        pid=None,
        next_start_at_utc=None,
        ready_since_utc=None,
        restarts=outcome.restarts,
        last_exit=outcome.exit or view.last_exit,
        run=outcome.exit.run if outcome.exit is not None else view.run,
        started_at_utc=_started_at_utc(outcome.exit) or view.started_at_utc,
    )
    if replica.assignment is None:
        return ended
    # The outcome is known, but the node has not released the replica's resources yet.
    reported = status.reason if status is not None and status.reason is not None else outcome.reason
    return replace(ended, state="stopping", reason=reported, pid=view.pid)


def _unhealthy_device(spec: JobSpec, view: ReplicaView, node: Node) -> Reason | None:
    """Return a warning if one of the replica's GPUs is unhealthy. The replica may be unaffected, so it is not ended."""
    held = {share.uuid for share in view.devices}
    unhealthy = [device for device in node.capabilities.accelerators if device.uuid in held and device.unhealthy]
    if not unhealthy:
        return None
    first = unhealthy[0]
    more = len(unhealthy) - 1
    others = f" (as {'is' if more == 1 else 'are'} {more} more of its GPUs)" if more else ""
    stays = first.fault and spec.on_gpu_fault == "keep"
    if spec.kind == "service" and first.fault and not stays:
        remedy = "the replica moves once another GPU is free, and stops here when it is ready there"
    elif spec.kind == "service":
        remedy = "`gpulayer job restart JOB` moves the replica once another GPU is free"
    else:
        remedy = "if the job is stuck, cancel and resubmit it to get another GPU"
    return DEVICE_UNHEALTHY.reason(
        f"{first.label} is unhealthy{others}: {first.unhealthy}"
        + ("; the replica stays (--on-gpu-fault keep)" if stays else ""),
        hint=f"{remedy}; run `gpulayer resources detect` on {node.name} to diagnose the GPU",
    )


def _shared_device(view: ReplicaView, node: Node) -> Reason | None:
    """Return a warning if a foreign process uses one of a running replica's GPUs."""
    if view.pid is None:
        return None
    held = {share.uuid for share in view.devices}
    for device in node.capabilities.accelerators:
        # A smaller foreign share is one that another daemon has properly locked.
        if device.uuid in held and device.foreign_milli == MILLI:
            return gpu_shared(device.label, device.foreign)
    return None


def _started_at_utc(exit: Exit | None) -> float | None:
    """Return the start time of the run that ended with `exit`, or None if unknown."""
    return exit.ended_at_utc - exit.uptime_seconds if exit is not None and exit.ended_at_utc else None


def reason_of_outcome(spec: JobSpec, outcome: Outcome) -> Reason | None:
    """Return the outcome's reason, or None for a batch that succeeded without leaving processes behind."""
    is_as_wished = spec.kind == "batch" and outcome.result == "succeeded" and outcome.reason.code == EXIT_ZERO.code
    return None if is_as_wished else outcome.reason


def _reason_to_wait(job: Job, replica: Replica, reasons: WaitingReasons, node_names: Mapping[NodeId, str]) -> Reason:
    found = reason_not_queued(job, replica) or reasons(replica.index)
    if NO_CAPACITY.matches(found) and replica.preempted_by and replica.assignment is None:
        return replace(found, text=f"{found.text}; last preempted by {replica.preempted_by}")
    if NO_CAPACITY.matches(found) and job.scaling.is_waking:
        return _reason_of_waking(job, found)
    if found is not None:
        return found
    left = job.queueing.blocking_instance(replica)
    if left is None and job.tasks is not None:
        return QUEUED.reason("waiting for its turn in the array", hint="see `gpulayer job status JOB`")
    if left is None:
        return QUEUED.reason("queued for placement")
    node = node_names.get(left.node, left.node)
    index = left.replica.index
    why = f"the replicas of {job.name} start together" if job.starts_together else "only one instance may run at a time"
    why = "the ranks of a group start together" if job.spec.has_groups else why
    what = f"attempt {left.attempt}" if index == replica.index else f"replica {index}"
    gone = f"{what} has stopped on {node}" if left.withdrawn is not None else f"{what} has moved to {node}"
    if job.spec.has_groups and GANG_RESTART.matches(left.withdrawn):
        return QUEUED.reason(f"waiting until {gone}; {left.withdrawn.text}", hint=left.withdrawn.hint)
    text = f"waiting until {gone}: {why}"
    return QUEUED.reason(text, hint=f"if this persists, check {node}")


def _reason_of_waking(job: Job, lack: Reason) -> Reason:
    """Explain why a service that a request has woken from zero replicas still has no capacity."""
    if (failed := reason_of_failed_start(job)) is not None:
        at_utc = backoff_ends_utc(job)
        pause = f"no other model yields to it before {format_time(at_utc, seen_from_utc=at_utc)}"
        return replace(failed, code=lack.code, text=f"{failed.text}; {pause}; {lack.text}")
    hint = f"`gpulayer job explain {job.name}` shows which jobs are in its way, and until when"
    return replace(lack, hint=hint)


def _reason_of(view: ReplicaView, status: ReplicaStatus) -> Reason | None:
    if status.state == "ready" or status.reason is not None:
        return status.reason
    match status.state:
        case "stopping":
            return CANCELLED.reason("stopping")
        case "backing_off" if status.last_exit is not None:
            return _reason_of_exit(status.last_exit)
        case "ended" if status.last_exit is not None:
            return _reason_of_exit(status.last_exit)
        case "unready":
            return NOT_LISTENING.reason(_not_listening(status))
        case "starting" if status.run:
            pid = f", pid {status.pid}" if status.pid is not None else ""
            return STARTING.reason(f"run {status.run} started on {view.node}{pid}")
        case _:
            return STARTING.reason(f"about to start on {view.node}")


def _not_listening(status: ReplicaStatus) -> str:
    return f"not listening on port {status.port}" if status.port is not None else "no longer ready"


def _reason_of_exit(exit: Exit) -> Reason:
    if exit.oom_peak_mib is not None and not exit.succeeded:
        peak = f" (peak {format_size(exit.oom_peak_mib)})" if exit.oom_peak_mib else ""
        return OUT_OF_MEMORY.reason(f"out of memory{peak}")
    if exit.code is not None:
        return Reason(code=EXIT_ZERO.code if exit.code == 0 else EXIT_NONZERO.code, text=f"exit code {exit.code}")
    if exit.signal is not None:
        return SIGNAL.reason(f"killed by signal {exit.signal_text}")
    return SUPERVISOR_KILLED.reason("exit status unknown")


def why_restarted(status: ReplicaStatus) -> Reason | None:
    """Return why an attempt's last run ended or failed to start, or None if the program was not at fault."""
    if status.state == "backing_off" and status.reason is not None:
        return None if status.reason.code in _NOT_THE_PROGRAMS_FAULT else status.reason
    if status.last_exit is None or not status.restarts or not status.last_exit.is_own_fault:
        return None
    if status.last_exit.ended_by == "stop:unhealthy":
        return UNHEALTHY.reason("the health check kept failing")
    return _reason_of_exit(status.last_exit)


def reason_of_failed_start(job: Job) -> Reason | None:
    if (failed := job.scaling.failed_start) is None or job.stopping is not None:
        return None
    return last_starts_failed(job.name, count=failed.count, last=failed.reason)
