"""Rebuild an attempt's state from what a previous daemon has left."""

from msgspec.structs import replace

from gpulayer.core.replica import drain, reasons
from gpulayer.core.replica import messages as msg
from gpulayer.core.replica.life_state import Ended, Lifecycle, Process, Starting, Step, Stopping, restart_reason
from gpulayer.core.replica.transitions.phases import announcement, begin_stop, preceded_by, proceed
from gpulayer.core.replica.transitions.readiness import assess
from gpulayer.core.replica.transitions.starting import starting_phase
from gpulayer.core.replica.transitions.stopping import begin_drain
from gpulayer.model.jobs.replicas.replica import Exit
from gpulayer.model.jobs.services.check import CheckStatus
from gpulayer.model.reasons.commands import HELD, RESTART_REQUESTED
from gpulayer.model.reasons.exits import INTERRUPTED
from gpulayer.model.reasons.health import NEVER_READY, NOT_LISTENING, UNHEALTHY
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.units import NEVER, Instant


def as_found(
    order: msg.Order, last: msg.FoundRun, now: Instant, advertise: str, *, has_host_rebooted: bool
) -> Lifecycle:
    spec = order.spec
    wanted = order.assignment.restart_serial if spec.kind == "service" else 0
    # The marker file may be corrupt, so clamp its numbers.
    restarts_most = max(0, last.run - 1) if spec.kind == "service" else 0
    if spec.max_restarts is not None:
        restarts_most = min(restarts_most, spec.max_restarts)
    life = Lifecycle(
        order=order,
        advertise=advertise,
        phase=Ended(outcome=None, gone=False),  # the caller replaces this
        run=last.run,
        run_serial=last.restart_serial,
        serial_wanted=max(wanted, last.restart_serial),
        restarts=min(max(0, last.restarts), restarts_most),
        failures=max(0, last.failures),
        has_been_ready=last.start_failure is None and not last.is_setup,
        needs_setup=last.is_setup,
        is_setup=last.is_setup,
        relies_on_old_setup=has_host_rebooted and spec.setup is not None and not last.is_setup,
        health=CheckStatus(stage="starting" if spec.check is None else last.check_stage),
        grace_seconds_max=order.assignment.grace_seconds_max,
        kill_at=NEVER if last.kill_in_seconds is None else Instant(now + last.kill_in_seconds),
        passed_check=spec.check if last.check_stage in ("healthy", "unhealthy") else None,
    )
    # The start timeout counts from now: the run may have been serving for hours, and must not fail for its start.
    return replace(life, phase=starting_phase(life, process_found(last, now), now))


def process_found(last: msg.FoundRun, now: Instant) -> Process:
    return Process(
        pid=last.pid,
        port=last.port,
        started=Instant(now - max(0.0, last.started_seconds_ago)),
        started_at_utc=last.started_at_utc,
        tree_gone=last.gone,
    )


def exit_found(last: msg.FoundRun) -> Exit:
    """Return the recorded exit, or a substitute that is dated now so that the backoff is not cut short."""
    if (
        last.exit is not None
        and not last.alive
        and (last.exit.ended_by != "supervisor_killed" or last.exit.ended_at_utc)
    ):
        return replace(last.exit, run=last.run)
    return Exit(
        run=last.run,
        ended_by="supervisor_killed",
        ended_at_utc=last.started_at_utc + last.started_seconds_ago,
        uptime_seconds=max(0.0, last.started_seconds_ago),
    )


def take_over(life: Lifecycle, last: msg.FoundRun, now: Instant) -> Step:
    """Adopt a live run whose shim responds."""
    announce = announcement(life, "replica.adopted", found_text(last))
    process = process_found(last, now)
    withdrawn = life.order.assignment.withdrawn
    if last.stopping:
        if withdrawn is not None:
            phase = Stopping(process=process, reason=withdrawn, cancelled=True)
        else:
            phase = Stopping(process=process, reason=_reason_to_stop(life, last.stopping), cancelled=False)
        return replace(life, phase=phase), [announce]
    if withdrawn is not None and not life.is_setup and (seconds := drain.timeout_of(life.order)):
        draining = drain.begin(seconds, now, elapsed_seconds=last.draining_seconds)
        return preceded_by([announce], begin_drain(life, process, withdrawn, draining, now))
    if withdrawn is not None:
        return preceded_by([announce], begin_stop(life, process, withdrawn, cancelled=True))
    if life.serial_wanted > life.run_serial:
        return preceded_by([announce], begin_stop(life, process, restart_reason(life), cancelled=False))
    if isinstance(life.phase, Starting) and life.has_port:
        reason = NOT_LISTENING.reason(f"adopted after a daemon restart; checking port {last.port}")
        life = replace(life, phase=replace(life.phase, reason=reason, is_adopted=True))
    if life.spec.check is not None and isinstance(life.phase, Starting):
        # The saved stage says whether it is past its start. A run that was loading is checked as a new one is.
        is_past_start = life.health.stage != "starting"
        life = replace(life, phase=replace(life.phase, is_adopted=is_past_start))
        return preceded_by(
            [announce], assess(replace(life, first_ready=process.started if is_past_start else None), now)
        )
    return preceded_by([announce], proceed(life, now))


def _reason_to_stop(life: Lifecycle, why: str) -> Reason:
    match why:
        case NEVER_READY.code:
            return reasons.never_ready(life.spec, None)
        case "timeout":
            return reasons.timed_out(life.spec)
        case UNHEALTHY.code:
            return UNHEALTHY.reason("the health check kept failing")
        case RESTART_REQUESTED.code | HELD.code:
            return restart_reason(life)
        case _:
            return INTERRUPTED.reason(f"stopped by the previous daemon ({why})")


def found_text(last: msg.FoundRun) -> str:
    if last.alive:
        return f"adopted run {last.run} (pid {last.pid}), up for {reasons.seconds(last.started_seconds_ago)}"
    return f"run {last.run} ended while the daemon was down"
