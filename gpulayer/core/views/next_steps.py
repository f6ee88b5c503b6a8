"""Describe what happens to a replica next, without a user's action.

Each state has a usual next step. A reason that leads elsewhere declares its own, in model/reasons.
"""

import math
from collections.abc import Iterable, Mapping
from typing import assert_never

from gpulayer.core.replica.reasons import restarts_used
from gpulayer.core.views.status_types import (
    ReplicaView,
)
from gpulayer.model.ids import AttemptId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.replicas.replica import (
    Assignment,
    ReplicaStatus,
)
from gpulayer.model.nodes.node_view import NodeState
from gpulayer.model.reasons.catalog import kind_of
from gpulayer.model.reasons.checkpoints import SAVING
from gpulayer.model.reasons.kind import Situation
from gpulayer.model.state.cluster import Job
from gpulayer.model.state.replicas import Replica
from gpulayer.model.units import format_duration


def next_step(
    job: Job, replica: Replica, view: ReplicaView, statuses: Mapping[AttemptId, ReplicaStatus], now_utc: float
) -> str:
    """Describe what happens to the replica next, apart from an update."""
    is_recalled = replica.assignment is not None and replica.assignment.recalled is not None
    if is_recalled and view.state == "assigned":
        return f"rescheduled once {view.node} confirms that it has not started it"
    spec = job.spec_of(view.revision)
    step = _step_of_reason(spec, replica, view, now_utc)
    has_exited = replica.outcome is not None and replica.outcome.exit is not None
    if not step and has_exited and view.state == "stopping":
        return f"ends when {view.node} has released its resources"
    step = step or _step_of_state(spec, view, now_utc)
    if view.state == "waiting" and (kill_at_utc := _last_kill_at_utc(replica.others, statuses)):
        reasons = (statuses[instance.id].reason for instance in replica.others if instance.id in statuses)
        doing = "saving its checkpoint" if any(map(SAVING.matches, reasons)) else "stopping"
        return f"its previous instance is {doing}, and is killed {_time_left(kill_at_utc, now_utc)}; {step}"
    return step


def _last_kill_at_utc(instances: Iterable[Assignment], statuses: Mapping[AttemptId, ReplicaStatus]) -> float | None:
    """Return the latest time at which one of the instances gets SIGKILL, or None if no node has reported one."""
    reports = (statuses[instance.id] for instance in instances if instance.id in statuses)
    return max((report.kill_at_utc for report in reports if report.kill_at_utc), default=None)


def next_of_unreached(spec: JobSpec, node: str, state: NodeState) -> str:
    """Describe when a replica on an unreachable node will stop."""
    back = f"the daemon on {node} is back" if state == "unsupervised" else f"{node} is back"
    if spec.stop_after_seconds is None:
        return f"stops when {back}"
    return f"stops after --stop-after {format_duration(spec.stop_after_seconds)}, or when {back}"


def _time_left(until_utc: float, now_utc: float) -> str:
    return f"within {format_duration(math.ceil(until_utc - now_utc))}" if until_utc > now_utc else "now"


def _step_of_reason(spec: JobSpec, replica: Replica, view: ReplicaView, now_utc: float) -> str:
    if view.reason is None:
        return ""
    situation = Situation(
        node=view.node, stop_signal=spec.stop_signal, retry_at_utc=replica.retry_at_utc, now_utc=now_utc
    )
    return kind_of(view.reason.code).next_step(view.state, situation)


def _step_of_state(spec: JobSpec, view: ReplicaView, now_utc: float) -> str:
    match view.state:
        case "waiting":
            return "starts when capacity is free"
        case "assigned":
            return f"starts on {view.node}"
        case "starting" | "ready" if spec.kind == "batch":
            return "runs to completion"
        case "starting":
            return _when_ready(spec, view)
        case "unready":
            return _when_listed_again(spec, view)
        case "backing_off":
            delay = (view.next_start_at_utc or now_utc) - now_utc
            when = f"in {math.ceil(delay)} s" if delay > 0 else "now"
            return f"restarts {when}{restarts_used(view.restarts, spec.max_restarts)}"
        case "stopping":
            return _when_killed(spec, view, now_utc)
        case "ready" | "ended":
            return ""
        case _:
            assert_never(view.state)


def _when_ready(spec: JobSpec, view: ReplicaView) -> str:
    # In a group, only the head is checked.
    is_checked = (spec.port or spec.check is not None) and not view.rank
    if not is_checked:
        return "ready after running for 1 s"
    condition = "it listens on $HOST:$PORT" if spec.check is None else "its health check passes"
    if spec.start_timeout_seconds is None:
        return f"ready when {condition}"
    return f"ready when {condition}; fails as never_ready after {format_duration(spec.start_timeout_seconds)}"


def _when_listed_again(spec: JobSpec, view: ReplicaView) -> str:
    if view.check is not None and view.check.restart_due:
        return "restarts when no other replica is recovering from a restart"
    if spec.check is None:
        return "listed again when it accepts a connection"
    restart = f"; restarts after {spec.check.restart_after} failures" if spec.check.restart_after else ""
    return f"listed again when its health check passes{restart}"


def _when_killed(spec: JobSpec, view: ReplicaView, now_utc: float) -> str:
    if view.kill_at_utc is not None:
        return f"killed {_time_left(view.kill_at_utc, now_utc)} if still running"
    grace = format_duration(spec.stop_grace_seconds)
    if spec.pre_stop is None:
        return f"killed if still running {grace} after SIG{spec.stop_signal}"
    most = format_duration(spec.pre_stop_timeout_seconds)
    return f"gets SIG{spec.stop_signal} after its pre-stop command (at most {most}), and SIGKILL {grace} later"
