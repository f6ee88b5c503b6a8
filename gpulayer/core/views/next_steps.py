"""Describe what happens to a replica next, without a user's action."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping

from gpulayer.core.replica.reasons import restarts_used
from gpulayer.core.views.batches import (
    next_while_waiting,
)
from gpulayer.core.views.status_types import (
    ReplicaView,
    is_setting_up,
)
from gpulayer.model.ids import AttemptId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.replica import (
    Assignment,
    ReplicaStatus,
)
from gpulayer.model.nodes.inventory import CONFIRM_SECONDS
from gpulayer.model.nodes.node_view import NodeState
from gpulayer.model.state.cluster import Job, Replica
from gpulayer.model.units import format_duration


def next_step(
    job: Job, replica: Replica, view: ReplicaView, statuses: Mapping[AttemptId, ReplicaStatus], now_utc: float
) -> str:
    """Describe what happens to the replica next, apart from an update."""
    is_recalled = replica.assignment is not None and replica.assignment.recalled is not None
    if is_recalled and view.state == "assigned":
        return f"rescheduled once {view.node} confirms that it has not started it"
    step = next_while_waiting(replica, view.reason, now_utc) or _next(job.spec_of(view.revision), view, now_utc)
    if view.state == "waiting" and (kill_at_utc := _last_kill_at_utc(replica.others, statuses)):
        reasons = (statuses[instance.id].reason for instance in replica.others if instance.id in statuses)
        doing = "saving its checkpoint" if any(reason and reason.code == "saving" for reason in reasons) else "stopping"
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


def _next(spec: JobSpec, view: ReplicaView, now_utc: float) -> str:
    match view.state:
        case "waiting" if view.reason is not None and view.reason.code == "never_fits":
            return "starts when a node meets its requirements"
        case "waiting" if view.reason is not None and view.reason.code == "quota":
            return "starts when its owner's quota has room"
        case "waiting" | "unready" if view.reason is not None and view.reason.code in ("awaits_host", "node_drained"):
            return "starts again with its files when its host is back"
        case "waiting":
            return "starts when capacity is free"
        case "assigned":
            return f"starts on {view.node}"
        case "starting" if view.reason is not None and view.reason.code == "pulling":
            return "starts when the image has been pulled"
        case "starting" if view.reason is not None and view.reason.code == "fetching":
            return "starts when its files have arrived"
        case "starting" if view.reason is not None and view.reason.code == "restoring":
            return "starts when its checkpoint has arrived"
        case "starting" if view.reason is not None and view.reason.code == "waiting_for_ranks":
            return "starts with the other ranks"
        case "starting" if is_setting_up(view):
            return "starts its command when the setup has succeeded"
        case "starting" if spec.kind == "batch":
            return "runs to completion"
        case "starting" if spec.kind == "service" and (spec.port or spec.check is not None) and not view.rank:
            limit = spec.start_timeout_seconds
            until = f"; fails as never_ready after {format_duration(limit)}" if limit is not None else ""
            condition = "it listens on $HOST:$PORT" if spec.check is None else "its health check passes"
            return f"ready when {condition}{until}"
        case "starting":
            return "ready after running for 1 s"
        case "unready" if view.reason is not None and view.reason.code == "node_shut_down":
            return f"starts again with its files when {view.node} is back"
        case "unready" if view.reason is not None and view.reason.code == "held":
            return "starts again when it is released"
        case "unready" if view.reason is not None and view.reason.code == "waiting_for_ranks":
            return "listed when every rank of its group runs"
        case "unready" if view.check is not None and view.check.restart_due:
            return "restarts when no other replica is recovering from a restart"
        case "unready" if spec.check is not None:
            restart = f"; restarts after {spec.check.restart_after} failures" if spec.check.restart_after else ""
            return f"listed again when its health check passes{restart}"
        case "unready":
            return "listed again when it accepts a connection"
        case "backing_off":
            delay = (view.next_start_at_utc or now_utc) - now_utc
            when = f"in {math.ceil(delay)} s" if delay > 0 else "now"
            return f"restarts {when}{restarts_used(view.restarts, spec.max_restarts)}"
        case "stopping" if view.reason is not None and view.reason.code == "syncing":
            return "ends when its files are on disk"
        case "stopping" if view.reason is not None and view.reason.code == "devices_not_clear":
            return f"continues when its GPUs are confirmed free, within {format_duration(CONFIRM_SECONDS)}"
        case "stopping" if view.reason is not None and view.reason.code == "draining":
            return f"gets SIG{spec.stop_signal} when its connections have closed, or at the drain timeout"
        case "stopping" if view.kill_at_utc is not None:
            return f"killed {_time_left(view.kill_at_utc, now_utc)} if still running"
        case "stopping" if spec.pre_stop is not None:
            most = format_duration(spec.pre_stop_timeout_seconds)
            grace = format_duration(spec.stop_grace_seconds)
            return f"gets SIG{spec.stop_signal} after its pre-stop command (at most {most}), and SIGKILL {grace} later"
        case "stopping":
            return f"killed if still running {format_duration(spec.stop_grace_seconds)} after SIG{spec.stop_signal}"
        case "ready" if view.reason is not None and view.reason.code == "background_work":
            return "ends when those processes have exited, or have been idle for a minute"
        case "ready" if spec.kind == "batch":
            return "runs to completion"
        case _:
            return ""
