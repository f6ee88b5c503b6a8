"""What the life cycle of a replica hears (events) and wants done (effects), for one attempt.

The agent routes events to the attempt they are about and hands effects on with the attempt's id;
runtime/process/supervisor.py does them.
"""

from __future__ import annotations

from typing import TypeAlias

from msgspec import Struct

from gpulayer.core.base import Tick
from gpulayer.model.check import CheckStage, CheckStatus, HealthCheck
from gpulayer.model.ids import AttemptId
from gpulayer.model.job import JobSpec
from gpulayer.model.node import Accelerator
from gpulayer.model.replica import Assignment, Exit, Outcome, Reason

# --- events -----------------------------------------------------------------------------------------------------


class RunStarted(Struct, frozen=True, kw_only=True):
    """The shim has exec'd the run's process."""

    run: int
    pid: int
    port: int | None
    at_utc: float
    warning: Reason | None = None


class StartFailed(Struct, frozen=True, kw_only=True):
    """Nothing was exec'd: bad command, missing directory, full disk, no port, the shim could not be made."""

    run: int
    reason: Reason
    at_utc: float


class StartRefused(Struct, frozen=True, kw_only=True):
    """Nothing was exec'd, because the assignment cannot be had here: a device of it is not well, or others hold it.
    The replica goes back to the queue; `observed` is what this node sees of those devices."""

    run: int
    reason: Reason
    observed: tuple[Accelerator, ...] = ()


class RunExited(Struct, frozen=True, kw_only=True):
    """The run's first process is reaped and its exit noted on disk; some of its tree may be left."""

    exit: Exit


class TreeGone(Struct, frozen=True, kw_only=True):
    """No process of the run is left, and its devices are clear where the driver can tell."""

    run: int


class ListenerFound(Struct, frozen=True, kw_only=True):
    """The run's own process accepts connections on the advertise address and its port."""

    run: int
    at_utc: float


class ListenerMissing(Struct, frozen=True, kw_only=True):
    """It does not (any more). `reason` says what was found instead, such as listens_elsewhere or port_taken."""

    run: int
    reason: Reason


class CheckReported(Struct, frozen=True, kw_only=True):
    """The outcome of the run's health checks has changed."""

    run: int
    check: HealthCheck
    status: CheckStatus


class ShimDied(Struct, frozen=True, kw_only=True):
    """The supervisor of the run is gone. The shell is ending what it left; TreeGone follows (run = the last known)."""

    run: int
    at_utc: float


class Unkillable(Struct, frozen=True, kw_only=True):
    """SIGKILL was sent and these are still there (uninterruptible sleep)."""

    run: int
    pids: tuple[int, ...]


class DevicesNotClear(Struct, frozen=True, kw_only=True):
    """All processes of the run have ended, and the driver still lists some on its devices. TreeGone follows when it
    does not any more, or has not confirmed it in time."""

    run: int
    text: str


class RunWarning(Struct, frozen=True, kw_only=True):
    """The shell observed a problem with the run, such as the use of another job's GPU. None clears the warning."""

    run: int
    warning: Reason | None


class Withdrawn(Struct, frozen=True, kw_only=True):
    """The order was taken back: end it, release everything."""

    reason: Reason


class RestartRequested(Struct, frozen=True, kw_only=True):
    """A person wants a new run: `serial` is the assignment's restart_serial."""

    serial: int


class OrderAmended(Struct, frozen=True, kw_only=True):
    """The assignment changed in a way that keeps the process: another check or revision, or a restart permit."""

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
    | OrderAmended
    | ShimDied
    | Unkillable
    | DevicesNotClear
    | RunWarning
    | Withdrawn
    | RestartRequested
    | Tick
)

# --- effects ----------------------------------------------------------------------------------------------------


class StartRun(Struct, frozen=True, kw_only=True):
    """Make a shim if there is none, choose a port if the job wants one, exec. `restarts`, `failures` and `serial` are
    stored in the run's marker, so that a daemon that comes back knows them (FoundRun)."""

    run: int
    cause: str
    restarts: int
    failures: int
    restart_serial: int


class StopRun(Struct, frozen=True, kw_only=True):
    """Stop signal, grace, kill, until nothing is left. RunExited and TreeGone follow."""

    run: int
    signal: str
    grace_seconds: float
    why: str


class SetCheck(Struct, frozen=True, kw_only=True):
    """Check the run's health from now on, beginning in `stage`; `check` None: stop checking. CheckReported follows."""

    run: int
    check: HealthCheck | None
    stage: CheckStage = "starting"


class Note(Struct, frozen=True, kw_only=True):
    """A supervisor's line in the replica's log."""

    text: str


class Report(Struct, frozen=True, kw_only=True):
    """Ended for good. To be committed. With `released` false a ReportReleased follows."""

    outcome: Outcome
    released: bool


class ReportReleased(Struct, frozen=True, kw_only=True):
    """Every process is gone."""


class ReportRefused(Struct, frozen=True, kw_only=True):
    """The order cannot be carried out here; nothing of it is left. To be committed: the replica waits again."""

    reason: Reason
    observed: tuple[Accelerator, ...] = ()


class ReportAccepted(Struct, frozen=True, kw_only=True):
    """The order was recalled, and is being carried out here already. To be committed: it goes on."""


class Discard(Struct, frozen=True, kw_only=True):
    """Nothing will run here any more: let the shim go. Logs and sandbox stay for their keeping time."""


class Announce(Struct, frozen=True, kw_only=True):
    """A line for the event feed, `kind` as noun.verb."""

    kind: str
    text: str
    data: tuple[tuple[str, str], ...] = ()


Owed: TypeAlias = Report | ReportReleased | ReportRefused | ReportAccepted
"""What is said again until the log shows it."""
ReplicaEffect: TypeAlias = StartRun | StopRun | SetCheck | Note | Owed | Discard | Announce

# --- what a starting daemon finds -------------------------------------------------------------------------------


class FoundRun(Struct, frozen=True, kw_only=True):
    """The newest run of an attempt, as its marker, its exit note and its shim tell. `alive`: its first process runs."""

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
    """The note on disk; for a run that has neither note nor process, one with ended_by `interrupted` (the host
    rebooted) or `supervisor_killed`."""
    start_failure: Reason | None = None
    """It was not executed, and why."""
    gone: bool = False
    """No process of its tree is left."""
    stopping: str = ""
    check_stage: CheckStage = "starting"
    """The stage of its health check that the previous daemon saved."""


class FoundAttempt(Struct, frozen=True, kw_only=True):
    """A sandbox with the attempt it was made for."""

    attempt: AttemptId
    shim_alive: bool
    first_started_seconds_ago: float | None
    last: FoundRun | None


# --- agent ------------------------------------------------------------------------------------------------------


class Order(Struct, frozen=True, kw_only=True):
    """One assignment to this node with the specification of its revision."""

    assignment: Assignment
    spec: JobSpec
    job_name: str
    outcome_known: bool = False
    """The log has its outcome already; what is owed is only the release, and nothing of it is ever started."""


class OrdersChanged(Struct, frozen=True, kw_only=True):
    """The full list of what this node shall run, as the log has it now. `is_current` False: as it was when the leader
    was last heard; nothing new is begun from it and nothing stopped."""

    orders: tuple[Order, ...]
    is_current: bool = True


class AttemptsFound(Struct, frozen=True, kw_only=True):
    """Once, at the start of the daemon, after the first OrdersChanged: what its sandboxes hold."""

    found: tuple[FoundAttempt, ...]


class AttemptEvent(Struct, frozen=True, kw_only=True):
    attempt: AttemptId
    event: ReplicaEvent


AgentEvent: TypeAlias = OrdersChanged | AttemptsFound | AttemptEvent | Tick


class AttemptEffect(Struct, frozen=True, kw_only=True):
    """`order` carries what the shell needs to know of the job."""

    attempt: AttemptId
    order: Order | None
    """None for an attempt that is in no order any more (a leftover that is being ended)."""
    effect: ReplicaEffect


AgentEffect: TypeAlias = AttemptEffect
