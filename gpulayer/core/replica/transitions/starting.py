"""Handle a run's start, and the pull of its image."""

from typing import assert_never

from msgspec.structs import replace

from gpulayer.core.replica import health
from gpulayer.core.replica import messages as msg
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
    restart_reason,
)
from gpulayer.core.replica.transitions.phases import READY_WITHOUT_PORT_AFTER, begin_stop
from gpulayer.model.jobs.services.check import CheckStatus
from gpulayer.model.reasons.health import NOT_LISTENING
from gpulayer.model.reasons.starts import SETTING_UP, STARTING
from gpulayer.model.units import NEVER, Instant


def on_started(life: Lifecycle, event: msg.RunStarted, now: Instant) -> Step:
    match life.phase:
        case Launching(cancelled=cancelled):
            process = Process(pid=event.pid, port=event.port, started=now, started_at_utc=event.at_utc)
            life = replace(with_time(life, now), phase=starting_phase(life, process, now), start_warning=event.warning)
            life = replace(life, prepared_seconds=event.prepared_seconds)
            if cancelled is not None:
                return begin_stop(life, process, cancelled, cancelled=True)
            if life.serial_wanted > life.run_serial:
                return begin_stop(life, process, restart_reason(life), cancelled=False)
            return life, []
        case Starting() | Ready() | Unready() | Stopping() | BackingOff() | Ended():
            return life, []  # duplicate
        case _:
            assert_never(life.phase)


def with_time(life: Lifecycle, first_started: Instant) -> Lifecycle:
    """Set the deadline from the current timeout. Only the first call's `first_started` counts."""
    limit = life.spec.timeout_seconds
    since = first_started if life.first_started is None else life.first_started
    return replace(life, first_started=since, timeout_at=NEVER if limit is None else Instant(since + limit))


def starting_phase(life: Lifecycle, process: Process, counted_from: Instant) -> Starting:
    if life.is_setup:
        return Starting(process=process, reason=SETTING_UP.reason("running the setup command"))
    limit = life.spec.start_timeout_seconds
    start_deadline = Instant(counted_from + limit) if limit is not None else NEVER
    if not life.has_port and life.spec.check is not None:
        pending = health.problem(life.spec.check, CheckStatus())
        assert pending is not None
        return Starting(process=process, reason=pending, start_deadline=start_deadline)
    if not life.has_port:
        return Starting(
            process=process,
            reason=STARTING.reason("started less than a second ago"),
            ready_at=Instant(process.started + READY_WITHOUT_PORT_AFTER),
        )
    return Starting(
        process=process,
        reason=NOT_LISTENING.reason(
            f"not listening on port {process.port} yet",
            hint="wait if the model is still loading; the server must listen on $HOST:$PORT",
        ),
        start_deadline=start_deadline,
    )


def on_pull_progressed(life: Lifecycle, text: str, *, is_next: bool) -> Lifecycle:
    if is_next:
        return life if life.next_image is None else replace(life, next_pull=text)
    return replace(life, phase=replace(life.phase, pull=text)) if isinstance(life.phase, Launching) else life


def with_next_image(life: Lifecycle, effects: list[msg.ReplicaEffect]) -> Step:
    """Tell the shell when the image to pull ahead has changed. Before a run has started, there may be no shell."""
    has_shell = isinstance(life.phase, Starting | Ready | Unready) or life.next_image is not None
    wanted = life.order.next_image if has_shell and not isinstance(life.phase, Ended) else None
    if wanted == life.next_image:
        return life, effects
    return replace(life, next_image=wanted, next_pull=""), [msg.PullNext(image=wanted), *effects]
