"""Define the user-facing status of a job and of its replicas. job_status.py builds it.

wire/api/jobs.py turns these views into JSON, and documents most fields of `JobView`. An *attempt* is one placement of a
replica on a node, and a *run* is one execution of its command. A service at zero replicas is `idle` if a request would
start it, and `parked` if not. A `degraded` job works only in part, as when one of its replicas is not ready.
"""

from collections.abc import Iterable
from typing import Literal, TypeAlias

from msgspec import Struct

from gpulayer.core.views.batches import (
    CheckpointView,
    TasksView,
)
from gpulayer.core.views.directories import DirectoryView
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.jobs.files.pending_weights import MissingUpdate
from gpulayer.model.jobs.files.retention import Retention
from gpulayer.model.jobs.files.weight_sources import GotRevision, WeightSource
from gpulayer.model.jobs.replicas.replica import DeviceShare, Endpoint, Exit, SetAside
from gpulayer.model.jobs.replicas.replica_state import ReplicaState
from gpulayer.model.jobs.replicas.resource_use import ResourceUse
from gpulayer.model.jobs.run.start_hold import HoldCause
from gpulayer.model.jobs.services.check import CheckStatus
from gpulayer.model.jobs.warnings import JobWarning
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.starts import SETTING_UP
from gpulayer.model.scheduling.gpu_time import LowBudget
from gpulayer.model.state.stored_job import Interruption, Overlap, Reservation, Rollout

JobState: TypeAlias = Literal[
    "waiting",
    "starting",
    "running",
    "degraded",
    "updating",
    "idle",
    "parked",
    "stopping",
    "succeeded",
    "failed",
    "cancelled",
    "lost",
]
JOB_STATES: tuple[JobState, ...] = (
    "waiting",
    "starting",
    "running",
    "degraded",
    "updating",
    "idle",
    "parked",
    "stopping",
    "succeeded",
    "failed",
    "cancelled",
    "lost",
)


class Successor(Struct, frozen=True, kw_only=True):
    """An instance of a newer revision that will replace one that is still serving."""

    revision: int
    state: ReplicaState
    reason: Reason | None
    node: str = ""
    """Empty until it is placed."""


class Draining(Struct, frozen=True, kw_only=True):
    """A previous instance of a replica that is finishing its requests."""

    attempt: int
    node: str
    reason: Reason


class ReplicaView(Struct, frozen=True, kw_only=True):
    """The user-facing status of one replica."""

    index: int
    state: ReplicaState
    reason: Reason | None
    """Set unless the replica is ready, or is a batch replica that succeeded."""
    next: str = ""
    """What happens next automatically; empty if nothing does."""
    node: str = ""
    """The name of its node, or of its last node once it has ended."""
    node_id: NodeId | None = None
    """For a waiting replica, its last node, which has its logs."""
    endpoint: Endpoint | None = None
    is_closed: bool = False
    """Clients must use the gateway, and not its endpoint."""
    attempt: int = 0
    attempts: int = 0
    """How many it has had. `attempt` is not the last one if an older run has outlasted its retry."""
    run: int = 0
    pid: int | None = None
    restarts: int = 0
    last_exit: Exit | None = None
    started_at_utc: float | None = None
    ready_since_utc: float | None = None
    next_start_at_utc: float | None = None
    warning: Reason | None = None
    devices: tuple[DeviceShare, ...] = ()
    is_verified: bool = True
    """Whether its node is reachable, so that this status is current."""
    revision: int = 0
    """The running revision; 0 if the replica is not placed."""
    successor: Successor | None = None
    draining: tuple[Draining, ...] = ()
    is_surplus: bool = False
    """Removed by a scale-down, but still holding its resources."""
    check: CheckStatus | None = None
    kill_at_utc: float | None = None
    """While it is stopping: the latest time at which it gets SIGKILL."""
    crash_loop: Reason | None = None
    """Set while its runs keep ending early."""
    retries: int = 0
    preemptions: int = 0
    checkpoint: CheckpointView | None = None
    rank: int | None = None
    """Its place in its gang or group."""
    kept_files: tuple[str, ...] = ()
    """The files that its bundle has not replaced."""
    guest_of: str = ""
    """The team whose host it has borrowed."""


class RolledBack(Struct, frozen=True, kw_only=True):
    """The previous revision, which failed and was rolled back automatically."""

    revision: int
    restored: int | None = None
    reason: Reason


class JobView(Struct, frozen=True, kw_only=True):
    """The user-facing status of one job."""

    id: JobId
    name: str
    kind: Literal["service", "batch"]
    revision: int
    state: JobState
    reason: Reason | None
    """Set unless the job is running, or is a batch that succeeded."""
    replicas: tuple[ReplicaView, ...]
    restarts: int
    submitted_at_utc: float
    ended_at_utc: float | None = None
    rollout: Rollout | None = None
    rolled_back: RolledBack | None = None
    probation: Reason | None = None
    rollback_target: int | None = None
    is_on_cpu: bool = False
    pending_weights: Reason | None = None
    dropped_update: Reason | None = None
    missing_update: MissingUpdate | None = None
    weight_sources: tuple[WeightSource, ...] = ()
    got_revisions: tuple[GotRevision, ...] = ()
    tasks: TasksView | None = None
    owner: str = ""
    failed_start: Reason | None = None
    """Set for an autoscaled service that has no instance left to show its failure."""
    retention: Retention = Retention()
    ended_on_former_node: bool = False
    set_aside: tuple[SetAside, ...] = ()
    interruptions: tuple[Interruption, ...] = ()
    overlaps: tuple[Overlap, ...] = ()
    warnings: tuple[JobWarning, ...] = ()
    engine_builds: tuple[str, ...] = ()
    left_files: tuple[DirectoryView, ...] = ()
    use: ResourceUse | None = None
    agent: str | None = None
    spent_budget: LowBudget | None = None
    held_for: HoldCause | None = None
    reservation: Reservation | None = None
    number: int = 0

    @property
    def start_by_utc(self) -> float | None:
        """The expected start for lists, which cannot afford an outlook for each job."""
        return None if self.reservation is None else self.reservation.start_by_utc

    @property
    def ready(self) -> int:
        return sum(replica.state == "ready" for replica in without_other_ranks(self.kind, self.replicas))

    @property
    def crash_loop(self) -> Reason | None:
        """The reason of the first replica that is crash-looping."""
        return next((replica.crash_loop for replica in self.replicas if replica.crash_loop is not None), None)

    @property
    def warning(self) -> Reason | None:
        """The first warning of any replica, with crash loops first."""
        warnings = (replica.warning for replica in self.replicas if replica.warning is not None)
        return self.crash_loop or next(warnings, self.failed_start)


def without_other_ranks(kind: str, replicas: Iterable[ReplicaView]) -> tuple[ReplicaView, ...]:
    """Count a service's replica on several nodes (a group) once, by keeping only its rank 0."""
    return tuple(view for view in replicas if kind == "batch" or not view.rank)


def has_started(view: ReplicaView) -> bool:
    return view.state in ("ready", "unready", "stopping", "ended") or (
        view.state == "starting" and view.pid is not None and not is_setting_up(view)
    )


def is_setting_up(view: ReplicaView) -> bool:
    return SETTING_UP.matches(view.reason)
