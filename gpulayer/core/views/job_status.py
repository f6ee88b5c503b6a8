"""What people see of a job: what was agreed joined with what nodes say, in the words of the states and their reasons.

Every state that is not a good one has a reason, and where something happens by itself, a sentence that says what (P9).
Pure: the caller brings the statuses, the reasons for waiting (placement.plan.waiting_reasons) and the time.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Literal, TypeAlias

from msgspec import Struct
from msgspec.structs import replace

from gpulayer.core.views.hints import with_hint
from gpulayer.model.check import CheckStatus
from gpulayer.model.cluster import Job, Replica, Rollout
from gpulayer.model.ids import AttemptId, JobId, NodeId
from gpulayer.model.inventory import CONFIRM_SECONDS
from gpulayer.model.job import JobSpec
from gpulayer.model.node import Node
from gpulayer.model.node_view import NodeSeen, NodeState
from gpulayer.model.replica import (
    CAUSES_OF_THE_HOST,
    CRASH_LOOP_RUNS,
    STEADY_SECONDS,
    DeviceShare,
    Endpoint,
    Exit,
    Outcome,
    Reason,
    ReplicaState,
    ReplicaStatus,
)
from gpulayer.model.units import format_duration

JobState: TypeAlias = Literal[
    "waiting", "starting", "running", "degraded", "updating", "stopping", "succeeded", "failed", "cancelled", "lost"
]
JOB_STATES: tuple[JobState, ...] = (
    "waiting",
    "starting",
    "running",
    "degraded",
    "updating",
    "stopping",
    "succeeded",
    "failed",
    "cancelled",
    "lost",
)
_CODE_OF_NODE: Mapping[NodeState, str] = {
    "suspect": "node_suspect",
    "unsupervised": "node_unsupervised",
    "silent": "node_silent",
}
# Why a run has ended, or could not begin, that are its host's, its node's or a person's doing.
_SAYS_NOTHING_OF_THE_PROGRAM = (*CAUSES_OF_THE_HOST, "interrupted", "restart_requested", "no_current_orders")
WaitingReasons: TypeAlias = Callable[[int], Reason | None] | Mapping[tuple[JobId, int], Reason]


class Successor(Struct, frozen=True, kw_only=True):
    """The copy of a newer revision that takes over from one that serves still."""

    revision: int
    state: ReplicaState
    reason: Reason | None
    node: str = ""
    """Empty while it has no place."""


class ReplicaView(Struct, frozen=True, kw_only=True):
    index: int
    state: ReplicaState
    reason: Reason | None
    """Always there unless it is ready, or a batch that succeeded."""
    next: str = ""
    """What happens next by itself, as a sentence; empty when nothing does."""
    node: str = ""
    """The node's name: where it is, or after its end where it was."""
    node_id: NodeId | None = None
    """Also of one that waits, where it was last: its logs are there."""
    endpoint: Endpoint | None = None
    attempt: int = 0
    run: int = 0
    pid: int | None = None
    restarts: int = 0
    last_exit: Exit | None = None
    started_at_utc: float | None = None
    ready_since_utc: float | None = None
    next_start_at_utc: float | None = None
    warning: Reason | None = None
    devices: tuple[DeviceShare, ...] = ()
    is_verified: bool = True
    """Whether its node is there to say that all this still is so."""
    revision: int = 0
    """Of what runs; 0: nothing has a place."""
    successor: Successor | None = None
    is_surplus: bool = False
    """Scaled away, and not gone yet: it is none of the job's any more, and holds its place still."""
    check: CheckStatus | None = None
    crash_loop: Reason | None = None
    """Set while its runs keep ending early."""


class RolledBack(Struct, frozen=True, kw_only=True):
    """The newest revision before this one has failed, and the job went back by itself."""

    revision: int
    reason: Reason


class JobView(Struct, frozen=True, kw_only=True):
    id: JobId
    name: str
    kind: Literal["service", "batch"]
    revision: int
    state: JobState
    reason: Reason | None
    """Always there unless it is running, or a batch that succeeded."""
    replicas: tuple[ReplicaView, ...]
    restarts: int
    submitted_at_utc: float
    ended_at_utc: float | None = None
    rollout: Rollout | None = None
    rolled_back: RolledBack | None = None

    @property
    def ready(self) -> int:
        return sum(replica.state == "ready" for replica in self.replicas)

    @property
    def crash_loop(self) -> Reason | None:
        """The reason of the first replica that is crash-looping."""
        return next((replica.crash_loop for replica in self.replicas if replica.crash_loop is not None), None)

    @property
    def warning(self) -> Reason | None:
        """Of the first replica that has one: it runs, and something about that is not well."""
        return self.crash_loop or next(
            (replica.warning for replica in self.replicas if replica.warning is not None), None
        )


def job_view(
    job: Job,
    statuses: Mapping[AttemptId, ReplicaStatus],
    waiting_reasons: WaitingReasons,
    *,
    node_names: Mapping[NodeId, str],
    nodes: Mapping[NodeId, Node] = MappingProxyType({}),
    seen: Mapping[NodeId, NodeSeen] = MappingProxyType({}),
    now_utc: float,
) -> JobView:
    """`node_names` may lack nodes (their id is shown); `waiting_reasons` may lack replicas (they are queued); `nodes`
    are as they are seen now, and `seen` says which of them are there at all."""
    replicas = tuple(
        _away(
            _replica_view(job, replica, statuses, waiting_reasons, node_names, nodes, now_utc),
            job,
            replica,
            seen,
            now_utc,
        )
        for replica in map(_as_shown, job.replicas)
        if replica is not None
    )
    wanted = tuple(view for view in replicas if not view.is_surplus)
    state = _job_state(job, wanted)
    reason = _job_reason(job, state, wanted)
    return JobView(
        id=job.id,
        name=job.name,
        kind=job.spec.kind,
        revision=job.revision,
        state=state,
        reason=with_hint(reason, job.name) if reason is not None else None,
        replicas=replicas,
        restarts=sum(replica.restarts for replica in replicas),
        submitted_at_utc=job.submitted_at_utc,
        ended_at_utc=job.ended_at_utc,
        rollout=job.rollout if job.stopping is None else None,
        rolled_back=_rolled_back(job),
    )


def _rolled_back(job: Job) -> RolledBack | None:
    last = job.past[-1] if job.past else None
    if last is None or last.failed is None:
        return None
    return RolledBack(revision=last.number, reason=last.failed)


# --- one replica --------------------------------------------------------------------------------------------------


def _as_shown(replica: Replica) -> Replica | None:
    """Of one that was scaled away what is left of it, as long as something is."""
    if not replica.retired:
        return replica
    return replace(replica, assignment=replica.others[-1], outcome=None) if replica.others else None


def _replica_view(
    job: Job,
    replica: Replica,
    statuses: Mapping[AttemptId, ReplicaStatus],
    waiting_reasons: WaitingReasons,
    node_names: Mapping[NodeId, str],
    nodes: Mapping[NodeId, Node],
    now_utc: float,
) -> ReplicaView:
    assignment = replica.assignment
    status = statuses.get(assignment.id) if assignment is not None else None
    node_id = assignment.node if assignment is not None else replica.last_node
    base = ReplicaView(
        index=replica.index,
        state="waiting",
        reason=None,
        node=node_names.get(node_id, node_id) if node_id is not None else "",
        node_id=node_id,
        attempt=replica.current_attempt,
        devices=assignment.devices if assignment is not None else (),
        revision=assignment.revision if assignment is not None else 0,
        is_surplus=replica.retired,
    )
    if status is not None:
        base = _with_status(base, status)
    if replica.outcome is not None:
        view = _ended(base, job.spec, replica, status)
    elif assignment is None:
        view = replace(base, node="", reason=_reason_to_wait(job, replica, waiting_reasons, node_names))
    elif status is None:
        not_reported = Reason(code="starting", text=f"{base.node} has not reported it yet")
        view = replace(base, state="assigned", reason=assignment.recalled or not_reported)
    else:
        state: ReplicaState = "assigned" if status.state == "waiting" else status.state
        view = replace(base, state=state, reason=_reason_of(base, status))
    if replica.outcome is None and assignment is not None and assignment.withdrawn is not None:
        # What its node said last may be older than the order to stop.
        said = status.reason if status is not None and status.state == "stopping" else None
        view = replace(view, state="stopping", reason=said or assignment.withdrawn, endpoint=None)
    elif replica.outcome is None and assignment is not None and assignment.node in nodes:
        view = replace(view, warning=_unhealthy_device(job.spec, view, nodes[assignment.node]) or view.warning)
    if replica.outcome is None and assignment is not None and assignment.withdrawn is None and status is not None:
        crash_loop = _crash_loop(job, assignment.carried_restarts > 0, status, now_utc)
        view = replace(view, crash_loop=crash_loop, warning=view.warning or crash_loop)
    if assignment is not None and assignment.recalled is not None and view.state == "assigned":
        view = replace(view, next=f"placed again as soon as {base.node} says that it has not begun with it")
    else:
        view = replace(view, next=_next(job.spec_of(view.revision), view, now_utc))
    successor = _successor(job, replica, statuses, waiting_reasons, node_names)
    if successor is not None:
        where = f"is {successor.state.replace('_', ' ')} on {successor.node}" if successor.node else "waits for a place"
        then = f"revision {successor.revision} {where}, and takes over when it is ready"
        view = replace(view, successor=successor, next=then if view.state == "ready" else view.next)
    return replace(
        view,
        reason=with_hint(view.reason, job.name) if view.reason is not None else None,
        warning=with_hint(view.warning, job.name) if view.warning is not None else None,
    )


def _crash_loop(job: Job, was_moved: bool, status: ReplicaStatus, now_utc: float) -> Reason | None:
    """A replica that was moved for failing is still crash-looping if its first run on the new node ends early."""
    runs = status.streaks.short_runs
    is_steady = status.ready_since_utc is not None and now_utc - status.ready_since_utc >= STEADY_SECONDS
    if runs < (1 if was_moved else CRASH_LOOP_RUNS) or is_steady:
        return None
    what = "it was moved and failed again" if runs < CRASH_LOOP_RUNS else f"{runs} runs in a row ended early"
    last = why_restarted(status)
    text = f"{job.name}.{status.attempt.replica.index} is crash-looping: {what}"
    return with_hint(Reason(code="crash_loop", text=text if last is None else f"{text} (last: {last.text})"), job.name)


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
    newer = next((copy for copy in replica.others if copy.revision == job.revision and not copy.withdrawn), None)
    if newer is None:
        if own.withdrawn is not None or replica.index not in job.rollout.moving:
            return None
        why = with_hint(_reason_to_wait(job, replica, waiting_reasons, node_names), job.name)
        return Successor(revision=job.revision, state="waiting", reason=why)
    node, status = node_names.get(newer.node, newer.node), statuses.get(newer.id)
    if status is None or status.state == "waiting":
        return Successor(revision=job.revision, state="assigned", reason=None, node=node)
    reason = _reason_of(ReplicaView(index=replica.index, state=status.state, reason=None, node=node), status)
    reason = with_hint(reason, job.name) if reason is not None else None
    return Successor(revision=job.revision, state=status.state, reason=reason, node=node)


def _away(
    view: ReplicaView, job: Job, replica: Replica, seen: Mapping[NodeId, NodeSeen], now_utc: float
) -> ReplicaView:
    """With the warning that its node is not there to look after it. What was said of it last is shown all the same: it
    goes on without its daemon, and mostly also without its host's network."""
    node = seen.get(replica.assignment.node) if replica.assignment is not None else None
    if node is None:
        return view
    code = _CODE_OF_NODE.get(node.state)
    if code is None:
        return replace(view, is_verified=node.is_verified)
    hint = _hint_without_retries(job.spec, replica, now_utc) if node.state == "silent" else ""
    warning = Reason(code=code, text=f"{view.node}, where it is, is {node.state}: {node.reason}", hint=hint)
    if view.state == "assigned" and view.reason is not None and view.reason.code == "starting":
        # That it begins is what was hoped for: nothing was ever heard of it.
        view = replace(view, reason=with_hint(warning, job.name))
    if view.state == "stopping" and node.state != "suspect":
        view = replace(view, next=_next_of_unreached(job.spec, view.node, node.state))
    return replace(view, is_verified=node.is_verified, warning=with_hint(warning, job.name))


def _hint_without_retries(spec: JobSpec, replica: Replica, now_utc: float) -> str:
    """For one that will not be placed again when its node is given up; else empty."""
    if replica.losses_at(now_utc) < spec.retry_max_attempts:
        return ""
    return (
        "see to its host and its network at once: it has no retries left, and ends as lost when the node is given up; "
        "submit with --retry-max-attempts what may begin anew"
    )


def _next_of_unreached(spec: JobSpec, node: str, state: NodeState) -> str:
    """Of one that is to stop where nobody can be told so."""
    back = f"the daemon of {node} is back" if state == "unsupervised" else f"{node} is back"
    if spec.stop_after_seconds is None:
        return f"ends when {back}"
    return f"ends by itself (--stop-after {format_duration(spec.stop_after_seconds)}), or when {back}"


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
    )


def _ended(view: ReplicaView, spec: JobSpec, replica: Replica, status: ReplicaStatus | None) -> ReplicaView:
    outcome = replica.outcome
    assert outcome is not None
    ended = replace(
        view,
        state="ended",
        reason=_reason_of_outcome(spec, outcome),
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
    # Its end is known, but a process of it is left, or was when its node last said something: it still holds its place.
    said = status.reason if status is not None and status.reason is not None else outcome.reason
    return replace(ended, state="stopping", reason=said, pid=view.pid)


def _unhealthy_device(spec: JobSpec, view: ReplicaView, node: Node) -> Reason | None:
    """The warning that what it runs on has failed. That is no reason to end it: it may not have noticed."""
    held = {share.uuid for share in view.devices}
    unwell = [device for device in node.capabilities.accelerators if device.uuid in held and device.unhealthy]
    if not unwell:
        return None
    first, more = unwell[0], len(unwell) - 1
    others = f" (and {more} more of its GPUs {'is' if more == 1 else 'are'})" if more else ""
    stays = first.fault and spec.on_gpu_fault == "keep"
    if spec.kind == "service" and first.fault and not stays:
        remedy = "nothing: it is started on another GPU as soon as one is free, and stopped here when it is ready there"
    elif spec.kind == "service":
        remedy = "`gpulayer job restart JOB` moves it to another GPU, as soon as one is free"
    else:
        remedy = "if it does not go on, cancel it and submit it again: it gets another GPU"
    return Reason(
        code="device_unhealthy",
        text=f"{first.label}, which it holds, is unhealthy{others}: {first.unhealthy}"
        + ("; it is left there (--on-gpu-fault keep)" if stays else ""),
        hint=f"{remedy}; `gpulayer resources detect` on {node.name} says what to do about this one",
    )


def _started_at_utc(exit: Exit | None) -> float | None:
    """When the run began that ended so; None where nobody knows."""
    return exit.ended_at_utc - exit.uptime_seconds if exit is not None and exit.ended_at_utc else None


def _reason_of_outcome(spec: JobSpec, outcome: Outcome) -> Reason | None:
    """A batch that did what it was to do needs no words; one that left processes behind does."""
    is_as_wished = spec.kind == "batch" and outcome.result == "succeeded" and outcome.reason.code == "exit_zero"
    return None if is_as_wished else outcome.reason


def _reason_to_wait(job: Job, replica: Replica, reasons: WaitingReasons, node_names: Mapping[NodeId, str]) -> Reason:
    found = reasons.get((job.id, replica.index)) if isinstance(reasons, Mapping) else reasons(replica.index)
    if found is not None:
        return found
    left = job.in_the_way_of(replica)
    if left is None:
        return Reason(code="queued", text="waits for its turn to be placed")
    node, index = node_names.get(left.node, left.node), left.replica.index
    why = f"the replicas of {job.name} start together" if job.starts_together else "it may not run twice at a time"
    what = f"attempt {left.attempt}" if index == replica.index else f"replica {index}"
    gone = f"nothing of {what} is left on {node}" if left.withdrawn is not None else f"{what} has moved to {node}"
    text = f"waits until {gone}: {why}"
    return Reason(code="queued", text=text, hint=f"nothing, unless it lasts: then see to {node}")


def _reason_of(view: ReplicaView, status: ReplicaStatus) -> Reason | None:
    if status.state == "ready" or status.reason is not None:
        return status.reason
    match status.state:
        case "stopping":
            return Reason(code="cancelled", text="is being stopped")
        case "backing_off" if status.last_exit is not None:
            return _reason_of_exit(status.last_exit)
        case "ended" if status.last_exit is not None:
            return _reason_of_exit(status.last_exit)
        case "unready":
            return Reason(code="not_listening", text=_not_listening(status))
        case "starting" if status.run:
            pid = f", pid {status.pid}" if status.pid is not None else ""
            return Reason(code="starting", text=f"run {status.run} was started on {view.node}{pid}")
        case _:
            return Reason(code="starting", text=f"{view.node} is about to start it")


def _not_listening(status: ReplicaStatus) -> str:
    return f"does not listen on port {status.port}" if status.port is not None else "is not ready any more"


def _reason_of_exit(exit: Exit) -> Reason:
    if exit.code is not None:
        return Reason(code="exit_zero" if exit.code == 0 else "exit_nonzero", text=f"exit code {exit.code}")
    if exit.signal is not None:
        return Reason(code="signal", text=f"ended by signal {exit.signal_text}")
    return Reason(code="supervisor_killed", text="how it ended is unknown")


def why_restarted(status: ReplicaStatus) -> Reason | None:
    """Why the last run of an attempt ended, or could not begin, where that speaks against what it runs; else None."""
    if status.state == "backing_off" and status.reason is not None:
        if status.reason.code in _SAYS_NOTHING_OF_THE_PROGRAM:
            return None
        # Without what follows from it there.
        return replace(status.reason, text=status.reason.text.partition("; restarts in ")[0])
    if status.last_exit is None or not status.restarts or not status.last_exit.is_its_own:
        return None
    if status.last_exit.ended_by == "stop:unhealthy":
        return Reason(code="unhealthy", text="its health check kept failing")
    return _reason_of_exit(status.last_exit)


def _next(spec: JobSpec, view: ReplicaView, now_utc: float) -> str:
    match view.state:
        case "waiting" if view.reason is not None and view.reason.code == "never_fits":
            return "starts when a node has what it needs"
        case "waiting":
            return "starts as soon as there is room"
        case "assigned":
            return f"starts on {view.node}"
        case "starting" if spec.kind == "batch":
            return "runs to its end"
        case "starting" if spec.port or spec.check is not None:
            limit = spec.start_timeout_seconds
            until = f"; ended as never_ready after {format_duration(limit)}" if limit is not None else ""
            condition = "it listens on $HOST:$PORT" if spec.check is None else "its health check passes"
            return f"ready as soon as {condition}{until}"
        case "starting":
            return "ready when it has run for 1 s"
        case "unready" if view.check is not None and view.check.restart_due:
            return "restarted as soon as no other replica is recovering from a restart"
        case "unready" if spec.check is not None:
            restart = f"; restarted after {spec.check.restart_after} failures" if spec.check.restart_after else ""
            return f"listed again as soon as its health check passes{restart}"
        case "unready":
            return "listed again as soon as it takes a connection"
        case "backing_off" if view.next_start_at_utc is not None and view.next_start_at_utc > now_utc:
            return f"restarts in {math.ceil(view.next_start_at_utc - now_utc)} s"
        case "backing_off":
            return "restarts now"
        case "stopping" if view.reason is not None and view.reason.code == "devices_not_clear":
            return f"goes on when its GPUs are confirmed free, after {format_duration(CONFIRM_SECONDS)} at most"
        case "stopping":
            return (
                f"killed when it has not ended {format_duration(spec.stop_grace_seconds)} after SIG{spec.stop_signal}"
            )
        case "ready" if spec.kind == "batch":
            return "runs to its end"
        case _:
            return ""


# --- the job ------------------------------------------------------------------------------------------------------


def is_waiting(job: Job) -> bool:
    """Nothing of it has a place: what its state says, without a view of it."""
    return job.stopping is None and all(
        replica.assignment is None and replica.outcome is None for replica in job.wanted
    )


def _job_state(job: Job, replicas: tuple[ReplicaView, ...]) -> JobState:
    if job.outcome is not None:
        return job.outcome.result
    if job.stopping is not None:
        return "stopping"
    if job.rollout is not None:
        return "updating"
    if is_waiting(job):
        return "waiting"
    if job.spec.kind == "batch":
        return _batch_state(job, replicas)
    has_ended = any(replica.outcome is not None for replica in job.wanted)
    ready = sum(view.state == "ready" for view in replicas)
    if has_ended:
        return "degraded"
    if ready == len(replicas):
        return "running"
    is_failing = any(view.check is not None and view.check.stage == "unhealthy" for view in replicas)
    return "degraded" if ready or is_failing else "starting"


def _batch_state(job: Job, replicas: tuple[ReplicaView, ...]) -> JobState:
    """A batch is never awaited to be ready: it runs once every replica has been started."""
    if any(replica.outcome is not None and replica.outcome.result != "succeeded" for replica in job.replicas):
        return "degraded"
    return "running" if all(_has_started(view) for view in replicas) else "starting"


def _has_started(view: ReplicaView) -> bool:
    return view.state in ("ready", "unready", "stopping", "ended") or (
        view.state == "starting" and view.pid is not None
    )


def _job_reason(job: Job, state: JobState, replicas: tuple[ReplicaView, ...]) -> Reason | None:
    if job.outcome is not None:
        return _reason_of_outcome(job.spec, job.outcome)
    if job.stopping is not None:
        return job.stopping.reason
    if state == "running":
        return None
    if state == "updating":
        return _reason_of_update(job, replicas)
    worst = min((view for view in replicas if _is_in_the_way(job, view)), key=_urgency, default=None)
    if worst is None or worst.reason is None:
        return Reason(code="starting", text="its state is not reported yet")
    if len(replicas) == 1:
        return worst.reason
    told = f"{_ready_of(job, replicas)}; replica {worst.index}: {worst.reason.text or worst.reason.code}"
    return replace(worst.reason, text=told)


def _reason_of_update(job: Job, replicas: tuple[ReplicaView, ...]) -> Reason:
    done = sum(view.revision == job.revision and view.state == "ready" for view in replicas)
    what = f"{done} of {len(replicas)} replicas are of revision {job.revision}"
    # One that had to end first has no successor, but waits itself.
    next_ones = [view.successor or view for view in replicas if view.successor is not None or view.state != "ready"]
    held = next((each for each in next_ones if each.reason is not None), None)
    if held is None or held.reason is None:
        return Reason(code="updating", text=what)
    what += f"; the next one is {held.state.replace('_', ' ')}: {held.reason.text or held.reason.code}"
    hint = ""  # it goes on by itself
    missing = sum(view.state == "waiting" for view in replicas)
    has_old_ones = any(view.state != "waiting" and view.revision != job.revision for view in replicas)
    if held.reason.code == "never_fits":
        hint = f"{held.reason.hint}; `gpulayer job rollback JOB` goes back"
    elif held.reason.code == "no_capacity" and missing and has_old_ones:
        hint = (
            f"it goes on when there is room; `gpulayer job update JOB --renew --max-unavailable {missing + 1}` "
            "replaces the others also where one has to end before the next one starts"
        )
    return Reason(code="updating", text=what, hint=hint)


def _is_in_the_way(job: Job, view: ReplicaView) -> bool:
    if job.spec.kind == "batch":
        outcome = job.replicas[view.index].outcome
        return not _has_started(view) or (outcome is not None and outcome.result != "succeeded")
    return view.state != "ready"


def _urgency(view: ReplicaView) -> tuple[int, int]:
    """What went wrong says more than what is on its way; then by index."""
    order = ("ended", "backing_off", "unready", "stopping", "waiting", "starting", "assigned", "ready")
    return (order.index(view.state), view.index)


def _ready_of(job: Job, replicas: tuple[ReplicaView, ...]) -> str:
    if job.spec.kind == "batch":
        return f"{sum(map(_has_started, replicas))} of {len(replicas)} replicas started"
    return f"{sum(view.state == 'ready' for view in replicas)} of {len(replicas)} replicas ready"
