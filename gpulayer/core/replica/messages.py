"""Define the events and effects of the replica lifecycle and the agent.

The agent routes events to their attempt and tags effects with the attempt's id. runtime/process/supervisor.py performs
the effects.

The *agent* (core/agent/core.py) is a node's pure state machine. It gets the node's assignments (`Order`), and keeps one
lifecycle for each *attempt*, which is one placement of a replica. A *run* is one execution of the attempt's command.
The *shell* is the daemon's code that performs effects and sends events. The *shim* is the process that supervises a run
and outlives the daemon. A new daemon learns of a run from its *marker* and its *exit note*, which are files that record
its start and its end.

For example, a batch job's attempt begins with the effect StartRun, which the event RunStarted answers. RunExited then
leads to Report, and TreeGone to ReportReleased and Discard.
"""

from typing import TypeAlias

from msgspec import Struct

from gpulayer.core.base import Tick
from gpulayer.model.ids import AttemptId
from gpulayer.model.jobs.image import WantedImage
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.replicas.replica import Assignment, Exit, Listener, Outcome
from gpulayer.model.jobs.secret import AssignedSecret
from gpulayer.model.jobs.services.check import CheckStage, CheckStatus, HealthCheck
from gpulayer.model.nodes.node import Accelerator
from gpulayer.model.reasons.reason import Reason

# --- events -----------------------------------------------------------------------------------------------------


class RunStarted(Struct, frozen=True, kw_only=True):
    """The shim has exec'd the run's process."""

    run: int
    pid: int
    port: int | None
    at_utc: float
    warning: Reason | None = None
    prepared_seconds: float | None = None


class StartFailed(Struct, frozen=True, kw_only=True):
    """Nothing was executed: bad command, missing directory, full disk, no free port, or the shim failed to start."""

    run: int
    reason: Reason
    at_utc: float


class StartRefused(Struct, frozen=True, kw_only=True):
    """Nothing was executed, because a device is unusable or the image is unavailable. The replica is requeued.

    `observed` is this node's current view of those devices.
    """

    run: int
    reason: Reason
    observed: tuple[Accelerator, ...] = ()


class RunExited(Struct, frozen=True, kw_only=True):
    """The main process was reaped and its exit recorded on disk. Other processes of the run may remain."""

    exit: Exit


class TreeGone(Struct, frozen=True, kw_only=True):
    """No process of the run is left, and its devices are clear where the driver can tell."""

    run: int


class ListenerFound(Struct, frozen=True, kw_only=True):
    """The run's own process accepts connections on its port. It is sent again when `listener` changes."""

    run: int
    at_utc: float
    listener: Listener | None = None


class ListenerMissing(Struct, frozen=True, kw_only=True):
    """The run is not accepting connections. `reason` gives the cause, such as listens_elsewhere or port_taken."""

    run: int
    reason: Reason


class CheckReported(Struct, frozen=True, kw_only=True):
    """The outcome of the run's health checks has changed."""

    run: int
    check: HealthCheck
    status: CheckStatus


class ConnectionsCounted(Struct, frozen=True, kw_only=True):
    """The number of open connections to a draining run's port has changed."""

    run: int
    count: int


class ShimDied(Struct, frozen=True, kw_only=True):
    """The shim died during or after `run`, and the remaining processes are being killed. TreeGone follows."""

    run: int
    at_utc: float


class Unkillable(Struct, frozen=True, kw_only=True):
    """These processes survived SIGKILL (uninterruptible sleep)."""

    run: int
    pids: tuple[int, ...]


class DevicesNotClear(Struct, frozen=True, kw_only=True):
    """All processes have exited, but the driver lists some. TreeGone follows when they clear or time out."""

    run: int
    text: str


class RunWarning(Struct, frozen=True, kw_only=True):
    """The shell observed a problem with the run, such as the use of another job's GPU. None clears the warning."""

    run: int
    warning: Reason | None


class PullProgressed(Struct, frozen=True, kw_only=True):
    """The node is pulling the image of the run that is starting, or of the next revision. Empty `text`: it is done."""

    text: str
    is_next: bool = False


class StartDelayed(Struct, frozen=True, kw_only=True):
    """The run that is starting waits for its bundle, its checkpoint or other ranks. None: it no longer does."""

    run: int
    reason: Reason | None


class Saving(Struct, frozen=True, kw_only=True):
    """The stopping run is writing a save, for which it has at most `seconds` left."""

    run: int
    seconds: float


class BackgroundWork(Struct, frozen=True, kw_only=True):
    """The command of `gpulayer run` has exited with 0. RunExited follows once these processes no longer compute."""

    run: int
    names: str


class SyncingResults(Struct, frozen=True, kw_only=True):
    """The run has exited with 0. RunExited follows once its files are on disk."""

    run: int


class Withdrawn(Struct, frozen=True, kw_only=True):
    """The assignment was withdrawn: stop the attempt and release its resources."""

    reason: Reason
    drain_seconds: float = 0.0
    """How long the run may finish its requests first."""
    grace_seconds_max: float | None = None
    """The assignment's limit on the duration of the stop."""
    is_first_rank_gone: bool = False


class Unlisted(Struct, frozen=True, kw_only=True):
    """Every gateway has confirmed that it sends nothing more to this instance. This may overtake `Withdrawn`."""


class HostStopping(Struct, frozen=True, kw_only=True):
    """The host is shutting down, and the shell starts no further run."""


class RestartRequested(Struct, frozen=True, kw_only=True):
    """A user requested a restart. `serial` is the assignment's restart_serial."""

    serial: int


class OrderAmended(Struct, frozen=True, kw_only=True):
    """The assignment changed in a way that keeps the process: another check or revision, a restart permit or a hold."""

    order: Order


ReplicaEvent: TypeAlias = (
    RunStarted
    | StartFailed
    | StartRefused
    | RunExited
    | TreeGone
    | ListenerFound
    | ListenerMissing
    | CheckReported
    | ConnectionsCounted
    | OrderAmended
    | ShimDied
    | Unkillable
    | BackgroundWork
    | SyncingResults
    | Saving
    | DevicesNotClear
    | RunWarning
    | PullProgressed
    | StartDelayed
    | Withdrawn
    | Unlisted
    | HostStopping
    | RestartRequested
    | Tick
)

# --- effects ----------------------------------------------------------------------------------------------------


class StartRun(Struct, frozen=True, kw_only=True):
    """Start a shim if needed, allocate a port if the job wants one, and exec.

    All fields but `cause` are stored in the run's marker, for the next daemon (FoundRun).
    """

    run: int
    cause: str
    restarts: int
    failures: int
    restart_serial: int
    is_setup: bool = False
    """Execute the job's setup command instead of its command, without a port."""


class StopRun(Struct, frozen=True, kw_only=True):
    """Send the stop signal, then SIGKILL after the grace period. RunExited and TreeGone follow."""

    run: int
    signal: str
    grace_seconds: float
    why: str


class LimitSave(Struct, frozen=True, kw_only=True):
    """Shorten the time for which the shim spares a stopping run that saves."""

    seconds: float | None = None
    is_first_rank_gone: bool = False


class WatchConnections(Struct, frozen=True, kw_only=True):
    """Record that the run is draining. From `after_seconds` on, send ConnectionsCounted until it is stopped."""

    run: int
    after_seconds: float


class SetCheck(Struct, frozen=True, kw_only=True):
    """Check the run's health from now on, beginning in `stage`; `check` None: stop checking. CheckReported follows."""

    run: int
    check: HealthCheck | None
    stage: CheckStage = "starting"


class SetHold(Struct, frozen=True, kw_only=True):
    """Keep the sandbox and devices ready for sessions. If `held` is false, end the sessions; TreeGone follows."""

    run: int
    held: bool


class PullNext(Struct, frozen=True, kw_only=True):
    """Pull the image of the revision that will replace the attempt, and report the result; None: stop pulling."""

    image: WantedImage | None


class Note(Struct, frozen=True, kw_only=True):
    """Write a gpulayer line to the replica's log."""

    text: str


class Report(Struct, frozen=True, kw_only=True):
    """Commit the attempt's final outcome. If `released` is false, ReportReleased follows."""

    outcome: Outcome
    released: bool


class ReportReleased(Struct, frozen=True, kw_only=True):
    """Commit that every process is gone."""


class ReportRefused(Struct, frozen=True, kw_only=True):
    """Commit that this node cannot run the assignment and holds nothing for it, which requeues the replica."""

    reason: Reason
    observed: tuple[Accelerator, ...] = ()


class ReportAccepted(Struct, frozen=True, kw_only=True):
    """Commit that a recalled assignment had already started here, so that it continues."""

    is_preparing: bool = False
    """Its command has not begun."""


class Discard(Struct, frozen=True, kw_only=True):
    """Release the shim. Logs and the sandbox stay until their retention expires."""


class Announce(Struct, frozen=True, kw_only=True):
    """Publish an event. `kind` has the form noun.verb."""

    kind: str
    text: str
    data: tuple[tuple[str, str], ...] = ()


Owed: TypeAlias = Report | ReportReleased | ReportRefused | ReportAccepted
"""A report that is repeated until it is committed."""
ReplicaEffect: TypeAlias = (
    StartRun | StopRun | LimitSave | SetCheck | SetHold | PullNext | WatchConnections | Note | Owed | Discard | Announce
)

# --- adoption ---------------------------------------------------------------------------------------------------


class FoundRun(Struct, frozen=True, kw_only=True):
    """An attempt's latest run, according to its marker, exit note and shim. `alive` refers to the main process."""

    run: int
    pid: int | None
    port: int | None
    started_at_utc: float
    started_seconds_ago: float
    restarts: int
    failures: int
    restart_serial: int
    alive: bool
    exit: Exit | None = None
    """The exit note. A run with neither a note nor a process gets `interrupted` (reboot) or `supervisor_killed`."""
    start_failure: Reason | None = None
    """Why the run was not executed."""
    gone: bool = False
    """No process of the run is left."""
    stopping: str = ""
    kill_in_seconds: float | None = None
    """The rest of a stop's grace period, if the shim reports it."""
    check_stage: CheckStage = "starting"
    """The stage of its health check that the previous daemon saved."""
    is_setup: bool = False
    draining_seconds: float = 0.0
    """The time since a previous daemon began to drain it."""


class FoundAttempt(Struct, frozen=True, kw_only=True):
    """An attempt whose sandbox was found at daemon startup."""

    attempt: AttemptId
    shim_alive: bool
    first_started_seconds_ago: float | None
    last: FoundRun | None
    has_host_rebooted: bool = False
    """Its last run was in an earlier boot."""


# --- agent ------------------------------------------------------------------------------------------------------


class Order(Struct, frozen=True, kw_only=True):
    """One assignment to this node, with the spec of its revision."""

    assignment: Assignment
    spec: JobSpec
    job_name: str
    outcome_known: bool = False
    """The outcome is already committed. The attempt must never start, and only its release remains to be reported."""
    next_image: WantedImage | None = None
    """The image of the revision that will replace this instance, which the node pulls ahead."""
    secrets: tuple[AssignedSecret, ...] = ()
    """The encrypted values for `spec.secrets`."""
    owner: str = ""
    job_number: int = 0
    save_seconds_max: float = 0.0
    is_first_rank_gone: bool = False
    """For a rank with time to save: rank 0 no longer needs it, as it would in a barrier."""
    is_of_agent: bool = False
    awaited_end_utc: float | None = None
    """For a snapshot that takes outputs from its project: when the last job that it runs after has ended."""
    writing_utc: tuple[float, float] | None = None
    """For a job from `run`: when it, and the jobs that it runs after, may have written to its project."""


class OrdersChanged(Struct, frozen=True, kw_only=True):
    """The complete list of this node's assignments.

    If `is_current` is false, the list dates from the last contact with the leader, and nothing is started or stopped.
    """

    orders: tuple[Order, ...]
    is_current: bool = True


class ServeAlone(Struct, frozen=True, kw_only=True):
    """No leader is expected soon: restart the services that the host's last stop has ended, by stale assignments."""


class AttemptsFound(Struct, frozen=True, kw_only=True):
    """The contents of the sandboxes. Sent once at daemon startup, after the first OrdersChanged."""

    found: tuple[FoundAttempt, ...]


class AttemptEvent(Struct, frozen=True, kw_only=True):
    """A lifecycle event, addressed to one attempt."""

    attempt: AttemptId
    event: ReplicaEvent


type AgentEvent = OrdersChanged | AttemptsFound | ServeAlone | AttemptEvent | Tick


class AttemptEffect(Struct, frozen=True, kw_only=True):
    """A lifecycle effect of one attempt, with the job data that the shell needs."""

    attempt: AttemptId
    order: Order | None
    """None for a leftover attempt that is no longer assigned and is being stopped."""
    effect: ReplicaEffect


type AgentEffect = AttemptEffect
