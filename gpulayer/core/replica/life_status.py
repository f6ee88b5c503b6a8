"""Derive an attempt's status, and the reports that it owes the leader.

The lifecycle has *phases* (life_state.py), and users see *states*. They mostly have the same names, but the state says
what the replica is waiting for. For example, a crashed service is in the phase BackingOff. If one of its processes
survives SIGKILL, no restart can follow, so its state is `stopping`, with the pids in its reason.
"""

from typing import NamedTuple, assert_never

from msgspec.structs import replace

from gpulayer.core.replica import messages as msg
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
from gpulayer.model.jobs.replicas.replica import ReplicaStatus
from gpulayer.model.jobs.replicas.replica_state import ReplicaState
from gpulayer.model.jobs.services.check import CheckStatus
from gpulayer.model.reasons.batches import REPLICA_ENDED
from gpulayer.model.reasons.checkpoints import saving_before
from gpulayer.model.reasons.containers import PULLING
from gpulayer.model.reasons.exits import background_work, unkillable
from gpulayer.model.reasons.files import WRITING_RESULTS
from gpulayer.model.reasons.gpus import devices_not_clear
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.starts import SETTING_UP, STARTING
from gpulayer.model.units import NEVER


class _Shown(NamedTuple):
    """What a status shows of a phase."""

    state: ReplicaState
    reason: Reason | None
    process: Process | None = None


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
        start_seconds=life.start_seconds,
        prepared_seconds=life.prepared_seconds,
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


def _state(life: Lifecycle) -> _Shown:
    phase = life.phase
    match phase:
        case Launching():
            return _while_launching(life, phase)
        case Starting() | Ready() | Unready() | Stopping() if life.syncing_run == life.run:
            # The process has exited, but the shim reports that only when its files are on disk.
            return _Shown("stopping", WRITING_RESULTS, replace(phase.process, pid=None))
        case Starting():
            return _Shown("starting", phase.reason, phase.process)
        case Ready() if life.background is not None and life.background.run == life.run:
            return _Shown("ready", background_work(life.background.names), phase.process)
        case Ready():
            return _Shown("ready", None, phase.process)
        case Unready():
            return _Shown("unready", phase.reason, phase.process)
        case Stopping():
            return _while_stopping(life, phase)
        case BackingOff():
            return _between_runs(life, phase)
        case Ended():
            return _after_the_end(life, phase)
        case _:
            assert_never(phase)


def _why_stuck(life: Lifecycle) -> Reason | None:
    """Return why the last run still occupies its resources: a process survives SIGKILL, or the driver lists one."""
    if life.unkillable:
        return unkillable(life.unkillable)
    if life.not_clear:
        return devices_not_clear(life.not_clear)
    return None


def _while_launching(life: Lifecycle, phase: Launching) -> _Shown:
    if phase.cancelled is not None:
        return _Shown("stopping", phase.cancelled)
    if phase.pull:
        return _Shown("starting", PULLING.reason(phase.pull))
    return _Shown("starting", phase.delay or STARTING.reason(f"starting run {life.run}"))


def _while_stopping(life: Lifecycle, phase: Stopping) -> _Shown:
    if phase.drain is not None:
        return _Shown("stopping", phase.drain.reason(phase.reason), phase.process)
    process = phase.process if phase.exit is None else None
    if stuck := _why_stuck(life):
        return _Shown("stopping", stuck, process)
    if life.is_saving and process is not None:
        return _Shown("stopping", saving_before(phase.reason), process)
    return _Shown("stopping", phase.reason, process)


def _between_runs(life: Lifecycle, phase: BackingOff) -> _Shown:
    stuck = _why_stuck(life)
    if life.is_held:  # for debugging; `is_holding` means that its sandbox is ready for that
        if life.is_holding:
            return _Shown("unready", restart_reason(life))
        return _Shown("stopping", stuck or restart_reason(life))
    if SETTING_UP.matches(phase.reason):  # the setup has ended, and the command follows
        return _Shown("starting", stuck or phase.reason)
    # A restart that does not count has no backoff, so it waits only until the process tree is gone.
    waits_for_tree = not phase.gone and (stuck is not None or not phase.counts)
    return _Shown("stopping" if waits_for_tree else "backing_off", stuck or phase.reason)


def _after_the_end(life: Lifecycle, phase: Ended) -> _Shown:
    if phase.refused is not None:  # the replica returns to the queue
        return _Shown("waiting", phase.refused.reason)
    if not phase.gone and (stuck := _why_stuck(life)):
        return _Shown("stopping", stuck)
    if phase.outcome is None:
        return _Shown("ended", REPLICA_ENDED.reason("ended; releasing its resources"))
    return _Shown("ended", phase.outcome.reason)
