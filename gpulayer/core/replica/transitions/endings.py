"""Decide what follows a run's end or its failed start: a restart, a backoff or the outcome.

lifecycle.py calls the `on_` functions for its events. Each returns the new state and the effects to perform. A *run* is
one execution of an attempt's command, and it is *gone* when none of its processes is left (TreeGone). A phase is
`cancelled` if the leader has withdrawn the attempt, so that no run follows.

For example, a service's run exits with code 1. Its restart policy allows another run, so the attempt enters BackingOff.
The next run starts when the delay has passed and the old run is gone. The same exit ends a batch job's attempt as
failed, and any retry is a new attempt that the leader places.
"""

from typing import assert_never

from msgspec import Struct
from msgspec.structs import replace

from gpulayer.core.replica import messages as msg
from gpulayer.core.replica import reasons, streaks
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
)
from gpulayer.core.replica.transitions.phases import (
    announcement,
    end_attempt,
    end_cancelled,
    end_declined,
    preceded_by,
    proceed,
)
from gpulayer.core.replica.transitions.stopping import on_withdrawn
from gpulayer.model.jobs.replicas import backoff
from gpulayer.model.jobs.replicas.replica import Exit, Streaks
from gpulayer.model.reasons.commands import RESTART_BY_USER
from gpulayer.model.reasons.exits import (
    EXIT_NONZERO,
    EXIT_ZERO,
    INTERRUPTED,
    OUT_OF_MEMORY,
    SIGNAL,
    SUPERVISOR_KILLED,
    TIMEOUT,
)
from gpulayer.model.reasons.gpus import GPU_BROKEN
from gpulayer.model.reasons.health import LISTENS_WITHOUT_KEY, NEVER_READY, UNHEALTHY
from gpulayer.model.reasons.nodes import NO_CURRENT_ORDERS
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.starts import SETTING_UP
from gpulayer.model.units import NEVER, Instant

# Caps the backoff at a few seconds while the node has no current assignments.
ORDERLESS_FAILURES = 2
_EXPLAINED_STOPS = (NEVER_READY.code, UNHEALTHY.code, INTERRUPTED.code, LISTENS_WITHOUT_KEY.code)


class _RunEnd(Struct, frozen=True, kw_only=True):
    """How a run ended or failed to start, as input to the restart policy."""

    reason: Reason
    description: str
    failed: bool
    is_host_fault: bool
    """The host was at fault, not the program. The restart policy applies, but the restart does not count."""
    waits: bool
    """Whether a backoff precedes the next run."""
    exit: Exit | None
    ended: Instant
    ended_at_utc: float | None
    uptime_seconds: float
    gone: bool


def on_start_failed(life: Lifecycle, event: msg.StartFailed, now: Instant, *, ended: Instant) -> Step:
    match life.phase:
        case Launching(cancelled=None):
            # Neither the job nor the host is at fault. Retry soon: it can start once the leader is reachable.
            has_no_orders = event.reason.code == NO_CURRENT_ORDERS.code
            failures = min(life.failures, ORDERLESS_FAILURES) if has_no_orders else life.failures
            life = replace(life, exit_warning=None, failures=failures)
            text = event.reason.text or event.reason.code
            end = _RunEnd(
                reason=event.reason,
                description=f"run {life.run} failed to start: {text}",
                failed=True,
                is_host_fault=has_no_orders,
                waits=True,
                exit=None,
                ended=ended,
                ended_at_utc=event.at_utc,
                uptime_seconds=0.0,
                gone=True,
            )
            announce = announcement(life, "replica.start_failed", end.description, reason=event.reason.code)
            if event.reason.code == TIMEOUT.code:  # the shim's clock ran slightly ahead of ours
                return preceded_by(
                    [announce], end_attempt(life, "failed", reasons.timed_out(life.spec), life.last_exit, gone=True)
                )
            if life.serial_wanted > life.run_serial:
                return preceded_by([announce], renew(life, now, gone=True))
            return preceded_by([announce], _apply_restart_policy(life, end, now))
        case Launching(cancelled=reason) if reason is not None:
            return end_cancelled(life, reason, None, gone=True)
        case Launching() | Starting() | Ready() | Unready() | Stopping() | BackingOff() | Ended():
            return life, []
        case _:
            assert_never(life.phase)


def on_start_refused(life: Lifecycle, event: msg.StartRefused) -> Step:
    """Requeue the replica. A refusal is not a job failure, so the restart policy does not apply."""
    match life.phase:
        case Launching(cancelled=None):
            return end_declined(life, event.reason, event.observed)
        case Launching(cancelled=reason) if reason is not None:
            return end_cancelled(life, reason, None, gone=True)
        case Launching() | Starting() | Ready() | Unready() | Stopping() | BackingOff() | Ended():
            return life, []
        case _:
            assert_never(life.phase)


def on_process_ended(life: Lifecycle, exit: Exit, now: Instant) -> Step:
    match life.phase:
        case Launching(cancelled=cancelled):
            # The exit arrived before RunStarted.
            process = Process(
                pid=None,
                port=None,
                started=Instant(now - exit.uptime_seconds),
                started_at_utc=exit.ended_at_utc - exit.uptime_seconds,
            )
            if cancelled is not None:
                life = replace(life, phase=Stopping(process=process, reason=cancelled, cancelled=True))
            return on_exited(life, process, exit, now)
        case Starting(process=process) | Ready(process=process) | Unready(process=process):
            return on_exited(life, process, exit, now)
        case Stopping(process=process, exit=None):
            return on_exited(life, process, exit, now)
        case Stopping() | BackingOff() | Ended():
            return life, []  # duplicate
        case _:
            assert_never(life.phase)


def on_shim_died(life: Lifecycle, event: msg.ShimDied, now: Instant) -> Step:
    match life.phase:
        case Starting(process=process) | Ready(process=process) | Unready(process=process) | Stopping(process=process):
            uptime = max(0.0, now - process.started)
        case Launching():
            uptime = 0.0  # it may have been executed, so assume that it was
        case BackingOff() | Ended():
            return life, []  # the exit is known, and the shell is killing the process tree
        case _:
            assert_never(life.phase)
    exit = Exit(run=life.run, ended_by="supervisor_killed", ended_at_utc=event.at_utc, uptime_seconds=uptime)
    return on_process_ended(life, exit, now)


def on_exited(life: Lifecycle, process: Process, exit: Exit, now: Instant) -> Step:
    """Handle the exit of the main process. Precedence: withdrawal, timeout, manual restart, restart policy."""
    if life.is_setup and exit.succeeded and exit.ended_by == "itself":
        return _setup_succeeded(life, process, exit, now)
    phase = life.phase
    life = replace(
        life, last_exit=exit, exit_warning=None if life.is_setup else reasons.left_in_background(exit, life.spec)
    )
    stopped_for = phase.reason if isinstance(phase, Stopping) and not phase.cancelled else None
    end = _run_end(life, process, exit, stopped_for, now)
    has_served = life.first_ready is not None and end.ended - life.first_ready >= streaks.START_SECONDS
    if has_served:
        life = replace(life, relies_on_old_setup=False)
    kind = "replica.supervisor_killed" if end.reason.code == SUPERVISOR_KILLED.code else "replica.exited"
    announce = announcement(life, kind, f"run {life.run}: {end.description}", **_exit_data(exit))
    if isinstance(phase, Stopping) and phase.cancelled:
        if life.spec.kind == "batch" and exit.ended_by in ("itself", "timeout"):
            # The batch finished before the stop took effect, so it keeps its outcome.
            return preceded_by([announce], _apply_restart_policy(life, end, now))
        if process.tree_gone:
            return preceded_by([announce], end_cancelled(life, phase.reason, exit, gone=True))
        return replace(life, phase=replace(phase, exit=exit, stop_at=NEVER, drain=None)), [announce]
    if exit.ended_by == "timeout":
        return preceded_by([announce], end_attempt(life, "failed", end.reason, exit, gone=end.gone))
    is_requested = life.serial_wanted > life.run_serial or exit.ended_by == "stop:restart_requested"
    if life.spec.kind == "service" and is_requested:
        return preceded_by([announce], renew(life, now, gone=end.gone))
    return preceded_by([announce], _apply_restart_policy(life, end, now))


def _setup_succeeded(life: Lifecycle, process: Process, exit: Exit, now: Instant) -> Step:
    """Start the command once the setup's processes are gone, unless the attempt was withdrawn."""
    phase = life.phase
    text = f"the setup command succeeded after {reasons.seconds(exit.uptime_seconds)}"
    waiting = BackingOff(
        until=now,
        next_start_at_utc=None,
        gone=process.tree_gone,
        counts=False,
        reason=SETTING_UP.reason(text),
        cause="setup succeeded",
    )
    life = replace(life, phase=waiting, needs_setup=False, last_exit=None)
    then = (
        on_withdrawn(life, phase.reason, now) if isinstance(phase, Stopping) and phase.cancelled else proceed(life, now)
    )
    return preceded_by([announcement(life, "replica.setup_succeeded", f"run {life.run}: {text}")], then)


def _run_end(life: Lifecycle, process: Process, exit: Exit, stopped_for: Reason | None, now: Instant) -> _RunEnd:
    task = "" if life.spec.completions is None else f".{life.order.assignment.replica.index}"
    reason = reasons.reason_for_exit(exit, life.spec, life.order.job_name + task, life.run_warning)
    if life.is_setup and reason.code in (EXIT_NONZERO.code, SIGNAL.code, OUT_OF_MEMORY.code):
        reason = reasons.setup_failed(exit, reason)
    is_explained = stopped_for is not None and stopped_for.code in _EXPLAINED_STOPS
    if stopped_for is not None and is_explained and exit.ended_by != "timeout" and reason.code != GPU_BROKEN.code:
        reason = stopped_for
    uptime = exit.uptime_seconds
    return _RunEnd(
        reason=reason,
        description=reasons.describe_exit(exit, reason),
        # Many programs exit with 0 when they are stopped, so only a voluntary exit counts as success.
        failed=not exit.succeeded or exit.ended_by != "itself" or reason.code != EXIT_ZERO.code,
        is_host_fault=exit.is_by_host or exit.ended_by == "stop:lease_expired",
        # A reboot needs no backoff. A terminated shim does, in case something kills shims in a loop.
        waits=exit.ended_by != "interrupted",
        exit=exit,
        # Count from the exit itself, so that daemon downtime does not lengthen the backoff.
        ended=min(now, Instant(process.started + uptime)),
        ended_at_utc=exit.ended_at_utc or process.started_at_utc + uptime,
        uptime_seconds=uptime,
        gone=process.tree_gone,
    )


def _apply_restart_policy(life: Lifecycle, end: _RunEnd, now: Instant) -> Step:
    """Apply the restart policy to the end of a run."""
    spec = life.spec
    runs_once = spec.kind == "batch" or spec.has_groups  # core/cluster/services/groups.py restarts a group
    # Every further run would open the port again for a moment.
    stays_open = end.reason.code == LISTENS_WITHOUT_KEY.code and not life.has_been_ready
    if runs_once or stays_open or spec.restart == "never" or (spec.restart == "on_failure" and not end.failed):
        return end_attempt(life, "failed" if end.failed else "succeeded", end.reason, end.exit, gone=end.gone)
    if not end.is_host_fault and spec.max_restarts is not None and life.all_restarts >= spec.max_restarts:
        return end_attempt(life, "failed" if end.failed else "succeeded", end.reason, end.exit, gone=end.gone)
    return _back_off(life, end, now)


def _back_off(life: Lifecycle, end: _RunEnd, now: Instant) -> Step:
    failures = backoff.failures_after(life.failures, end.uptime_seconds)
    delay = backoff.delay(failures) if end.waits else 0.0
    until = Instant(end.ended + delay)
    reason = replace(end.reason, text=end.description)
    if end.is_host_fault:
        cause = end.reason.text
        then = "starts again" + (f" in {reasons.seconds(delay)}" if delay else "")
    else:
        number = reasons.restart_number(life.all_restarts + 1, life.spec.max_restarts)
        cause = f"{end.reason.text or end.reason.code}; {number}"
        then = f"restarts in {reasons.seconds(delay)}{reasons.restarts_used(life.all_restarts, life.spec.max_restarts)}"
        ready_seconds = None if life.first_ready is None else end.ended - life.first_ready
        updated = streaks.after_run(life.streaks, code=end.reason.code, failed=end.failed, ready_seconds=ready_seconds)
        life = replace(life, streaks=updated)
        if life.relies_on_old_setup and updated.failed_starts:
            reason = reasons.with_advice_on_setup(reason, life.spec)
    note = f"{end.description}; {then}"
    waiting = BackingOff(
        until=until,
        next_start_at_utc=end.ended_at_utc + delay if end.ended_at_utc is not None else None,
        gone=end.gone,
        counts=not end.is_host_fault,
        reason=reason,
        cause=cause,
    )
    life = replace(life, phase=waiting, failures=failures if end.waits else life.failures)
    if end.failed and not end.is_host_fault and not life.has_been_ready:
        life = replace(life, start_failed=end.reason.code)
    data = {"reason": end.reason.code, "delay_seconds": f"{delay:g}", "failures": str(life.failures)}
    announced: list[msg.ReplicaEffect] = [msg.Note(text=then), announcement(life, "replica.backing_off", note, **data)]
    return preceded_by(announced, proceed(life, now))


def renew(life: Lifecycle, now: Instant, *, gone: bool) -> Step:
    """Restart at a user's request: immediately, and without counting it."""
    waiting = BackingOff(
        until=now,
        next_start_at_utc=None,
        gone=gone,
        counts=False,
        reason=RESTART_BY_USER,
        cause=RESTART_BY_USER.text,
    )
    notes: list[msg.ReplicaEffect] = [] if life.is_held else [msg.Note(text="restarting on request")]
    return preceded_by(notes, proceed(replace(life, phase=waiting, failures=0, streaks=Streaks()), now))


def on_tree_gone(life: Lifecycle, now: Instant) -> Step:
    phase = life.phase
    match phase:
        case Starting(process=process) | Ready(process=process) | Unready(process=process):
            process = replace(process, tree_gone=True)
            return replace(life, phase=replace(phase, process=process), unkillable=(), not_clear=""), []
        case Stopping(process=process, exit=None):
            process = replace(process, tree_gone=True)
            return replace(life, phase=replace(phase, process=process), unkillable=(), not_clear=""), []
        case Stopping(reason=reason, exit=exit):
            return end_cancelled(life, reason, exit, gone=True)
        case BackingOff(gone=False):
            return proceed(replace(life, phase=replace(phase, gone=True), unkillable=(), not_clear=""), now)
        case Ended(gone=False):
            return replace(life, phase=replace(phase, gone=True), unkillable=(), not_clear=""), [
                msg.ReportReleased(),
                msg.Discard(),
            ]
        case Launching() | BackingOff() | Ended():
            return life, []
        case _:
            assert_never(phase)


def _exit_data(exit: Exit) -> dict[str, str]:
    how = {"code": exit.code, "signal": exit.signal}
    data = {name: str(number) for name, number in how.items() if number is not None}
    return {**data, "ended_by": exit.ended_by, "uptime_seconds": f"{exit.uptime_seconds:.3f}"}
