"""Derive an attempt's status, and the reports that it owes the leader."""

from __future__ import annotations

from typing import assert_never

from msgspec.structs import replace

from gpulayer.core.replica import messages as msg
from gpulayer.core.replica.drain import Drain
from gpulayer.core.replica.life_state import (
    BackingOff,
    Ended,
    Launching,
    Lifecycle,
    Process,
    Ready,
    Starting,
    Stopping,
    Unready,
    endpoint_of,
    restart_reason,
)
from gpulayer.model.jobs.check import CheckStatus
from gpulayer.model.jobs.replica import ReplicaStatus
from gpulayer.model.jobs.replica_state import ReplicaState
from gpulayer.model.reasons.batches import REPLICA_ENDED
from gpulayer.model.reasons.checkpoints import saving_before
from gpulayer.model.reasons.containers import PULLING
from gpulayer.model.reasons.exits import background_work, unkillable
from gpulayer.model.reasons.files import WRITING_RESULTS
from gpulayer.model.reasons.gpus import devices_not_clear
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.starts import SETTING_UP, STARTING
from gpulayer.model.units import NEVER


def owed(life: Lifecycle, *, outcome_known: bool, is_recalled: bool = False) -> msg.Owed | None:
    """Return the report that still has to be committed. core/agent/core.py repeats it until it is.

    `is_recalled` means that the leader believes the attempt has not started.
    """
    if not isinstance(life.phase, Ended):
        is_preparing = life.is_setup or (isinstance(life.phase, Launching) and not life.all_restarts)
        return msg.ReportAccepted(is_preparing=is_preparing) if is_recalled and not outcome_known else None
    if not outcome_known and life.phase.refused is not None:
        return life.phase.refused
    if not outcome_known and life.phase.outcome is not None:
        return msg.Report(outcome=life.phase.outcome, released=life.phase.gone)
    return msg.ReportReleased() if life.phase.gone else None


def is_worth_reporting(life: Lifecycle) -> bool:
    """Return whether the attempt has a process, a pending restart or an unrequested outcome to reconcile."""
    match life.phase:
        case Ended(outcome=outcome):
            return outcome is not None and outcome.result in ("succeeded", "failed")
        case Stopping(cancelled=cancelled):
            return not cancelled
        case Launching() | Starting() | Ready() | Unready() | BackingOff():
            return True
        case _:
            assert_never(life.phase)


def is_over(life: Lifecycle) -> bool:
    """Return whether the attempt has ended permanently and no process is left."""
    return isinstance(life.phase, Ended) and life.phase.gone


def status(life: Lifecycle) -> ReplicaStatus:
    """Return the attempt's published status. Every state except ready must have a reason (P9)."""
    state, reason, process = _state(life)
    phase = life.phase
    return ReplicaStatus(
        attempt=life.order.assignment.id,
        state=state,
        reason=reason,
        run=life.run,
        pid=process.pid if process is not None else None,
        port=process.port if process is not None and not life.spec.has_batch_ports else None,
        endpoint=endpoint_of(life),
        listener=life.listener,
        restarts=life.all_restarts,
        next_start_at_utc=phase.next_start_at_utc if isinstance(phase, BackingOff) else None,
        ready_since_utc=phase.since_utc if isinstance(phase, Ready) else None,
        started_at_utc=process.started_at_utc if process is not None else None,
        last_exit=life.last_exit,
        start_failed=life.start_failed,
        check=_check_status(life),
        streaks=life.streaks,
        next_pull=life.next_pull,
        kill_at_utc=_kill_at_utc(life),
        warning=life.exit_warning or life.run_warning or life.start_warning,
    )


def _kill_at_utc(life: Lifecycle) -> float | None:
    if not isinstance(life.phase, Stopping) or life.kill_at == NEVER or life.phase.process.pid is None:
        return None
    return life.phase.process.started_at_utc + (life.kill_at - life.phase.process.started)


def _check_status(life: Lifecycle) -> CheckStatus | None:
    if life.spec.check is None:
        return None
    timed_out = life.timed_out_check == life.spec.check
    return replace(life.health, start_timed_out=timed_out, revision=life.order.assignment.revision)


def _state(life: Lifecycle) -> tuple[ReplicaState, Reason | None, Process | None]:
    stuck = unkillable(life.unkillable) if life.unkillable else None
    if stuck is None and life.not_clear:
        stuck = devices_not_clear(life.not_clear)
    match life.phase:
        case Launching(cancelled=None, pull=pull) if pull:
            return "starting", PULLING.reason(pull), None
        case Launching(cancelled=None, delay=delay):
            return "starting", delay or STARTING.reason(f"starting run {life.run}"), None
        case Launching(cancelled=reason):
            return "stopping", reason, None
        case Starting() | Ready() | Unready() | Stopping() if life.syncing_run == life.run:
            return "stopping", WRITING_RESULTS, replace(life.phase.process, pid=None)
        case Starting(process=process, reason=reason):
            return "starting", reason, process
        case Ready(process=process) if life.background is not None and life.background.run == life.run:
            return "ready", background_work(life.background.names), process
        case Ready(process=process):
            return "ready", None, process
        case Unready(process=process, reason=reason):
            return "unready", reason, process
        case Stopping(process=process, reason=reason, drain=Drain() as draining):
            return "stopping", draining.reason(reason), process
        case Stopping(process=process, reason=reason, exit=None) if life.is_saving and stuck is None:
            return "stopping", saving_before(reason), process
        case Stopping(process=process, reason=reason, exit=exit):
            return "stopping", stuck or reason, process if exit is None else None
        case BackingOff() if life.is_held:
            return (
                ("unready", restart_reason(life), None)
                if life.is_holding
                else ("stopping", stuck or restart_reason(life), None)
            )
        case BackingOff(reason=Reason(code=SETTING_UP.code) as reason):
            return "starting", stuck or reason, None
        case BackingOff(gone=gone, counts=counts, reason=reason):
            # Until the process tree is gone, that is what the replica is waiting for.
            is_stopping = not gone and (stuck is not None or not counts)
            return "stopping" if is_stopping else "backing_off", stuck or reason, None
        case Ended(refused=msg.ReportRefused(reason=refusal)):
            return "waiting", refusal, None
        case Ended(outcome=outcome, gone=gone):
            if not gone and stuck is not None:
                return "stopping", stuck, None
            known = REPLICA_ENDED.reason("ended; releasing its resources")
            return "ended", outcome.reason if outcome is not None else known, None
        case _:
            assert_never(life.phase)
