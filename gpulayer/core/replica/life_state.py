"""The state of one attempt, and its phases. lifecycle.py has the state machine.

An *attempt* is one placement of a replica on this node, and `order` has its assignment and specification. A *run* is
one execution of its command, so a service that restarts twice has three runs in one attempt. The *shim* is the process
that supervises a run and outlives the daemon. The *shell* is the daemon's code that performs the effects. A run is
*listed* while its endpoint is published to clients, and *gone* when none of its processes is left. A *hold* (`job
hold`) stops the run, but keeps the sandbox and the GPUs for debugging.
"""

from typing import TypeAlias

from msgspec import Struct

from gpulayer.core.replica import messages as msg
from gpulayer.core.replica.drain import Drain
from gpulayer.model.jobs.image import WantedImage
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.replicas.replica import Endpoint, Exit, Listener, Outcome, Streaks
from gpulayer.model.jobs.services.check import CheckStatus, HealthCheck
from gpulayer.model.reasons.commands import RESTART_BY_USER, held_for_debugging
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.units import NEVER, Instant

# Enough for the events of ten restarts. `job explain` shows the history.
HISTORY_MAX = 50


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
    """The latest restart_serial, which `job restart` increases. A run with a lower serial must be replaced."""
    restarts: int = 0
    failures: int = 0
    """The count of recent failures that sets the length of the backoff (backoff.py)."""
    timeout_at: Instant = NEVER
    """When --timeout expires, counted from the first exec. The shim stops a live run, even without a daemon; this
    deadline only unlists that run, or ends the wait for a restart."""
    first_started: Instant | None = None
    start_seconds: float | None = None
    prepared_seconds: float | None = None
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
    background: msg.BackgroundWork | None = None
    """The latest report of a run that outlasts its command."""
    syncing_run: int | None = None
    """The run whose exit has had to wait for its files to reach the disk."""
    is_listening: bool = False
    """This field and the next five describe the latest run."""
    listener: Listener | None = None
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
    relies_on_old_setup: bool = False
    """That command ran before a reboot or for an earlier attempt, and no start has succeeded since."""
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
    is_saving: bool = False
    save_limit: msg.LimitSave = msg.LimitSave()
    """The limit that the shim was last sent."""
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


type Step = tuple[Lifecycle, list[msg.ReplicaEffect]]


def restart_reason(life: Lifecycle) -> Reason:
    """Return why a user wants the run to stop."""
    name = f"{life.order.job_name}.{life.order.assignment.replica.index}"
    return held_for_debugging(name) if life.is_held else RESTART_BY_USER


def endpoint_of(life: Lifecycle) -> Endpoint | None:
    match life.phase:
        case Ready(process=Process(port=int(port))) if life.has_port:
            return Endpoint(address=life.order.assignment.host(life.advertise, life.listener), port=port)
        case _:
            return None


def is_gone(phase: Phase) -> bool:
    """Return whether the latest run has no processes left."""
    return isinstance(phase, BackingOff | Ended) and phase.gone
