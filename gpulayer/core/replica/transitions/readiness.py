"""List and unlist a run according to its listener and its health check."""

from typing import assert_never

from msgspec.structs import replace

from gpulayer.core.replica import health
from gpulayer.core.replica import messages as msg
from gpulayer.core.replica.life_state import (
    BackingOff,
    Ended,
    Launching,
    Lifecycle,
    Ready,
    Starting,
    Step,
    Stopping,
    Unready,
)
from gpulayer.core.replica.transitions.phases import announcement, become_ready, become_unready, begin_stop, preceded_by
from gpulayer.core.replica.transitions.starting import with_time
from gpulayer.model.access.closed_services import step_to_bind
from gpulayer.model.jobs.services.check import CheckStatus
from gpulayer.model.reasons.health import LISTENS_WITHOUT_KEY, NOT_LISTENING, TOO_BUSY
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.units import NEVER, Instant


def on_listener_found(life: Lifecycle, found: msg.ListenerFound, now: Instant) -> Step:
    before = life.listener
    has_moved = before is not None and found.listener is not None and before.address != found.listener.address
    # The check then begins again, at the new address.
    life = replace(life, listener=found.listener, checking=None if has_moved else life.checking)
    match life.phase:
        case Starting() | Unready() if life.has_port:
            return assess(replace(life, is_listening=True), now, found.at_utc)
        case Launching() | Starting() | Ready() | Unready() | Stopping() | BackingOff() | Ended():
            return life, []
        case _:
            assert_never(life.phase)


def on_listener_missing(life: Lifecycle, reason: Reason) -> Step:
    if not life.has_port:
        return life, []
    match life.phase:
        case Starting() | Ready() | Unready() if life.is_listening:
            return on_listener_missing(replace(life, is_listening=False), reason)
        case Starting(process=process) | Ready(process=process) | Unready(process=process) if (
            reason.code == LISTENS_WITHOUT_KEY.code
        ):
            # The repair is part of the text, because the reason of a rollback has no hint.
            reason = replace(reason, text=f"{reason.text}; {step_to_bind(life.spec)}")
            return begin_stop(life, process, reason, cancelled=False)
        case Unready() if life.health.stage == "unhealthy":
            return life, []  # the failing check is the more useful reason
        case Starting(reason=before) as phase if not (phase.is_adopted and reason.code == TOO_BUSY.code):
            life = replace(life, phase=replace(phase, reason=reason))
            # Normal loading needs no event. A wrong address or a taken port does, or the user would wait forever.
            if reason.code == before.code or reason.code == NOT_LISTENING.code:
                return life, []
            return life, [announcement(life, "replica.port_trouble", reason.text or reason.code, reason=reason.code)]
        # An adopted run with a full listen queue is past its start, so the start timeout must not end it (P8).
        case Starting(process=process) | Ready(process=process):
            return become_unready(life, process, reason)
        case Unready(process=process):
            return replace(life, phase=Unready(process=process, reason=reason)), []
        case Launching() | Stopping() | BackingOff() | Ended():
            return life, []
        case _:
            assert_never(life.phase)


def on_check_reported(life: Lifecycle, event: msg.CheckReported, now: Instant) -> Step:
    if event.check != life.checking:
        return life, []  # the check was changed, or the run is stopping
    passed = event.status.last is not None and event.status.last.passed
    life = replace(life, health=event.status, passed_check=event.check if passed else life.passed_check)
    return assess(life, now)


def on_amended(life: Lifecycle, order: msg.Order, now: Instant) -> Step:
    before = life.spec.check
    check = order.spec.check
    life = replace(life, order=order)
    if life.first_started is not None:
        life = with_time(life, life.first_started)
    if check != before:
        is_loading = isinstance(life.phase, Starting) and life.health.stage == "starting"
        if check is None or is_loading or not isinstance(life.phase, Starting | Ready | Unready):
            status = CheckStatus()
        elif life.health.stage == "unhealthy":
            status = CheckStatus(stage="unhealthy")
        else:
            status = CheckStatus(stage="healthy" if check == life.passed_check else "trial")
        life = replace(life, health=status, timed_out_check=None)
    return (life, []) if before is None and check is None else assess(life, now)


def assess(life: Lifecycle, now: Instant, at_utc: float | None = None) -> Step:
    """List, unlist or restart a live run according to its listener and its health check."""
    phase = life.phase
    check = life.spec.check
    if life.is_setup or not isinstance(phase, Starting | Ready | Unready):
        return life, []
    process = phase.process
    is_reachable = life.is_listening or not life.has_port
    problem = None if check is None else health.problem(check, life.health)
    if check is None or problem is None:
        if is_reachable and not isinstance(phase, Ready):
            notes: list[msg.ReplicaEffect] = [] if check is None else [msg.Note(text=f"ready: {check.label} passes")]
            since_utc = process.started_at_utc + (now - process.started) if at_utc is None else at_utc
            return preceded_by(notes, become_ready(life, process, since_utc, now))
        return life, []
    if life.health.stage == "starting":
        if is_reachable and isinstance(phase, Starting):
            life = replace(life, phase=replace(phase, reason=problem, ready_at=NEVER))
        return life, []
    if isinstance(phase, Unready):
        life = replace(life, phase=replace(phase, reason=problem))
        effects = list[msg.ReplicaEffect]()
    else:
        life, effects = preceded_by(
            [msg.Note(text=f"not ready: {problem.text}")], become_unready(life, process, problem)
        )
    if life.health.restart_due and life.order.assignment.restart_permit == life.run:
        return preceded_by(
            effects, begin_stop(life, process, health.restart_reason(check, life.health), cancelled=False)
        )
    return life, effects


def with_checks(life: Lifecycle, effects: list[msg.ReplicaEffect]) -> Step:
    """Tell the shell when the check to run has changed. No request is sent before the run itself holds the port."""
    has_begun = not life.is_setup and (life.is_listening or not life.has_port or life.health.stage != "starting")
    if life.order.assignment.may_use_loopback and life.has_port and not life.is_listening and life.listener is None:
        has_begun = False  # the address of an adopted run is not known yet
    wanted = life.spec.check if has_begun and isinstance(life.phase, Starting | Ready | Unready) else None
    if wanted == life.checking:
        return life, effects
    return replace(life, checking=wanted), [msg.SetCheck(run=life.run, check=wanted, stage=life.health.stage), *effects]
