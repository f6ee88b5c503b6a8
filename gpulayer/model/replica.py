"""A replica where it is placed: assignment, runs, phase, endpoint, outcome, and the reasons people see."""

from __future__ import annotations

import signal
from typing import Literal, TypeAlias

import msgspec
from msgspec import Struct

from gpulayer.model.check import CheckStatus
from gpulayer.model.ids import AttemptId, NodeId, ReplicaId

REASON_CODES: tuple[str, ...] = (
    "queued",
    "no_capacity",
    "never_fits",
    "starting",
    "bad_command",
    "bad_workdir",
    "spawn_failed",
    "disk_full",
    "exit_nonzero",
    "exit_zero",
    "signal",
    "never_ready",
    "check_pending",
    "check_failed",
    "check_rejected",
    "unhealthy",
    "crash_loop",
    "start_failures",
    "listens_elsewhere",
    "port_taken",
    "not_listening",
    "too_busy",
    "only_shell_left",
    "timeout",
    "interrupted",
    "supervisor_killed",
    "unkillable",
    "devices_not_clear",
    "device_unavailable",
    "device_unhealthy",
    "device_lost",
    "no_gpu_index",
    "gpu_uuid_rejected",
    "gpu_not_held",
    "cancelled",
    "replica_ended",
    "restart_requested",
    "left_background_processes",
    "cgroup_unavailable",
    "not_accepted",
    "no_current_orders",
    "node_suspect",
    "node_unsupervised",
    "node_silent",
    "node_lost",
    "node_drained",
    "moved",
    "replaced",
    "scaled_down",
    "updating",
)


# Of a start that came to nothing: nothing of the job was executed, and the cause is the host's.
CAUSES_OF_THE_HOST = ("spawn_failed", "disk_full")
# A replica is crash-looping after this many short runs in a row, until a run has been ready for STEADY_SECONDS.
CRASH_LOOP_RUNS = 3
STEADY_SECONDS = 60.0


class Reason(Struct, frozen=True, kw_only=True):
    """Why something is as it is: a stable code, a sentence with numbers, and what to do about it."""

    code: str
    text: str = ""
    hint: str = ""


class Exit(Struct, frozen=True, kw_only=True):
    """How one run ended: exactly one of `code` and `signal`, or neither when nobody saw it (supervisor killed)."""

    run: int
    code: int | None = None
    signal: int | None = None
    ended_by: str = "itself"
    """itself, stop:<why>, timeout, shim_terminated, spawn_failed, interrupted, supervisor_killed (shim/protocol.py)."""
    ended_at_utc: float = 0.0
    uptime_seconds: float = 0.0
    left_background: int = 0
    left_names: tuple[str, ...] = ()

    @property
    def succeeded(self) -> bool:
        return self.code == 0

    @property
    def is_its_own(self) -> bool:
        """It ended for what it did, or did not do. Else it was stopped for another reason, or its host went down."""
        return self.ended_by in ("itself", "timeout", "supervisor_killed", "stop:never_ready", "stop:unhealthy")

    @property
    def signal_text(self) -> str:
        """`9 (SIGKILL)`; empty where no signal ended it."""
        if self.signal is None:
            return ""
        try:
            return f"{self.signal} ({signal.Signals(self.signal).name})"
        except ValueError:
            return str(self.signal)


class Outcome(Struct, frozen=True, kw_only=True):
    """The end of a replica, or of a job, for good."""

    result: Literal["succeeded", "failed", "cancelled", "lost"]
    reason: Reason
    exit: Exit | None = None
    restarts: int = 0


class DeviceShare(Struct, frozen=True, kw_only=True):
    """What a replica holds of one device: 1000 is all of it."""

    uuid: str
    milli: int


class Assignment(Struct, frozen=True, kw_only=True):
    """Replica -> node: the order that one attempt of it shall run there."""

    replica: ReplicaId
    attempt: int
    node: NodeId
    revision: int
    devices: tuple[DeviceShare, ...] = ()
    cpus_milli: int = 0
    memory_mib: int = 0
    disk_mib: int = 0
    restart_serial: int = 0
    """Raised by `job restart`; a run started under a lower one is to be replaced by a new run."""
    withdrawn: Reason | None = None
    """Set: stop it. The assignment stays, and holds its capacity, until its node reports it released."""
    recalled: Reason | None = None
    """Set: do not begin with it any more. A node that has not begun refuses it, and the replica waits again; one that
    has says so (ReplicaAccepted), and this is None again."""
    leaving: bool = False
    """Of a service that is to run elsewhere (core/cluster/eviction.py): it goes on until another copy is ready."""
    start_failed: bool = False
    """It could not be started there, and that was counted against its node."""
    device_fault: Reason | None = None
    """A GPU that it holds has failed."""
    was_adopted: bool = False
    """Begun for an earlier revision that runs the same as this one."""
    restart_permit: int = 0
    """The run that its node may restart if the health check still fails; 0: none."""
    carried_restarts: int = 0
    """Restarts of the instances that failed on other nodes. They count against `max_restarts`."""

    @property
    def id(self) -> AttemptId:
        return AttemptId(self.replica, self.attempt)


class Endpoint(Struct, frozen=True, kw_only=True):
    address: str
    port: int

    def __str__(self) -> str:
        return f"[{self.address}]:{self.port}" if ":" in self.address else f"{self.address}:{self.port}"


class Streaks(Struct, frozen=True, kw_only=True):
    """How many of an attempt's latest runs in a row ended in each way (see core/replica/streaks.py)."""

    short_runs: int = 0
    """Ended before they had been ready for STEADY_SECONDS."""
    failed_starts: int = 0
    unhealthy: int = 0
    """Restarted by the health check."""


class ReplicaStatus(Struct, frozen=True, kw_only=True):
    """What a node says about one assignment of its own: observed, not agreed. Part of the node's record."""

    attempt: AttemptId
    state: ReplicaState
    reason: Reason | None = None
    run: int = 0
    pid: int | None = None
    port: int | None = None
    endpoint: Endpoint | None = None
    """Listed: the replica's own process listens there, as verified at most a second ago."""
    restarts: int = 0
    next_start_at_utc: float | None = None
    """While backing off: when the next run starts."""
    ready_since_utc: float | None = None
    started_at_utc: float | None = None
    last_exit: Exit | None = None
    start_failed: str = ""
    """While no run of the attempt has been ready: the code of why the last one was not."""
    warning: Reason | None = None
    """Something the user should know although it runs (left_background_processes, a cgroup that could not be used)."""
    check: CheckStatus | None = None
    """None without a health check. Updated when the outcome changes, so `last` may not be the latest result."""
    streaks: Streaks = msgspec.field(default_factory=Streaks)

    @property
    def is_restart_due(self) -> bool:
        """Its health check asks for a restart, which needs the leader's permit."""
        return self.state == "unready" and self.check is not None and self.check.restart_due


ReplicaState: TypeAlias = Literal[
    "waiting", "assigned", "starting", "ready", "unready", "backing_off", "stopping", "ended"
]
