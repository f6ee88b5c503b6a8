"""Enter a phase, with the effects that this always has. The other transitions decide which phase comes next."""

from typing import Literal, assert_never

from msgspec.structs import replace

from gpulayer.core.replica import messages as msg
from gpulayer.core.replica import reasons
from gpulayer.core.replica.drain import Drain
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
    endpoint_of,
)
from gpulayer.model.jobs.replicas.replica import Exit, Outcome
from gpulayer.model.jobs.services.check import CheckStatus
from gpulayer.model.nodes.node import Accelerator
from gpulayer.model.reasons.files import FILLING_DISK, SANDBOX_FULL
from gpulayer.model.reasons.nodes import NODE_LOST
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.units import NEVER, Instant, counted, format_duration

# Without a port there is nothing to probe. A process that survives one second has at least loaded its libraries.
READY_WITHOUT_PORT_AFTER = 1.0


def proceed(life: Lifecycle, now: Instant) -> Step:
    """Apply the transitions that depend only on time."""
    match life.phase:
        case Starting(process=process) | Ready(process=process) | Unready(process=process) if life.timeout_at <= now:
            phase = Stopping(process=process, reason=reasons.timed_out(life.spec), cancelled=False)
            seconds = life.spec.stop_grace_seconds + pre_stop_seconds(life)
            kill_at = life.kill_at if life.is_saving else Instant(life.timeout_at + seconds)
            return replace(life, phase=phase, kill_at=kill_at), []
        case Starting(process=process, ready_at=ready_at) if ready_at <= now:
            return become_ready(life, process, process.started_at_utc + READY_WITHOUT_PORT_AFTER, now)
        case Starting(process=process, reason=seen, start_deadline=start_deadline) if start_deadline <= now:
            life = replace(life, timed_out_check=life.spec.check)
            return begin_stop(life, process, reasons.never_ready(life.spec, seen), cancelled=False)
        case BackingOff(gone=gone) if life.timeout_at <= now:
            return end_attempt(life, "failed", reasons.timed_out(life.spec), life.last_exit, gone=gone)
        case BackingOff(until=until, gone=True, cause=cause, counts=counts) if until <= now and not life.is_held:
            return launch(life, cause, counts=counts)
        case Stopping(process=process, reason=reason, stop_at=stop_at, drain=draining) if stop_at <= now:
            return preceded_by(_drain_timed_out(life, draining), begin_stop(life, process, reason, cancelled=True))
        case Launching() | Starting() | Ready() | Unready() | Stopping() | BackingOff() | Ended():
            return life, []
        case _:
            assert_never(life.phase)


def launch(life: Lifecycle, cause: str, *, counts: bool = False) -> Step:
    life = replace(
        life,
        phase=Launching(),
        run=life.run + 1,
        run_serial=life.serial_wanted,
        restarts=life.restarts + (1 if counts else 0),
        start_warning=None,
        run_warning=None,
        unkillable=(),
        not_clear="",
        kill_at=NEVER,
        cut_at=NEVER,
        is_listening=False,
        listener=None,
        first_ready=None,
        health=CheckStatus(),
        passed_check=None,
        is_setup=life.needs_setup,
    )
    cause = f"setup: {cause}" if life.is_setup else cause
    start = msg.StartRun(
        run=life.run,
        cause=cause,
        restarts=life.restarts,
        failures=life.failures,
        restart_serial=life.run_serial,
        is_setup=life.is_setup,
    )
    return life, [start, announcement(life, "replica.starting", f"starting run {life.run}: {cause}", cause=cause)]


def become_ready(life: Lifecycle, process: Process, since_utc: float, now: Instant) -> Step:
    if life.first_ready is None:
        is_adopted = isinstance(life.phase, Starting) and life.phase.is_adopted
        life = replace(life, first_ready=process.started if is_adopted else now)
        if not is_adopted:
            life = replace(life, start_seconds=round(now - process.started + (life.prepared_seconds or 0.0), 1))
    life = replace(life, phase=Ready(process=process, since_utc=since_utc), has_been_ready=True, start_failed="")
    endpoint = endpoint_of(life)
    where = f" at {endpoint}" if endpoint is not None else ""
    data = {"endpoint": str(endpoint)} if endpoint is not None else {}
    return life, [announcement(life, "replica.ready", f"run {life.run} is ready{where}", **data)]


def become_unready(life: Lifecycle, process: Process, reason: Reason) -> Step:
    life = replace(life, phase=Unready(process=process, reason=reason))
    text = f"run {life.run} is no longer ready: {reason.text or reason.code}"
    return life, [announcement(life, "replica.unready", text, reason=reason.code)]


def begin_stop(life: Lifecycle, process: Process, reason: Reason, *, cancelled: bool) -> Step:
    life = replace(life, phase=Stopping(process=process, reason=reason, cancelled=cancelled))
    text = f"stopping run {life.run}: {reason.text or reason.code}"
    return life, [
        stop_run(life, reason.code),
        msg.Note(text=f"stopping: {reason.text or reason.code}"),
        announcement(life, "replica.stopping", text, reason=reason.code),
    ]


def stop_run(life: Lifecycle, why: str) -> msg.StopRun:
    return msg.StopRun(run=life.run, signal=life.spec.stop_signal, grace_seconds=life.spec.stop_grace_seconds, why=why)


def sweep_run(run: int) -> msg.StopRun:
    """Kill a run whose shim is dead. Without the shim, a graceful stop cannot be observed."""
    return msg.StopRun(run=run, signal="KILL", grace_seconds=0.0, why="supervisor_killed")


def pre_stop_seconds(life: Lifecycle) -> float:
    return 0.0 if life.spec.pre_stop is None or life.is_setup else life.spec.pre_stop_timeout_seconds


def _drain_timed_out(life: Lifecycle, draining: Drain | None) -> list[msg.ReplicaEffect]:
    if draining is None or not draining.connections:
        return []
    left = counted(draining.connections, "connection")
    text = f"the drain timeout of {format_duration(draining.timeout_seconds)} has passed with {left} open"
    return [
        msg.Note(text=text),
        announcement(life, "replica.drain_timed_out", text, connections=str(draining.connections)),
    ]


def end_declined(life: Lifecycle, reason: Reason, observed: tuple[Accelerator, ...]) -> Step:
    refused = msg.ReportRefused(reason=reason, observed=observed)
    text = f"cannot start run {max(1, life.run)} on this node: {reason.text or reason.code}"
    life = replace(life, phase=Ended(outcome=None, gone=True, refused=refused))
    announce = announcement(life, "replica.refused", text, reason=reason.code)
    return life, [msg.Note(text=f"{text}; the replica is requeued"), announce, refused, msg.Discard()]


def end_cancelled(life: Lifecycle, reason: Reason, exit: Exit | None, *, gone: bool) -> Step:
    if reason.code in (SANDBOX_FULL.code, FILLING_DISK.code):  # another run would find the same sandbox
        return end_attempt(life, "failed", reason, exit, gone=gone)
    return end_attempt(life, "lost" if reason.code == NODE_LOST.code else "cancelled", reason, exit, gone=gone)


def end_attempt(
    life: Lifecycle,
    result: Literal["succeeded", "failed", "cancelled", "lost"],
    reason: Reason,
    exit: Exit | None,
    *,
    gone: bool,
) -> Step:
    if life.all_restarts and result in ("succeeded", "failed"):
        count = "1 restart" if life.all_restarts == 1 else f"{life.all_restarts} restarts"
        reason = replace(reason, text=f"{reason.text or reason.code}, after {count}")
    warning = life.exit_warning
    if warning is not None and exit is not None and result != "cancelled":
        # For a success, the warning becomes the reason. A failure keeps its own code, and the warning may explain it.
        code = warning.code if result == "succeeded" else reason.code
        text = f"{reason.text or reason.code}; {warning.text}"
        reason = Reason(
            code=code, text=text, hint=warning.hint if result == "succeeded" else reason.hint or warning.hint
        )
    outcome = Outcome(result=result, reason=reason, exit=exit, restarts=life.all_restarts)
    life = replace(life, phase=Ended(outcome=outcome, gone=gone))
    if gone:
        life = replace(life, unkillable=(), not_clear="")
    text = f"ended ({result}): {reason.text or reason.code}"
    effects: list[msg.ReplicaEffect] = [
        announcement(life, "replica.ended", text, result=result, reason=reason.code),
        msg.Report(outcome=outcome, released=gone),
    ]
    if result != "succeeded":
        effects.insert(0, msg.Note(text=text))
    return life, [*effects, msg.Discard()] if gone else effects


def announcement(life: Lifecycle, kind: str, text: str, **data: str) -> msg.Announce:
    return msg.Announce(kind=kind, text=text, data=(("run", str(life.run)), *data.items()))


def preceded_by(before: list[msg.ReplicaEffect], then: Step) -> Step:
    return then[0], [*before, *then[1]]
