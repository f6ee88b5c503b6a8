"""Run the state machine of one attempt: start, readiness, stop, restart and final outcome.

Pure: events in, effects out. core/agent/core.py owns one `Lifecycle` per assignment and routes events to it.
runtime/process/supervisor.py performs the effects and reports the results. life_state.py has the state,
and transitions/ handles the events.

An *attempt* is one placement of a replica on this node, and a *run* is one execution of its command. A service's
attempt may have many runs. The *shim* is the process that supervises a run and outlives the daemon, so a new daemon
can `adopt` the run. P4 to P8 are guarantees in docs/contributing/architecture.md.

    Launching ── RunStarted ──> Starting ── listener / alive 1 s ──> Ready <──> Unready
        │                          └──────────┬───────────────────────┘
        │ StartFailed                         │ RunExited, ShimDied            StopRun was sent: Stopping
        └───────────────> BackingOff <────────┴────────> Ended
                              └── until, and TreeGone ──> Launching (next run)

With a health check (health.py), Ready also needs the check's verdict, and the check may stop an Unready run.
A withdrawn run may finish its requests in Stopping before StopRun is sent (drain.py).
An assignment may limit the duration of a stop. A second StopRun then kills the run, and its pre-stop command.
A setup command is a run of its own, which stays in Starting. Its success starts the next run without a backoff.
A hold is a restart request that stays in BackingOff until the release. Its sessions count as the run's processes.

Invariants, for every order of events (tests/core/replica/test_invariants.py):
- a run starts only after the previous run's processes are gone (TreeGone), so at most one run is alive;
- no run starts while the assignment is held;
- the command starts only after the setup has succeeded, and the setup never runs after that;
- a batch is never executed again once it may have been executed (P4);
- an endpoint is listed only while Ready (P5), and is removed in the step that stops, loses or suspects the run;
- a run is checked only while it is Starting, Ready or Unready, and a check restarts it only with the leader's permit;
- `released` is reported only after TreeGone (P7), and only Discard follows it;
- events of older runs and duplicate events have no effect.

The caller must answer each StartRun once (RunStarted, StartFailed, StartRefused, or ShimDied with that run's number),
deliver a run's events in order, and send TreeGone after every RunExited, ShimDied and end of a hold.
"""

from typing import TypeAlias, assert_never

from msgspec.structs import replace

from gpulayer.core.base import Tick
from gpulayer.core.replica import drain, reasons
from gpulayer.core.replica import messages as msg
from gpulayer.core.replica.life_state import (
    HISTORY_MAX,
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
from gpulayer.core.replica.transitions.adoption import as_found, exit_found, found_text, process_found, take_over
from gpulayer.core.replica.transitions.endings import (
    on_exited,
    on_process_ended,
    on_shim_died,
    on_start_failed,
    on_start_refused,
    on_tree_gone,
    renew,
)
from gpulayer.core.replica.transitions.phases import (
    announcement,
    end_attempt,
    end_cancelled,
    end_declined,
    launch,
    proceed,
    stop_run,
    sweep_run,
)
from gpulayer.core.replica.transitions.readiness import (
    on_amended,
    on_check_reported,
    on_listener_found,
    on_listener_missing,
    with_checks,
)
from gpulayer.core.replica.transitions.starting import on_pull_progressed, on_started, with_next_image, with_time
from gpulayer.core.replica.transitions.stopping import (
    on_connections_counted,
    on_drained,
    on_host_stopping,
    on_not_clear,
    on_restart_requested,
    on_saving,
    on_unkillable,
    on_unlisted,
    on_warning,
    on_withdrawn,
    with_hold,
    with_kill_time,
    with_save_limit,
)
from gpulayer.model.jobs.replicas.replica import Outcome
from gpulayer.model.reasons.commands import CANCELLED
from gpulayer.model.reasons.kind import codes_of
from gpulayer.model.reasons.nodes import NODE_DRAINED
from gpulayer.model.reasons.queue import PREEMPTED
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.services import MOVED, REPLACED, SCALED_DOWN, YIELDED
from gpulayer.model.units import NEVER, Instant

_OfTheAttempt: TypeAlias = (
    msg.Withdrawn
    | msg.Unlisted
    | msg.HostStopping
    | msg.RestartRequested
    | msg.OrderAmended
    | msg.PullProgressed
    | Tick
)
"""The events that belong to no particular run."""

# These stops follow a withdrawal, which is final. If the attempt is wanted afterwards, a backup has been restored.
_GIVEN_UP = tuple(
    f"stop:{why}" for why in codes_of(CANCELLED, REPLACED, SCALED_DOWN, MOVED, NODE_DRAINED, PREEMPTED, YIELDED)
)


def begin(order: msg.Order, now: Instant, *, advertise: str) -> Step:
    """Start the first run of a new assignment."""
    serial = order.assignment.restart_serial
    life = Lifecycle(order=order, advertise=advertise, phase=Launching(), serial_wanted=serial, run_serial=serial)
    life = replace(life, needs_setup=order.spec.setup is not None, relies_on_old_setup=_inherits_setup(order))
    if order.outcome_known:
        return release(order, None, now, advertise=advertise)
    if order.assignment.withdrawn is not None:
        return _finish_step(life, end_cancelled(life, order.assignment.withdrawn, None, gone=True), now)
    if order.assignment.recalled is not None:
        return _finish_step(life, end_declined(life, order.assignment.recalled, ()), now)
    if life.is_held:
        return _finish_step(life, renew(life, now, gone=True), now)
    revision = order.assignment.revision
    # Name the revision, because users read this log together with the previous attempt's.
    return _finish_step(life, launch(life, "first start" + (f" of revision {revision}" if revision > 1 else "")), now)


def _inherits_setup(order: msg.Order) -> bool:
    """Return whether the attempt gets a directory in which this revision's setup has already run."""
    own, directory = order.assignment, order.assignment.inherits
    is_unchanged = directory is not None and directory.node == own.node and directory.revision == own.revision
    return is_unchanged and order.spec.setup is not None


def adopt(order: msg.Order, found: msg.FoundAttempt, now: Instant, *, advertise: str) -> Step:
    """Resume an attempt that a previous daemon started, without starting anything twice (P8)."""
    last = found.last
    # A replica that a scale-down has removed has its outcome while it is still draining.
    is_draining = last is not None and last.alive and found.shim_alive and drain.timeout_of(order) > 0
    if order.outcome_known and not is_draining:
        return release(order, found, now, advertise=advertise)
    if last is None:
        # Without a marker nothing was executed, so this is safe for a batch too.
        return begin(order, now, advertise=advertise)
    life = as_found(order, last, now, advertise, has_host_rebooted=found.has_host_rebooted)
    if found.first_started_seconds_ago is not None:
        life = with_time(life, Instant(now - found.first_started_seconds_ago))
    if last.start_failure is not None:
        failed = msg.StartFailed(run=last.run, reason=last.start_failure, at_utc=exit_found(last).ended_at_utc)
        life = replace(life, phase=Launching(cancelled=order.assignment.withdrawn))
        return _finish_step(life, on_start_failed(life, failed, now, ended=process_found(last, now).started), now)
    if last.alive and found.shim_alive:
        return _finish_step(life, take_over(life, last, now), now)
    # The main process has exited, or the shim that would report its exit is dead.
    process = process_found(last, now)
    withdrawn = order.assignment.withdrawn
    if withdrawn is not None:
        life = replace(life, phase=Stopping(process=process, reason=withdrawn, cancelled=True))
    elif order.spec.kind == "service" and last.gone and exit_found(last).ended_by in _GIVEN_UP:
        return decline(order, reasons.STOPPED_BEFORE, now, advertise=advertise)
    life, effects = on_exited(life, process, exit_found(last), now)
    if not last.gone and not found.shim_alive:
        effects.insert(0, sweep_run(last.run))
    return _finish_step(life, (life, [announcement(life, "replica.adopted", found_text(last)), *effects]), now)


def release(order: msg.Order, found: msg.FoundAttempt | None, now: Instant, *, advertise: str) -> Step:
    """Stop what is left of an attempt whose outcome is committed, and report the release."""
    last = found.last if found is not None else None
    life = Lifecycle(order=order, advertise=advertise, phase=Ended(outcome=None, gone=True))
    if last is None or found is None:
        return _finish_step(life, (life, [msg.ReportReleased(), msg.Discard()]), now)
    life = as_found(order, last, now, advertise, has_host_rebooted=found.has_host_rebooted)
    life = replace(life, phase=Ended(outcome=None, gone=last.gone), last_exit=last.exit)
    if last.gone:
        return _finish_step(life, (life, [msg.ReportReleased(), msg.Discard()]), now)
    if not found.shim_alive:
        return _finish_step(life, (life, [sweep_run(last.run)]), now)
    stop = [stop_run(life, "leftover")] if last.alive and not last.stopping else []
    return _finish_step(life, (life, list[msg.ReplicaEffect](stop)), now)


def refuse(order: msg.Order, outcome: Outcome, now: Instant, *, advertise: str) -> Step:
    """End an assignment without starting it, because it may have been executed before."""
    life = Lifecycle(order=order, advertise=advertise, phase=Ended(outcome=None, gone=True))
    return _finish_step(life, end_attempt(life, outcome.result, outcome.reason, outcome.exit, gone=True), now)


def decline(order: msg.Order, reason: Reason, now: Instant, *, advertise: str) -> Step:
    """Hand an assignment back to the leader, which places a new attempt. That counts as no failure."""
    life = Lifecycle(order=order, advertise=advertise, phase=Ended(outcome=None, gone=True))
    return _finish_step(life, end_declined(life, reason, ()), now)


def step(life: Lifecycle, event: msg.ReplicaEvent, now: Instant) -> Step:
    if not isinstance(event, _OfTheAttempt) and _run_of(event) != life.run:
        return life, []  # a late event from an older run
    stepped = _step(life, event, now)
    return _finish_step(life, stepped, now)


def _step(life: Lifecycle, event: msg.ReplicaEvent, now: Instant) -> Step:
    match event:
        case msg.RunStarted():
            return on_started(life, event, now)
        case msg.StartFailed():
            return on_start_failed(life, event, now, ended=now)
        case msg.StartRefused():
            return on_start_refused(life, event)
        case msg.RunExited(exit=exit):
            return on_process_ended(life, exit, now)
        case msg.ShimDied():
            return on_shim_died(life, event, now)
        case msg.TreeGone():
            return (life, []) if life.is_holding else on_tree_gone(life, now)
        case msg.ListenerFound():
            return on_listener_found(life, event, now)
        case msg.CheckReported():
            return on_check_reported(life, event, now)
        case msg.OrderAmended(order=order):
            return on_amended(life, order, now)
        case msg.ListenerMissing(reason=reason):
            return on_listener_missing(life, reason)
        case msg.Unkillable(pids=pids):
            return on_unkillable(life, pids)
        case msg.BackgroundWork():
            return replace(life, background=event), []
        case msg.SyncingResults(run=run):
            return replace(life, syncing_run=run), []
        case msg.Saving(seconds=seconds):
            return on_saving(life, seconds, now), []
        case msg.DevicesNotClear(text=text):
            return on_not_clear(life, text)
        case msg.RunWarning(warning=warning):
            return on_warning(life, warning)
        case msg.PullProgressed(text=text, is_next=is_next):
            return on_pull_progressed(life, text, is_next=is_next), []
        case msg.StartDelayed(reason=delay):
            is_launching = isinstance(phase := life.phase, Launching)
            return replace(life, phase=replace(phase, delay=delay)) if is_launching else life, []
        case msg.Withdrawn(reason=reason, drain_seconds=seconds, grace_seconds_max=limit):
            order = replace(life.order, is_first_rank_gone=event.is_first_rank_gone)
            life = replace(life, order=order, grace_seconds_max=limit)
            return on_drained(life, reason, seconds, now) if seconds else on_withdrawn(life, reason, now)
        case msg.Unlisted():
            return on_unlisted(life, now)
        case msg.HostStopping():
            return on_host_stopping(life)
        case msg.ConnectionsCounted(count=count):
            return on_connections_counted(life, count, now)
        case msg.RestartRequested(serial=serial):
            return on_restart_requested(life, serial, now)
        case Tick():
            return proceed(life, now)
        case _:
            assert_never(event)


def deadline(life: Lifecycle) -> Instant:
    """Return when the next Tick is due."""
    match life.phase:
        case Starting(ready_at=ready_at, start_deadline=start_deadline):
            return min(ready_at, start_deadline, life.timeout_at)
        case Ready() | Unready():
            return life.timeout_at
        case BackingOff(until=until, gone=gone):
            return min(until if gone else NEVER, life.timeout_at)
        case Stopping(stop_at=stop_at):
            return min(stop_at, life.cut_at)
        case Ended(gone=False):
            return life.cut_at
        case Launching() | Ended():
            return NEVER
        case _:
            assert_never(life.phase)


def _finish_step(before: Lifecycle, stepped: Step, now: Instant) -> Step:
    """Finish a step: append its announcements to the history and assert the invariants."""
    life, effects = with_next_image(*with_checks(*with_hold(*with_kill_time(*with_save_limit(*stepped), now))))
    announced = tuple((now, effect.text) for effect in effects if isinstance(effect, msg.Announce))
    life = replace(life, history=(before.history + announced)[-HISTORY_MAX:])
    life.check()
    if isinstance(before.phase, Ended) and before.run == life.run:
        assert not any(isinstance(effect, msg.StartRun) for effect in effects)
    return life, effects


def _run_of(
    event: msg.RunStarted
    | msg.StartFailed
    | msg.StartRefused
    | msg.StartDelayed
    | msg.RunExited
    | msg.TreeGone
    | msg.ListenerFound
    | msg.ListenerMissing
    | msg.CheckReported
    | msg.ConnectionsCounted
    | msg.ShimDied
    | msg.Unkillable
    | msg.BackgroundWork
    | msg.SyncingResults
    | msg.Saving
    | msg.RunWarning
    | msg.DevicesNotClear,
) -> int:
    return event.exit.run if isinstance(event, msg.RunExited) else event.run
