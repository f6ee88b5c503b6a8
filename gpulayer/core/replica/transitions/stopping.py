"""Drain, stop, restart or hold a run on request.

lifecycle.py calls each `on_` function for its event, and the public `with_` functions after every step. A *run* is one
execution of an attempt's command. A *withdrawal* ends the attempt (`cancelled`), whereas another run follows a restart.
A *hold* (`job hold`) stops the run, and keeps its sandbox and GPUs for debugging. The *shim* supervises the run's
processes, and the *shell* is the daemon's code that performs the effects.

For example, an update withdraws a ready replica, which then *drains*. It is *unlisted*, so that gateways send it no new
request, and its stop is deferred until `stop_at` (drain.py). StopRun then sends the stop signal. SIGKILL follows at
`kill_at`, which a forced stop or a node drain's deadline may bring forward (`cut_at`).
"""

from typing import assert_never

from msgspec.structs import replace

from gpulayer.core.replica import drain
from gpulayer.core.replica import messages as msg
from gpulayer.core.replica.drain import UNLISTED_SECONDS, Drain
from gpulayer.core.replica.life_state import (
    BackingOff,
    Ended,
    Launching,
    Lifecycle,
    Process,
    Ready,
    Starting,
    Step,
    Stopping,
    Unready,
    is_gone,
    restart_reason,
)
from gpulayer.core.replica.transitions.phases import (
    announcement,
    begin_stop,
    end_cancelled,
    pre_stop_seconds,
    preceded_by,
    proceed,
)
from gpulayer.model.jobs.replicas.replica import Exit, Streaks
from gpulayer.model.jobs.services.check import CheckStatus
from gpulayer.model.reasons.commands import RELEASED, RESTART_BY_USER
from gpulayer.model.reasons.exits import unkillable
from gpulayer.model.reasons.gpus import devices_not_clear
from gpulayer.model.reasons.kind import codes_of
from gpulayer.model.reasons.nodes import SHUTDOWN
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.services import MOVED, REPLACED, SCALED_DOWN, YIELDED
from gpulayer.model.units import NEVER, Instant, format_duration

# Stop reasons which imply that other instances are serving.
OTHERS_SERVE = codes_of(REPLACED, SCALED_DOWN)


def with_hold(life: Lifecycle, effects: list[msg.ReplicaEffect]) -> Step:
    """Tell the shell when a hold begins, which is once the run is gone, and when it ends."""
    phase = life.phase
    if not (life.is_held and isinstance(phase, BackingOff)):
        ending = [msg.SetHold(run=life.run, held=False)] if life.is_holding else []
        return replace(life, is_holding=False), [*effects, *ending]
    if life.is_holding or not phase.gone:
        return life, effects
    phase = replace(phase, gone=False, counts=False, reason=RELEASED, cause=RELEASED.text, next_start_at_utc=None)
    life = replace(life, phase=phase, is_holding=True, health=CheckStatus(), start_failed="")
    return life, [*effects, msg.SetHold(run=life.run, held=True), msg.Note(text="held until it is released")]


def with_kill_time(life: Lifecycle, effects: list[msg.ReplicaEffect], now: Instant) -> Step:
    """Record when a stop ends with SIGKILL, and bring that forward to the assignment's limit."""
    phase = life.phase
    limit = life.grace_seconds_max
    if limit is not None and isinstance(phase, Stopping) and phase.stop_at != NEVER:
        life, effects = preceded_by(effects, begin_stop(life, phase.process, phase.reason, cancelled=True))
    if stop := next((effect for effect in effects if isinstance(effect, msg.StopRun)), None):
        seconds = (0.0 if stop.signal == "KILL" else stop.grace_seconds) + pre_stop_seconds(life)
        life = replace(life, kill_at=min(life.kill_at, Instant(now + seconds)))
    if limit is None or not (isinstance(phase, Stopping) or (isinstance(phase, Ended) and not phase.gone)):
        return life, effects
    if life.kill_at > now + limit:
        life = replace(life, kill_at=Instant(now + limit), cut_at=Instant(now + limit))
        text = f"the grace period is cut to {format_duration(limit)}" if limit else "killed by a forced stop"
        effects = [*effects, msg.Note(text=text)]
    if life.cut_at > now:
        return life, effects
    # The run keeps the reason of its first stop. For this one, the shims of every release end a pre-stop command.
    kill = msg.StopRun(run=life.run, signal="KILL", grace_seconds=0.0, why="unknown_run")
    return replace(life, cut_at=NEVER), [*effects, kill]


def with_save_limit(life: Lifecycle, effects: list[msg.ReplicaEffect]) -> Step:
    """Send the shim each new limit on a save, so that the limit also holds without a daemon."""
    if not life.order.save_seconds_max or not isinstance(life.phase, Stopping | Ended) or is_gone(life.phase):
        return life, effects
    limit = msg.LimitSave(seconds=life.grace_seconds_max, is_first_rank_gone=life.order.is_first_rank_gone)
    if limit == life.save_limit:
        return life, effects
    return replace(life, save_limit=limit), [*effects, limit]


def on_saving(life: Lifecycle, seconds: float, now: Instant) -> Lifecycle:
    return replace(life, is_saving=True, kill_at=min(life.cut_at, Instant(now + seconds)))


def on_withdrawn(life: Lifecycle, reason: Reason, now: Instant) -> Step:
    match life.phase:
        case Launching(cancelled=None):
            return replace(life, phase=Launching(cancelled=reason)), []
        case Ready(process=process) if life.has_port and _others_serve(life, reason):
            phase = Stopping(process=process, reason=reason, cancelled=True, stop_at=Instant(now + UNLISTED_SECONDS))
            return replace(life, phase=phase), []
        case Stopping(process=process, stop_at=stop_at) if stop_at != NEVER and not _others_serve(life, reason):
            return begin_stop(life, process, reason, cancelled=True)
        case Stopping(process=process, drain=Drain(settled_at=settled_at)):
            # An update has turned draining off.
            phase = Stopping(process=process, reason=reason, cancelled=True, stop_at=settled_at)
            return proceed(replace(life, phase=phase), now)
        case Starting(process=process) | Ready(process=process) | Unready(process=process):
            return begin_stop(life, process, reason, cancelled=True)
        case Stopping(process=process, cancelled=False):
            # The signal was already sent and the grace period is running. Only the follow-up changes.
            return replace(life, phase=Stopping(process=process, reason=reason, cancelled=True)), []
        case BackingOff(gone=True):
            return end_cancelled(life, reason, life.last_exit, gone=True)
        case BackingOff(gone=False):
            nothing = Process(pid=None, port=None, started=Instant(0.0), started_at_utc=0.0)
            exit = life.last_exit if life.last_exit is not None else Exit(run=life.run)
            return replace(life, phase=Stopping(process=nothing, reason=reason, cancelled=True, exit=exit)), []
        case Launching() | Stopping() | BackingOff() | Ended():
            return life, []  # duplicate, or already ended
        case _:
            assert_never(life.phase)


def on_host_stopping(life: Lifecycle) -> Step:
    """Stop the run as usual. A save keeps its time, because only the service manager knows when that is over."""
    match life.phase:
        case Starting(process=process) | Ready(process=process) | Unready(process=process):
            return begin_stop(life, process, SHUTDOWN.reason("the host is shutting down"), cancelled=False)
        case Stopping(process=process, reason=reason, stop_at=stop_at) if stop_at != NEVER:
            return begin_stop(life, process, reason, cancelled=True)
        case _:
            return life, []


def on_drained(life: Lifecycle, reason: Reason, seconds: float, now: Instant) -> Step:
    """Withdraw a run that may finish its requests. A run that was never listed has none."""
    match life.phase:
        case Ready(process=process) | Unready(process=process) | Starting(process=process, is_adopted=True):
            draining = drain.begin(seconds, now, is_yield=reason.code == YIELDED.code)
            draining = draining.confirmed(now) if life.is_unlisted else draining
            return begin_drain(life, process, reason, draining, now)
        case Stopping(drain=Drain() as draining) as phase:
            return _with_drain(life, phase, replace(draining, timeout_seconds=seconds), now)
        case _:
            return on_withdrawn(life, reason, now)


def begin_drain(life: Lifecycle, process: Process, reason: Reason, draining: Drain, now: Instant) -> Step:
    text = f"draining run {life.run}: {reason.text or reason.code}"
    effects: list[msg.ReplicaEffect] = [
        msg.WatchConnections(run=life.run, after_seconds=draining.settled_at - now),
        announcement(life, "replica.draining", text, reason=reason.code),
    ]
    return preceded_by(
        effects, _with_drain(life, Stopping(process=process, reason=reason, cancelled=True), draining, now)
    )


def on_unlisted(life: Lifecycle, now: Instant) -> Step:
    life, phase = replace(life, is_unlisted=True), life.phase
    if not isinstance(phase, Stopping) or phase.drain is None or phase.drain.confirmed(now) == phase.drain:
        return life, []
    count_now = msg.WatchConnections(run=life.run, after_seconds=0.0)
    return preceded_by([count_now], _with_drain(life, phase, phase.drain.confirmed(now), now))


def on_connections_counted(life: Lifecycle, count: int, now: Instant) -> Step:
    if isinstance(life.phase, Stopping) and life.phase.drain is not None:
        return _with_drain(life, life.phase, replace(life.phase.drain, connections=count), now)
    return life, []


def _with_drain(life: Lifecycle, phase: Stopping, draining: Drain, now: Instant) -> Step:
    return proceed(replace(life, phase=replace(phase, drain=draining, stop_at=draining.stop_at)), now)


def _others_serve(life: Lifecycle, reason: Reason) -> bool:
    """Return whether clients can turn to another instance, also when this one stops first to make room."""
    return reason.code in OTHERS_SERVE or (reason.code == MOVED.code and life.spec.replicas > 1)


def on_restart_requested(life: Lifecycle, serial: int, now: Instant) -> Step:
    if serial <= life.serial_wanted or life.spec.kind == "batch":
        return life, []
    life = replace(life, serial_wanted=serial)
    match life.phase:
        case Starting(process=process) | Ready(process=process) | Unready(process=process):
            return begin_stop(life, process, restart_reason(life), cancelled=False)
        case BackingOff() as phase:
            # A manual restart is immediate, does not count, and resets the backoff.
            waiting = replace(
                phase,
                until=now,
                next_start_at_utc=None,
                counts=False,
                reason=RESTART_BY_USER,
                cause=RESTART_BY_USER.text,
            )
            return proceed(replace(life, phase=waiting, failures=0, streaks=Streaks()), now)
        case Launching() | Stopping() | Ended():
            return life, []  # serial_wanted takes effect when this run has started or ended
        case _:
            assert_never(life.phase)


def on_unkillable(life: Lifecycle, pids: tuple[int, ...]) -> Step:
    if pids == life.unkillable or not pids or is_gone(life.phase):
        return life, []
    life = replace(life, unkillable=pids)
    return life, [announcement(life, "replica.unkillable", unkillable(pids).text)]


def on_warning(life: Lifecycle, warning: Reason | None) -> Step:
    if warning == life.run_warning or is_gone(life.phase):
        return life, []
    life = replace(life, run_warning=warning)
    if warning is None:
        return life, []
    text = f"warning: {warning.text}"
    return life, [msg.Note(text=text), announcement(life, "replica.warning", text, reason=warning.code)]


def on_not_clear(life: Lifecycle, text: str) -> Step:
    if text == life.not_clear or is_gone(life.phase):
        return life, []
    # All processes have exited, so none is unkillable.
    life = replace(life, not_clear=text, unkillable=())
    return life, [announcement(life, "replica.devices_not_clear", devices_not_clear(text).text)]
