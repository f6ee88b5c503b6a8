"""Run the state machine of one attempt: start, readiness, stop, restart and final outcome.

Pure: events in, effects out. core/agent/core.py owns one `Lifecycle` per assignment and routes events to it.
runtime/process/supervisor.py performs the effects and reports the results.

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

from __future__ import annotations

from typing import Literal, TypeAlias, assert_never

from msgspec import Struct
from msgspec.structs import replace

from gpulayer.core.base import Tick
from gpulayer.core.replica import drain, health, reasons, streaks
from gpulayer.core.replica import messages as msg
from gpulayer.core.replica.drain import UNLISTED_SECONDS, Drain
from gpulayer.model.jobs import backoff
from gpulayer.model.jobs.check import CheckStatus, HealthCheck
from gpulayer.model.jobs.image import WantedImage
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.replica import Endpoint, Exit, Outcome, Reason, ReplicaState, ReplicaStatus, Streaks
from gpulayer.model.nodes.node import Accelerator
from gpulayer.model.units import NEVER, Instant, counted, format_duration

# Without a port there is nothing to probe. A process that survives one second has at least loaded its libraries.
READY_WITHOUT_PORT_AFTER = 1.0

# Stop reasons which imply that other instances are serving.
OTHERS_SERVE = ("replaced", "scaled_down")

# Enough for the events of ten restarts. `job explain` shows the history.
HISTORY_MAX = 50

# --- phases -----------------------------------------------------------------------------------------------------


class Process(Struct, frozen=True, kw_only=True):
    """A process that was executed and is not known to have exited."""

    pid: int | None
    port: int | None
    started: Instant
    started_at_utc: float
    tree_gone: bool = False
    """TreeGone arrived before the exit. The exit will follow, but no second TreeGone."""


class Launching(Struct, frozen=True, kw_only=True):
    """StartRun is pending. A stop request is deferred until the result arrives."""

    cancelled: Reason | None = None
    pull: str = ""
    """The progress of the pull that it waits for."""
    delay: Reason | None = None


class Starting(Struct, frozen=True, kw_only=True):
    """The process is running, but is not ready yet."""

    process: Process
    reason: Reason
    """Why it is not ready."""
    ready_at: Instant = NEVER
    """When a replica without a port becomes ready."""
    start_deadline: Instant = NEVER
    """When the start timeout expires."""
    is_adopted: bool = False
    """A previous daemon started the run, which may have been serving for days."""


class Ready(Struct, frozen=True, kw_only=True):
    """The run is serving, and its endpoint is listed."""

    process: Process
    since_utc: float


class Unready(Struct, frozen=True, kw_only=True):
    """The run is past its start, but is unlisted."""

    process: Process
    reason: Reason


class Stopping(Struct, frozen=True, kw_only=True):
    """The run is being stopped. If `cancelled`, the attempt was withdrawn and no run follows."""

    process: Process
    reason: Reason
    cancelled: bool
    exit: Exit | None = None
    """Set only if cancelled: the main process has exited, but other processes remain."""
    stop_at: Instant = NEVER
    """StopRun is deferred until then. The run is unlisted, but still serves clients with a stale endpoint list."""
    drain: Drain | None = None
    """Set while the run finishes its requests. It determines `stop_at`."""


class BackingOff(Struct, frozen=True, kw_only=True):
    """The next run starts once `until` has passed and the previous process tree is gone."""

    until: Instant
    next_start_at_utc: float | None
    gone: bool
    counts: bool
    """Whether this counts as a restart. Restarts caused by a user or a reboot do not."""
    reason: Reason
    cause: str


class Ended(Struct, frozen=True, kw_only=True):
    """The attempt has ended permanently. `gone` means that no process is left."""

    outcome: Outcome | None
    """None if the outcome was committed before this daemon started, or if the assignment was refused."""
    gone: bool
    refused: msg.ReportRefused | None = None
    """Set if this node cannot run the assignment, so that the replica is requeued."""


Phase: TypeAlias = Launching | Starting | Ready | Unready | Stopping | BackingOff | Ended


class Lifecycle(Struct, frozen=True, kw_only=True):
    """The state of one attempt. `run` is the number of its latest run, or 0 before the first."""

    order: msg.Order
    advertise: str
    """The address in its endpoint."""
    phase: Phase
    run: int = 0
    run_serial: int = 0
    """The restart_serial under which the latest run was started."""
    serial_wanted: int = 0
    restarts: int = 0
    failures: int = 0
    timeout_at: Instant = NEVER
    """When --timeout expires, counted from the first exec. The shim stops a live run, even without a daemon; this
    deadline only unlists that run, or ends the wait for a restart."""
    first_started: Instant | None = None
    has_been_ready: bool = False
    """A run has been ready, or may have been under a previous daemon."""
    start_failed: str = ""
    """The reason code of the last failed start, until a run becomes ready."""
    last_exit: Exit | None = None
    start_warning: Reason | None = None
    run_warning: Reason | None = None
    exit_warning: Reason | None = None
    unkillable: tuple[int, ...] = ()
    not_clear: str = ""
    """What the driver still reports on the devices after all processes have exited."""
    is_listening: bool = False
    """This field and the next four describe the latest run."""
    first_ready: Instant | None = None
    health: CheckStatus = CheckStatus()
    checking: HealthCheck | None = None
    """The check that the shell was last told to run."""
    passed_check: HealthCheck | None = None
    """The check that passed last. Returning to it needs no trial."""
    timed_out_check: HealthCheck | None = None
    """The check under which a run last reached its start timeout."""
    needs_setup: bool = False
    """The job has a setup command that has not succeeded in this sandbox."""
    is_setup: bool = False
    """The latest run is that command."""
    is_holding: bool = False
    """The shell was told to keep the sandbox ready for sessions."""
    next_image: WantedImage | None = None
    """The image that the shell was last told to pull ahead."""
    next_pull: str = ""
    grace_seconds_max: float | None = None
    """The assignment's limit on the duration of a stop."""
    is_unlisted: bool = False
    """Every gateway has confirmed that it sends no further request."""
    kill_at: Instant = NEVER
    """The latest time at which the run gets SIGKILL, once it is being stopped."""
    cut_at: Instant = NEVER
    """When the assignment's limit expires, if the shim would wait longer."""
    streaks: Streaks = Streaks()
    history: tuple[tuple[Instant, str], ...] = ()

    @property
    def spec(self) -> JobSpec:
        return self.order.spec

    @property
    def has_port(self) -> bool:
        """Whether readiness requires a listener. It never does for a batch, a setup, or a group's later ranks."""
        is_head = self.order.assignment.replica.index % self.spec.ranks == 0
        return self.spec.kind == "service" and self.spec.port and is_head and not self.is_setup

    @property
    def is_held(self) -> bool:
        return self.order.assignment.held

    @property
    def all_restarts(self) -> int:
        """Its own restarts, and those of the instances that failed on other nodes."""
        return self.restarts + self.order.assignment.carried_restarts

    def check(self) -> None:
        """Assert the invariants that hold between steps."""
        assert 0 <= self.restarts <= max(0, self.run - 1), (self.restarts, self.run)
        assert self.run_serial <= self.serial_wanted
        most = self.spec.max_restarts
        assert most is None or self.restarts <= most, (self.restarts, most)
        assert self.spec.kind == "service" or self.restarts == 0
        assert len(self.history) <= HISTORY_MAX
        if isinstance(self.phase, BackingOff):
            is_set_up = self.is_setup and not self.needs_setup
            assert self.spec.kind == "service" or is_set_up, "a batch is never executed again"
        if isinstance(self.phase, Stopping):
            assert self.phase.cancelled or self.phase.exit is None
            assert self.phase.exit is None or self.phase.stop_at == NEVER, "a run that has exited has a deferred stop"
            assert self.phase.drain is None or self.phase.drain.stop_at == self.phase.stop_at


Step: TypeAlias = tuple[Lifecycle, list[msg.ReplicaEffect]]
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

# --- entry points -----------------------------------------------------------------------------------------------


def begin(order: msg.Order, now: Instant, *, advertise: str) -> Step:
    """Start the first run of a new assignment."""
    serial = order.assignment.restart_serial
    life = Lifecycle(order=order, advertise=advertise, phase=Launching(), serial_wanted=serial, run_serial=serial)
    life = replace(life, needs_setup=order.spec.setup is not None)
    if order.outcome_known:
        return release(order, None, now, advertise=advertise)
    if order.assignment.withdrawn is not None:
        return _finish_step(life, _cancelled(life, order.assignment.withdrawn, None, gone=True), now)
    if order.assignment.recalled is not None:
        return _finish_step(life, _declined(life, order.assignment.recalled, ()), now)
    if life.is_held:
        return _finish_step(life, _renew(life, now, gone=True), now)
    revision = order.assignment.revision
    # Name the revision, because users read this log together with the previous attempt's.
    return _finish_step(life, _launch(life, "first start" + (f" of revision {revision}" if revision > 1 else "")), now)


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
    life = _as_found(order, last, now, advertise)
    if found.first_started_seconds_ago is not None:
        life = _with_time(life, Instant(now - found.first_started_seconds_ago))
    if last.start_failure is not None:
        failed = msg.StartFailed(run=last.run, reason=last.start_failure, at_utc=_exit_found(last).ended_at_utc)
        life = replace(life, phase=Launching(cancelled=order.assignment.withdrawn))
        return _finish_step(life, _start_failed(life, failed, now, ended=_process_found(last, now).started), now)
    if last.alive and found.shim_alive:
        return _finish_step(life, _take_over(life, last, now), now)
    # The main process has exited, or the shim that would report its exit is dead.
    process = _process_found(last, now)
    withdrawn = order.assignment.withdrawn
    if withdrawn is not None:
        life = replace(life, phase=Stopping(process=process, reason=withdrawn, cancelled=True))
    life, effects = _exited(life, process, _exit_found(last), now)
    if not last.gone and not found.shim_alive:
        effects.insert(0, _sweep(last.run))
    return _finish_step(life, (life, [_announce(life, "replica.adopted", _found_text(last)), *effects]), now)


def release(order: msg.Order, found: msg.FoundAttempt | None, now: Instant, *, advertise: str) -> Step:
    """Stop what is left of an attempt whose outcome is committed, and report the release."""
    last = found.last if found is not None else None
    life = Lifecycle(order=order, advertise=advertise, phase=Ended(outcome=None, gone=True))
    if last is None or found is None:
        return _finish_step(life, (life, [msg.ReportReleased(), msg.Discard()]), now)
    life = _as_found(order, last, now, advertise)
    life = replace(life, phase=Ended(outcome=None, gone=last.gone), last_exit=last.exit)
    if last.gone:
        return _finish_step(life, (life, [msg.ReportReleased(), msg.Discard()]), now)
    if not found.shim_alive:
        return _finish_step(life, (life, [_sweep(last.run)]), now)
    stop = [_stop_run(life, "leftover")] if last.alive and not last.stopping else []
    return _finish_step(life, (life, list[msg.ReplicaEffect](stop)), now)


def refuse(order: msg.Order, reason: Reason, now: Instant, *, advertise: str) -> Step:
    """Fail an assignment without starting it, because it may have been executed before."""
    life = Lifecycle(order=order, advertise=advertise, phase=Ended(outcome=None, gone=True))
    return _finish_step(life, _end(life, "failed", reason, None, gone=True), now)


# --- transitions ------------------------------------------------------------------------------------------------


def step(life: Lifecycle, event: msg.ReplicaEvent, now: Instant) -> Step:
    if not isinstance(event, _OfTheAttempt) and _run_of(event) != life.run:
        return life, []  # a late event from an older run
    stepped = _step(life, event, now)
    return _finish_step(life, stepped, now)


def _step(life: Lifecycle, event: msg.ReplicaEvent, now: Instant) -> Step:
    match event:
        case msg.RunStarted():
            return _started(life, event, now)
        case msg.StartFailed():
            return _start_failed(life, event, now, ended=now)
        case msg.StartRefused():
            return _start_refused(life, event)
        case msg.RunExited(exit=exit):
            return _process_ended(life, exit, now)
        case msg.ShimDied():
            return _shim_died(life, event, now)
        case msg.TreeGone():
            return (life, []) if life.is_holding else _tree_gone(life, now)
        case msg.ListenerFound(at_utc=at_utc):
            return _listener_found(life, at_utc, now)
        case msg.CheckReported():
            return _check_reported(life, event, now)
        case msg.OrderAmended(order=order):
            return _amended(life, order, now)
        case msg.ListenerMissing(reason=reason):
            return _listener_missing(life, reason)
        case msg.Unkillable(pids=pids):
            return _unkillable(life, pids)
        case msg.DevicesNotClear(text=text):
            return _not_clear(life, text)
        case msg.RunWarning(warning=warning):
            return _warned(life, warning)
        case msg.PullProgressed(text=text, is_next=is_next):
            return _pull_progressed(life, text, is_next=is_next), []
        case msg.StartDelayed(reason=delay):
            is_launching = isinstance(phase := life.phase, Launching)
            return replace(life, phase=replace(phase, delay=delay)) if is_launching else life, []
        case msg.Withdrawn(reason=reason, drain_seconds=seconds, grace_seconds_max=limit):
            life = replace(life, grace_seconds_max=limit)
            return _drained(life, reason, seconds, now) if seconds else _withdrawn(life, reason, now)
        case msg.Unlisted():
            return _unlisted(life, now)
        case msg.HostStopping():
            return _host_stopping(life)
        case msg.ConnectionsCounted(count=count):
            return _connections_counted(life, count, now)
        case msg.RestartRequested(serial=serial):
            return _restart_requested(life, serial, now)
        case Tick():
            return _proceed(life, now)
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


def _proceed(life: Lifecycle, now: Instant) -> Step:
    """Apply the transitions that depend only on time."""
    match life.phase:
        case Starting(process=process) | Ready(process=process) | Unready(process=process) if life.timeout_at <= now:
            phase = Stopping(process=process, reason=reasons.timed_out(life.spec), cancelled=False)
            seconds = life.spec.stop_grace_seconds + _pre_stop_seconds(life)
            return replace(life, phase=phase, kill_at=Instant(life.timeout_at + seconds)), []
        case Starting(process=process, ready_at=ready_at) if ready_at <= now:
            return _ready(life, process, process.started_at_utc + READY_WITHOUT_PORT_AFTER, now)
        case Starting(process=process, reason=seen, start_deadline=start_deadline) if start_deadline <= now:
            life = replace(life, timed_out_check=life.spec.check)
            return _stop(life, process, reasons.never_ready(life.spec, seen), cancelled=False)
        case BackingOff(gone=gone) if life.timeout_at <= now:
            return _end(life, "failed", reasons.timed_out(life.spec), life.last_exit, gone=gone)
        case BackingOff(until=until, gone=True, cause=cause, counts=counts) if until <= now and not life.is_held:
            return _launch(life, cause, counts=counts)
        case Stopping(process=process, reason=reason, stop_at=stop_at, drain=draining) if stop_at <= now:
            return _after(_drain_timed_out(life, draining), _stop(life, process, reason, cancelled=True))
        case Launching() | Starting() | Ready() | Unready() | Stopping() | BackingOff() | Ended():
            return life, []
        case _:
            assert_never(life.phase)


# --- starting ---------------------------------------------------------------------------------------------------


def _launch(life: Lifecycle, cause: str, *, counts: bool = False) -> Step:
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
    return life, [start, _announce(life, "replica.starting", f"starting run {life.run}: {cause}", cause=cause)]


def _started(life: Lifecycle, event: msg.RunStarted, now: Instant) -> Step:
    match life.phase:
        case Launching(cancelled=cancelled):
            process = Process(pid=event.pid, port=event.port, started=now, started_at_utc=event.at_utc)
            life = replace(_with_time(life, now), phase=_starting(life, process, now), start_warning=event.warning)
            if cancelled is not None:
                return _stop(life, process, cancelled, cancelled=True)
            if life.serial_wanted > life.run_serial:
                return _stop(life, process, _requested(life), cancelled=False)
            return life, []
        case Starting() | Ready() | Unready() | Stopping() | BackingOff() | Ended():
            return life, []  # duplicate
        case _:
            assert_never(life.phase)


def _with_time(life: Lifecycle, first_started: Instant) -> Lifecycle:
    """Set the deadline from the current timeout. Only the first call's `first_started` counts."""
    limit, since = life.spec.timeout_seconds, first_started if life.first_started is None else life.first_started
    return replace(life, first_started=since, timeout_at=NEVER if limit is None else Instant(since + limit))


def _starting(life: Lifecycle, process: Process, counted_from: Instant) -> Starting:
    if life.is_setup:
        return Starting(process=process, reason=Reason(code="setting_up", text="running the setup command"))
    limit = life.spec.start_timeout_seconds
    start_deadline = Instant(counted_from + limit) if limit is not None else NEVER
    if not life.has_port and life.spec.check is not None:
        pending = health.problem(life.spec.check, CheckStatus())
        assert pending is not None
        return Starting(process=process, reason=pending, start_deadline=start_deadline)
    if not life.has_port:
        return Starting(
            process=process,
            reason=Reason(code="starting", text="started less than a second ago"),
            ready_at=Instant(process.started + READY_WITHOUT_PORT_AFTER),
        )
    return Starting(
        process=process,
        reason=Reason(
            code="not_listening",
            text=f"not listening on port {process.port} yet",
            hint="wait if the model is still loading; the server must listen on $HOST:$PORT",
        ),
        start_deadline=start_deadline,
    )


def _ready(life: Lifecycle, process: Process, since_utc: float, now: Instant) -> Step:
    if life.first_ready is None:
        is_adopted = isinstance(life.phase, Starting) and life.phase.is_adopted
        life = replace(life, first_ready=process.started if is_adopted else now)
    life = replace(life, phase=Ready(process=process, since_utc=since_utc), has_been_ready=True, start_failed="")
    endpoint = _endpoint(life)
    where = f" at {endpoint}" if endpoint is not None else ""
    data = {"endpoint": str(endpoint)} if endpoint is not None else {}
    return life, [_announce(life, "replica.ready", f"run {life.run} is ready{where}", **data)]


def _listener_found(life: Lifecycle, at_utc: float, now: Instant) -> Step:
    match life.phase:
        case Starting() | Unready() if life.has_port:
            return _assess(replace(life, is_listening=True), now, at_utc)
        case Launching() | Starting() | Ready() | Unready() | Stopping() | BackingOff() | Ended():
            return life, []
        case _:
            assert_never(life.phase)


def _listener_missing(life: Lifecycle, reason: Reason) -> Step:
    if not life.has_port:
        return life, []
    match life.phase:
        case Starting() | Ready() | Unready() if life.is_listening:
            return _listener_missing(replace(life, is_listening=False), reason)
        case Unready() if life.health.stage == "unhealthy":
            return life, []  # the failing check is the more useful reason
        case Starting(reason=before) as phase if not (phase.is_adopted and reason.code == "too_busy"):
            life = replace(life, phase=replace(phase, reason=reason))
            # Normal loading needs no event. A wrong address or a taken port does, or the user would wait forever.
            if reason.code == before.code or reason.code == "not_listening":
                return life, []
            return life, [_announce(life, "replica.port_trouble", reason.text or reason.code, reason=reason.code)]
        # An adopted run with a full listen queue is past its start, so the start timeout must not end it (P8).
        case Starting(process=process) | Ready(process=process):
            return _unready(life, process, reason)
        case Unready(process=process):
            return replace(life, phase=Unready(process=process, reason=reason)), []
        case Launching() | Stopping() | BackingOff() | Ended():
            return life, []
        case _:
            assert_never(life.phase)


def _unready(life: Lifecycle, process: Process, reason: Reason) -> Step:
    life = replace(life, phase=Unready(process=process, reason=reason))
    text = f"run {life.run} is no longer ready: {reason.text or reason.code}"
    return life, [_announce(life, "replica.unready", text, reason=reason.code)]


# --- health checks ----------------------------------------------------------------------------------------------


def _check_reported(life: Lifecycle, event: msg.CheckReported, now: Instant) -> Step:
    if event.check != life.checking:
        return life, []  # the check was changed, or the run is stopping
    passed = event.status.last is not None and event.status.last.passed
    notes = [msg.Note(text=text) for text in health.failure_notes(event.check, life.health, event.status)]
    life = replace(life, health=event.status, passed_check=event.check if passed else life.passed_check)
    return _after([*notes], _assess(life, now))


def _amended(life: Lifecycle, order: msg.Order, now: Instant) -> Step:
    before, check = life.spec.check, order.spec.check
    life = replace(life, order=order)
    if life.first_started is not None:
        life = _with_time(life, life.first_started)
    if check != before:
        is_loading = isinstance(life.phase, Starting) and life.health.stage == "starting"
        if check is None or is_loading or not isinstance(life.phase, Starting | Ready | Unready):
            status = CheckStatus()
        elif life.health.stage == "unhealthy":
            status = CheckStatus(stage="unhealthy")
        else:
            status = CheckStatus(stage="healthy" if check == life.passed_check else "trial")
        life = replace(life, health=status, timed_out_check=None)
    return (life, []) if before is None and check is None else _assess(life, now)


def _assess(life: Lifecycle, now: Instant, at_utc: float | None = None) -> Step:
    """List, unlist or restart a live run according to its listener and its health check."""
    phase, check = life.phase, life.spec.check
    if life.is_setup or not isinstance(phase, Starting | Ready | Unready):
        return life, []
    process, is_reachable = phase.process, life.is_listening or not life.has_port
    problem = None if check is None else health.problem(check, life.health)
    if check is None or problem is None:
        if is_reachable and not isinstance(phase, Ready):
            notes: list[msg.ReplicaEffect] = [] if check is None else [msg.Note(text=f"ready: {check.label} passes")]
            since_utc = process.started_at_utc + (now - process.started) if at_utc is None else at_utc
            return _after(notes, _ready(life, process, since_utc, now))
        return life, []
    if life.health.stage == "starting":
        if is_reachable and isinstance(phase, Starting):
            life = replace(life, phase=replace(phase, reason=problem, ready_at=NEVER))
        return life, []
    if isinstance(phase, Unready):
        life, effects = replace(life, phase=replace(phase, reason=problem)), list[msg.ReplicaEffect]()
    else:
        life, effects = _after([msg.Note(text=f"not ready: {problem.text}")], _unready(life, process, problem))
    if life.health.restart_due and life.order.assignment.restart_permit == life.run:
        return _after(effects, _stop(life, process, health.restart_reason(check, life.health), cancelled=False))
    return life, effects


def _with_checks(life: Lifecycle, effects: list[msg.ReplicaEffect]) -> Step:
    """Tell the shell when the check to run has changed. No request is sent before the run itself holds the port."""
    has_begun = not life.is_setup and (life.is_listening or not life.has_port or life.health.stage != "starting")
    wanted = life.spec.check if has_begun and isinstance(life.phase, Starting | Ready | Unready) else None
    if wanted == life.checking:
        return life, effects
    return replace(life, checking=wanted), [msg.SetCheck(run=life.run, check=wanted, stage=life.health.stage), *effects]


# --- images -----------------------------------------------------------------------------------------------------


def _pull_progressed(life: Lifecycle, text: str, *, is_next: bool) -> Lifecycle:
    if is_next:
        return life if life.next_image is None else replace(life, next_pull=text)
    return replace(life, phase=replace(life.phase, pull=text)) if isinstance(life.phase, Launching) else life


def _with_next_image(life: Lifecycle, effects: list[msg.ReplicaEffect]) -> Step:
    """Tell the shell when the image to pull ahead has changed. Before a run has started, there may be no shell."""
    has_shell = isinstance(life.phase, Starting | Ready | Unready) or life.next_image is not None
    wanted = life.order.next_image if has_shell and not isinstance(life.phase, Ended) else None
    if wanted == life.next_image:
        return life, effects
    return replace(life, next_image=wanted, next_pull=""), [msg.PullNext(image=wanted), *effects]


# --- holding ----------------------------------------------------------------------------------------------------


def _with_hold(life: Lifecycle, effects: list[msg.ReplicaEffect]) -> Step:
    """Tell the shell when a hold begins, which is once the run is gone, and when it ends."""
    phase = life.phase
    if not (life.is_held and isinstance(phase, BackingOff)):
        ending = [msg.SetHold(run=life.run, held=False)] if life.is_holding else []
        return replace(life, is_holding=False), [*effects, *ending]
    if life.is_holding or not phase.gone:
        return life, effects
    phase = replace(phase, gone=False, counts=False, reason=_RELEASED, cause=_RELEASED.text, next_start_at_utc=None)
    life = replace(life, phase=phase, is_holding=True, health=CheckStatus(), start_failed="")
    return life, [*effects, msg.SetHold(run=life.run, held=True), msg.Note(text="held until it is released")]


def _requested(life: Lifecycle) -> Reason:
    """Return why a user wants the run to stop."""
    name = f"{life.order.job_name}.{life.order.assignment.replica.index}"
    return reasons.held(name) if life.is_held else _RESTART_REQUESTED


# --- stopping ---------------------------------------------------------------------------------------------------

_RESTART_REQUESTED = Reason(code="restart_requested", text="restart requested")
_RELEASED = Reason(code="restart_requested", text="released from a hold")
# Caps the backoff at a few seconds while the node has no current assignments.
ORDERLESS_FAILURES = 2


def _stop(life: Lifecycle, process: Process, reason: Reason, *, cancelled: bool) -> Step:
    life = replace(life, phase=Stopping(process=process, reason=reason, cancelled=cancelled))
    text = f"stopping run {life.run}: {reason.text or reason.code}"
    return life, [
        _stop_run(life, reason.code),
        msg.Note(text=f"stopping: {reason.text or reason.code}"),
        _announce(life, "replica.stopping", text, reason=reason.code),
    ]


def _stop_run(life: Lifecycle, why: str) -> msg.StopRun:
    return msg.StopRun(run=life.run, signal=life.spec.stop_signal, grace_seconds=life.spec.stop_grace_seconds, why=why)


def _sweep(run: int) -> msg.StopRun:
    """Kill a run whose shim is dead. Without the shim, a graceful stop cannot be observed."""
    return msg.StopRun(run=run, signal="KILL", grace_seconds=0.0, why="supervisor_killed")


def _pre_stop_seconds(life: Lifecycle) -> float:
    return 0.0 if life.spec.pre_stop is None or life.is_setup else life.spec.pre_stop_timeout_seconds


def _with_kill_time(life: Lifecycle, effects: list[msg.ReplicaEffect], now: Instant) -> Step:
    """Record when a stop ends with SIGKILL, and bring that forward to the assignment's limit."""
    phase, limit = life.phase, life.grace_seconds_max
    if limit is not None and isinstance(phase, Stopping) and phase.stop_at != NEVER:
        life, effects = _after(effects, _stop(life, phase.process, phase.reason, cancelled=True))
    if stop := next((effect for effect in effects if isinstance(effect, msg.StopRun)), None):
        seconds = (0.0 if stop.signal == "KILL" else stop.grace_seconds) + _pre_stop_seconds(life)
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


def _withdrawn(life: Lifecycle, reason: Reason, now: Instant) -> Step:
    match life.phase:
        case Launching(cancelled=None):
            return replace(life, phase=Launching(cancelled=reason)), []
        case Ready(process=process) if life.has_port and _others_serve(life, reason):
            phase = Stopping(process=process, reason=reason, cancelled=True, stop_at=Instant(now + UNLISTED_SECONDS))
            return replace(life, phase=phase), []
        case Stopping(process=process, stop_at=stop_at) if stop_at != NEVER and not _others_serve(life, reason):
            return _stop(life, process, reason, cancelled=True)
        case Stopping(process=process, drain=Drain(settled_at=settled_at)):
            # An update has turned draining off.
            phase = Stopping(process=process, reason=reason, cancelled=True, stop_at=settled_at)
            return _proceed(replace(life, phase=phase), now)
        case Starting(process=process) | Ready(process=process) | Unready(process=process):
            return _stop(life, process, reason, cancelled=True)
        case Stopping(process=process, cancelled=False):
            # The signal was already sent and the grace period is running. Only the follow-up changes.
            return replace(life, phase=Stopping(process=process, reason=reason, cancelled=True)), []
        case BackingOff(gone=True):
            return _cancelled(life, reason, life.last_exit, gone=True)
        case BackingOff(gone=False):
            nothing = Process(pid=None, port=None, started=Instant(0.0), started_at_utc=0.0)
            exit = life.last_exit if life.last_exit is not None else Exit(run=life.run)
            return replace(life, phase=Stopping(process=nothing, reason=reason, cancelled=True, exit=exit)), []
        case Launching() | Stopping() | BackingOff() | Ended():
            return life, []  # duplicate, or already ended
        case _:
            assert_never(life.phase)


def _host_stopping(life: Lifecycle) -> Step:
    match life.phase:
        case Starting(process=process) | Ready(process=process) | Unready(process=process):
            return _stop(life, process, Reason(code="shutdown", text="the host is shutting down"), cancelled=False)
        case Stopping(process=process, reason=reason, stop_at=stop_at) if stop_at != NEVER:
            return _stop(life, process, reason, cancelled=True)
        case _:
            return life, []


def _drained(life: Lifecycle, reason: Reason, seconds: float, now: Instant) -> Step:
    """Withdraw a run that may finish its requests. A run that was never listed has none."""
    match life.phase:
        case Ready(process=process) | Unready(process=process) | Starting(process=process, is_adopted=True):
            draining = drain.begin(seconds, now, is_yield=reason.code == "yielded")
            draining = draining.confirmed(now) if life.is_unlisted else draining
            return _begin_drain(life, process, reason, draining, now)
        case Stopping(drain=Drain() as draining) as phase:
            return _with_drain(life, phase, replace(draining, timeout_seconds=seconds), now)
        case _:
            return _withdrawn(life, reason, now)


def _begin_drain(life: Lifecycle, process: Process, reason: Reason, draining: Drain, now: Instant) -> Step:
    text = f"draining run {life.run}: {reason.text or reason.code}"
    effects: list[msg.ReplicaEffect] = [
        msg.WatchConnections(run=life.run, after_seconds=draining.settled_at - now),
        _announce(life, "replica.draining", text, reason=reason.code),
    ]
    return _after(effects, _with_drain(life, Stopping(process=process, reason=reason, cancelled=True), draining, now))


def _unlisted(life: Lifecycle, now: Instant) -> Step:
    life, phase = replace(life, is_unlisted=True), life.phase
    if not isinstance(phase, Stopping) or phase.drain is None or phase.drain.confirmed(now) == phase.drain:
        return life, []
    count_now = msg.WatchConnections(run=life.run, after_seconds=0.0)
    return _after([count_now], _with_drain(life, phase, phase.drain.confirmed(now), now))


def _connections_counted(life: Lifecycle, count: int, now: Instant) -> Step:
    if isinstance(life.phase, Stopping) and life.phase.drain is not None:
        return _with_drain(life, life.phase, replace(life.phase.drain, connections=count), now)
    return life, []


def _with_drain(life: Lifecycle, phase: Stopping, draining: Drain, now: Instant) -> Step:
    return _proceed(replace(life, phase=replace(phase, drain=draining, stop_at=draining.stop_at)), now)


def _drain_timed_out(life: Lifecycle, draining: Drain | None) -> list[msg.ReplicaEffect]:
    if draining is None or not draining.connections:
        return []
    left = counted(draining.connections, "connection")
    text = f"the drain timeout of {format_duration(draining.timeout_seconds)} has passed with {left} open"
    return [
        msg.Note(text=text),
        _announce(life, "replica.drain_timed_out", text, connections=str(draining.connections)),
    ]


def _others_serve(life: Lifecycle, reason: Reason) -> bool:
    """Return whether clients can turn to another instance, also when this one stops first to make room."""
    return reason.code in OTHERS_SERVE or (reason.code == "moved" and life.spec.replicas > 1)


def _restart_requested(life: Lifecycle, serial: int, now: Instant) -> Step:
    if serial <= life.serial_wanted or life.spec.kind == "batch":
        return life, []
    life = replace(life, serial_wanted=serial)
    match life.phase:
        case Starting(process=process) | Ready(process=process) | Unready(process=process):
            return _stop(life, process, _requested(life), cancelled=False)
        case BackingOff() as phase:
            # A manual restart is immediate, does not count, and resets the backoff.
            waiting = replace(
                phase,
                until=now,
                next_start_at_utc=None,
                counts=False,
                reason=_RESTART_REQUESTED,
                cause=_RESTART_REQUESTED.text,
            )
            return _proceed(replace(life, phase=waiting, failures=0, streaks=Streaks()), now)
        case Launching() | Stopping() | Ended():
            return life, []  # serial_wanted takes effect when this run has started or ended
        case _:
            assert_never(life.phase)


def _unkillable(life: Lifecycle, pids: tuple[int, ...]) -> Step:
    if pids == life.unkillable or not pids or _is_gone(life.phase):
        return life, []
    life = replace(life, unkillable=pids)
    return life, [_announce(life, "replica.unkillable", reasons.unkillable(pids).text)]


def _warned(life: Lifecycle, warning: Reason | None) -> Step:
    if warning == life.run_warning or _is_gone(life.phase):
        return life, []
    life = replace(life, run_warning=warning)
    if warning is None:
        return life, []
    text = f"warning: {warning.text}"
    return life, [msg.Note(text=text), _announce(life, "replica.warning", text, reason=warning.code)]


def _not_clear(life: Lifecycle, text: str) -> Step:
    if text == life.not_clear or _is_gone(life.phase):
        return life, []
    # All processes have exited, so none is unkillable.
    life = replace(life, not_clear=text, unkillable=())
    return life, [_announce(life, "replica.devices_not_clear", reasons.devices_not_clear(text).text)]


# --- endings ----------------------------------------------------------------------------------------------------


class _RunEnd(Struct, frozen=True, kw_only=True):
    """How a run ended or failed to start, as input to the restart policy."""

    reason: Reason
    description: str
    failed: bool
    is_host_fault: bool
    """The host was at fault, not the program. The restart policy applies, but the restart does not count."""
    waits: bool
    exit: Exit | None
    ended: Instant
    ended_at_utc: float | None
    uptime_seconds: float
    gone: bool


def _start_failed(life: Lifecycle, event: msg.StartFailed, now: Instant, *, ended: Instant) -> Step:
    match life.phase:
        case Launching(cancelled=None):
            # Neither the job nor the host is at fault. Retry soon: it can start once the leader is reachable.
            has_no_orders = event.reason.code == "no_current_orders"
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
            announce = _announce(life, "replica.start_failed", end.description, reason=event.reason.code)
            if event.reason.code == "timeout":  # the shim's clock ran slightly ahead of ours
                return _after([announce], _end(life, "failed", reasons.timed_out(life.spec), life.last_exit, gone=True))
            if life.serial_wanted > life.run_serial:
                return _after([announce], _renew(life, now, gone=True))
            return _after([announce], _follow(life, end, now))
        case Launching(cancelled=reason) if reason is not None:
            return _cancelled(life, reason, None, gone=True)
        case Launching() | Starting() | Ready() | Unready() | Stopping() | BackingOff() | Ended():
            return life, []
        case _:
            assert_never(life.phase)


def _start_refused(life: Lifecycle, event: msg.StartRefused) -> Step:
    """Requeue the replica. A refusal is not a job failure, so the restart policy does not apply."""
    match life.phase:
        case Launching(cancelled=None):
            return _declined(life, event.reason, event.observed)
        case Launching(cancelled=reason) if reason is not None:
            return _cancelled(life, reason, None, gone=True)
        case Launching() | Starting() | Ready() | Unready() | Stopping() | BackingOff() | Ended():
            return life, []
        case _:
            assert_never(life.phase)


def _declined(life: Lifecycle, reason: Reason, observed: tuple[Accelerator, ...]) -> Step:
    refused = msg.ReportRefused(reason=reason, observed=observed)
    text = f"cannot start run {max(1, life.run)} on this node: {reason.text or reason.code}"
    life = replace(life, phase=Ended(outcome=None, gone=True, refused=refused))
    announce = _announce(life, "replica.refused", text, reason=reason.code)
    return life, [msg.Note(text=f"{text}; the replica is requeued"), announce, refused, msg.Discard()]


def _process_ended(life: Lifecycle, exit: Exit, now: Instant) -> Step:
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
            return _exited(life, process, exit, now)
        case Starting(process=process) | Ready(process=process) | Unready(process=process):
            return _exited(life, process, exit, now)
        case Stopping(process=process, exit=None):
            return _exited(life, process, exit, now)
        case Stopping() | BackingOff() | Ended():
            return life, []  # duplicate
        case _:
            assert_never(life.phase)


def _shim_died(life: Lifecycle, event: msg.ShimDied, now: Instant) -> Step:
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
    return _process_ended(life, exit, now)


def _exited(life: Lifecycle, process: Process, exit: Exit, now: Instant) -> Step:
    """Handle the exit of the main process. Precedence: withdrawal, timeout, manual restart, restart policy."""
    if life.is_setup and exit.succeeded and exit.ended_by == "itself":
        return _setup_succeeded(life, process, exit, now)
    phase = life.phase
    life = replace(
        life, last_exit=exit, exit_warning=None if life.is_setup else reasons.left_in_background(exit, life.spec)
    )
    stopped_for = phase.reason if isinstance(phase, Stopping) and not phase.cancelled else None
    end = _run_end(life, process, exit, stopped_for, now)
    kind = "replica.supervisor_killed" if end.reason.code == "supervisor_killed" else "replica.exited"
    announce = _announce(life, kind, f"run {life.run}: {end.description}", **_exit_data(exit))
    if isinstance(phase, Stopping) and phase.cancelled:
        if life.spec.kind == "batch" and exit.ended_by in ("itself", "timeout"):
            # The batch finished before the stop took effect, so it keeps its outcome.
            return _after([announce], _follow(life, end, now))
        if process.tree_gone:
            return _after([announce], _cancelled(life, phase.reason, exit, gone=True))
        return replace(life, phase=replace(phase, exit=exit, stop_at=NEVER, drain=None)), [announce]
    if exit.ended_by == "timeout":
        return _after([announce], _end(life, "failed", end.reason, exit, gone=end.gone))
    is_requested = life.serial_wanted > life.run_serial or exit.ended_by == "stop:restart_requested"
    if life.spec.kind == "service" and is_requested:
        return _after([announce], _renew(life, now, gone=end.gone))
    return _after([announce], _follow(life, end, now))


def _setup_succeeded(life: Lifecycle, process: Process, exit: Exit, now: Instant) -> Step:
    """Start the command once the setup's processes are gone, unless the attempt was withdrawn."""
    phase, text = life.phase, f"the setup command succeeded after {reasons.seconds(exit.uptime_seconds)}"
    waiting = BackingOff(
        until=now,
        next_start_at_utc=None,
        gone=process.tree_gone,
        counts=False,
        reason=Reason(code="setting_up", text=text),
        cause="setup succeeded",
    )
    life = replace(life, phase=waiting, needs_setup=False, last_exit=None)
    then = (
        _withdrawn(life, phase.reason, now) if isinstance(phase, Stopping) and phase.cancelled else _proceed(life, now)
    )
    return _after([_announce(life, "replica.setup_succeeded", f"run {life.run}: {text}")], then)


def _run_end(life: Lifecycle, process: Process, exit: Exit, stopped_for: Reason | None, now: Instant) -> _RunEnd:
    task = "" if life.spec.completions is None else f".{life.order.assignment.replica.index}"
    reason = reasons.reason_for_exit(exit, life.spec, life.order.job_name + task, life.run_warning)
    if life.is_setup and reason.code in ("exit_nonzero", "signal", "out_of_memory"):
        reason = reasons.setup_failed(exit, reason)
    is_explained = stopped_for is not None and stopped_for.code in ("never_ready", "unhealthy", "interrupted")
    if stopped_for is not None and is_explained and exit.ended_by != "timeout":
        reason = stopped_for
    uptime = exit.uptime_seconds
    return _RunEnd(
        reason=reason,
        description=reasons.describe_exit(exit, reason),
        # Many programs exit with 0 when they are stopped, so only a voluntary exit counts as success.
        failed=not exit.succeeded or exit.ended_by != "itself" or reason.code != "exit_zero",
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


def _follow(life: Lifecycle, end: _RunEnd, now: Instant) -> Step:
    """Apply the restart policy to the end of a run."""
    spec = life.spec
    runs_once = spec.kind == "batch" or spec.has_groups  # core/cluster/groups.py restarts a group
    if runs_once or spec.restart == "never" or (spec.restart == "on_failure" and not end.failed):
        return _end(life, "failed" if end.failed else "succeeded", end.reason, end.exit, gone=end.gone)
    if not end.is_host_fault and spec.max_restarts is not None and life.all_restarts >= spec.max_restarts:
        return _end(life, "failed" if end.failed else "succeeded", end.reason, end.exit, gone=end.gone)
    return _back_off(life, end, now)


def _back_off(life: Lifecycle, end: _RunEnd, now: Instant) -> Step:
    failures = backoff.failures_after(life.failures, end.uptime_seconds)
    delay = backoff.delay(failures) if end.waits else 0.0
    until = Instant(end.ended + delay)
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
    note = f"{end.description}; {then}"
    waiting = BackingOff(
        until=until,
        next_start_at_utc=end.ended_at_utc + delay if end.ended_at_utc is not None else None,
        gone=end.gone,
        counts=not end.is_host_fault,
        reason=replace(end.reason, text=end.description),
        cause=cause,
    )
    life = replace(life, phase=waiting, failures=failures if end.waits else life.failures)
    if end.failed and not end.is_host_fault and not life.has_been_ready:
        life = replace(life, start_failed=end.reason.code)
    data = {"reason": end.reason.code, "delay_seconds": f"{delay:g}", "failures": str(life.failures)}
    announced: list[msg.ReplicaEffect] = [msg.Note(text=then), _announce(life, "replica.backing_off", note, **data)]
    return _after(announced, _proceed(life, now))


def _renew(life: Lifecycle, now: Instant, *, gone: bool) -> Step:
    """Restart at a user's request: immediately, and without counting it."""
    waiting = BackingOff(
        until=now,
        next_start_at_utc=None,
        gone=gone,
        counts=False,
        reason=_RESTART_REQUESTED,
        cause=_RESTART_REQUESTED.text,
    )
    notes: list[msg.ReplicaEffect] = [] if life.is_held else [msg.Note(text="restarting on request")]
    return _after(notes, _proceed(replace(life, phase=waiting, failures=0, streaks=Streaks()), now))


def _tree_gone(life: Lifecycle, now: Instant) -> Step:
    phase = life.phase
    match phase:
        case Starting(process=process) | Ready(process=process) | Unready(process=process):
            process = replace(process, tree_gone=True)
            return replace(life, phase=replace(phase, process=process), unkillable=(), not_clear=""), []
        case Stopping(process=process, exit=None):
            process = replace(process, tree_gone=True)
            return replace(life, phase=replace(phase, process=process), unkillable=(), not_clear=""), []
        case Stopping(reason=reason, exit=exit):
            return _cancelled(life, reason, exit, gone=True)
        case BackingOff(gone=False):
            return _proceed(replace(life, phase=replace(phase, gone=True), unkillable=(), not_clear=""), now)
        case Ended(gone=False):
            return replace(life, phase=replace(phase, gone=True), unkillable=(), not_clear=""), [
                msg.ReportReleased(),
                msg.Discard(),
            ]
        case Launching() | BackingOff() | Ended():
            return life, []
        case _:
            assert_never(phase)


def _cancelled(life: Lifecycle, reason: Reason, exit: Exit | None, *, gone: bool) -> Step:
    if reason.code in ("sandbox_full", "filling_disk"):  # another run would find the same sandbox
        return _end(life, "failed", reason, exit, gone=gone)
    return _end(life, "lost" if reason.code == "node_lost" else "cancelled", reason, exit, gone=gone)


def _end(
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
        _announce(life, "replica.ended", text, result=result, reason=reason.code),
        msg.Report(outcome=outcome, released=gone),
    ]
    if result != "succeeded":
        effects.insert(0, msg.Note(text=text))
    return life, [*effects, msg.Discard()] if gone else effects


def owed(life: Lifecycle, *, outcome_known: bool, is_recalled: bool = False) -> msg.Owed | None:
    """Return the report that still has to be committed. core/agent/core.py repeats it until it is.

    `is_recalled` means that the leader believes the attempt has not started.
    """
    if not isinstance(life.phase, Ended):
        return msg.ReportAccepted() if is_recalled and not outcome_known else None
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


# --- adoption ---------------------------------------------------------------------------------------------------


def _as_found(order: msg.Order, last: msg.FoundRun, now: Instant, advertise: str) -> Lifecycle:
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
        health=CheckStatus(stage="starting" if spec.check is None else last.check_stage),
        grace_seconds_max=order.assignment.grace_seconds_max,
        kill_at=NEVER if last.kill_in_seconds is None else Instant(now + last.kill_in_seconds),
        passed_check=spec.check if last.check_stage in ("healthy", "unhealthy") else None,
    )
    # The start timeout counts from now: the run may have been serving for hours, and must not fail for its start.
    return replace(life, phase=_starting(life, _process_found(last, now), now))


def _process_found(last: msg.FoundRun, now: Instant) -> Process:
    return Process(
        pid=last.pid,
        port=last.port,
        started=Instant(now - max(0.0, last.started_seconds_ago)),
        started_at_utc=last.started_at_utc,
        tree_gone=last.gone,
    )


def _exit_found(last: msg.FoundRun) -> Exit:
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


def _take_over(life: Lifecycle, last: msg.FoundRun, now: Instant) -> Step:
    """Adopt a live run whose shim responds."""
    announce = _announce(life, "replica.adopted", _found_text(last))
    process = _process_found(last, now)
    withdrawn = life.order.assignment.withdrawn
    if last.stopping:
        if withdrawn is not None:
            phase = Stopping(process=process, reason=withdrawn, cancelled=True)
        else:
            phase = Stopping(process=process, reason=_reason_to_stop(life, last.stopping), cancelled=False)
        return replace(life, phase=phase), [announce]
    if withdrawn is not None and not life.is_setup and (seconds := drain.timeout_of(life.order)):
        draining = drain.begin(seconds, now, elapsed_seconds=last.draining_seconds)
        return _after([announce], _begin_drain(life, process, withdrawn, draining, now))
    if withdrawn is not None:
        return _after([announce], _stop(life, process, withdrawn, cancelled=True))
    if life.serial_wanted > life.run_serial:
        return _after([announce], _stop(life, process, _requested(life), cancelled=False))
    if isinstance(life.phase, Starting) and life.has_port:
        reason = Reason(code="not_listening", text=f"adopted after a daemon restart; checking port {last.port}")
        life = replace(life, phase=replace(life.phase, reason=reason, is_adopted=True))
    if life.spec.check is not None and isinstance(life.phase, Starting):
        # The saved stage says whether it is past its start. A run that was loading is checked as a new one is.
        is_past_start = life.health.stage != "starting"
        life = replace(life, phase=replace(life.phase, is_adopted=is_past_start))
        return _after([announce], _assess(replace(life, first_ready=process.started if is_past_start else None), now))
    return _after([announce], _proceed(life, now))


def _reason_to_stop(life: Lifecycle, why: str) -> Reason:
    match why:
        case "never_ready":
            return reasons.never_ready(life.spec, None)
        case "timeout":
            return reasons.timed_out(life.spec)
        case "unhealthy":
            return Reason(code="unhealthy", text="the health check kept failing")
        case "restart_requested" | "held":
            return _requested(life)
        case _:
            return Reason(code="interrupted", text=f"stopped by the previous daemon ({why})")


def _found_text(last: msg.FoundRun) -> str:
    if last.alive:
        return f"adopted run {last.run} (pid {last.pid}), up for {reasons.seconds(last.started_seconds_ago)}"
    return f"run {last.run} ended while the daemon was down"


# --- reporting --------------------------------------------------------------------------------------------------


def status(life: Lifecycle) -> ReplicaStatus:
    """Return the attempt's published status. Every state except ready has a reason (P9)."""
    state, reason, process = _state(life)
    phase = life.phase
    return ReplicaStatus(
        attempt=life.order.assignment.id,
        state=state,
        reason=reason,
        run=life.run,
        pid=process.pid if process is not None else None,
        port=process.port if process is not None else None,
        endpoint=_endpoint(life),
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
    stuck = reasons.unkillable(life.unkillable) if life.unkillable else None
    if stuck is None and life.not_clear:
        stuck = reasons.devices_not_clear(life.not_clear)
    match life.phase:
        case Launching(cancelled=None, pull=pull) if pull:
            return "starting", Reason(code="pulling", text=pull), None
        case Launching(cancelled=None, delay=delay):
            return "starting", delay or Reason(code="starting", text=f"starting run {life.run}"), None
        case Launching(cancelled=reason):
            return "stopping", reason, None
        case Starting(process=process, reason=reason):
            return "starting", reason, process
        case Ready(process=process):
            return "ready", None, process
        case Unready(process=process, reason=reason):
            return "unready", reason, process
        case Stopping(process=process, reason=reason, drain=Drain() as draining):
            return "stopping", draining.reason(reason), process
        case Stopping(process=process, reason=reason, exit=exit):
            return "stopping", stuck or reason, process if exit is None else None
        case BackingOff() if life.is_held:
            return (
                ("unready", _requested(life), None)
                if life.is_holding
                else ("stopping", stuck or _requested(life), None)
            )
        case BackingOff(reason=Reason(code="setting_up") as reason):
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
            known = Reason(code="replica_ended", text="ended; releasing its resources")
            return "ended", outcome.reason if outcome is not None else known, None
        case _:
            assert_never(life.phase)


def _endpoint(life: Lifecycle) -> Endpoint | None:
    match life.phase:
        case Ready(process=Process(port=int(port))) if life.has_port:
            return Endpoint(address=life.advertise, port=port)
        case _:
            return None


def _finish_step(before: Lifecycle, stepped: Step, now: Instant) -> Step:
    """Finish a step: append its announcements to the history and assert the invariants."""
    life, effects = _with_next_image(*_with_checks(*_with_hold(*_with_kill_time(*stepped, now))))
    announced = tuple((now, effect.text) for effect in effects if isinstance(effect, msg.Announce))
    life = replace(life, history=(before.history + announced)[-HISTORY_MAX:])
    life.check()
    if isinstance(before.phase, Ended) and before.run == life.run:
        assert not any(isinstance(effect, msg.StartRun) for effect in effects)
    return life, effects


def _announce(life: Lifecycle, kind: str, text: str, **data: str) -> msg.Announce:
    return msg.Announce(kind=kind, text=text, data=(("run", str(life.run)), *data.items()))


def _after(before: list[msg.ReplicaEffect], then: Step) -> Step:
    return then[0], [*before, *then[1]]


def _exit_data(exit: Exit) -> dict[str, str]:
    how = {"code": exit.code, "signal": exit.signal}
    data = {name: str(number) for name, number in how.items() if number is not None}
    return {**data, "ended_by": exit.ended_by, "uptime_seconds": f"{exit.uptime_seconds:.3f}"}


def _is_gone(phase: Phase) -> bool:
    """Return whether the latest run has no processes left."""
    return isinstance(phase, BackingOff | Ended) and phase.gone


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
    | msg.RunWarning
    | msg.DevicesNotClear,
) -> int:
    return event.exit.run if isinstance(event, msg.RunExited) else event.run
