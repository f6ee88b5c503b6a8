"""A placed replica: its assignment, status, endpoint and outcome.

A *replica* is one numbered copy of a job, such as web.1. An *attempt*, also called an *instance*, is one placement of
it on a node, with its own directory there, the *sandbox*. A *run* is one execution of the attempt's command, under a
parent process called the *shim*. For example, web.1 crashes and restarts on gpu1 (attempt 1, run 2), and then moves to
gpu2 (attempt 2). A *gang* is a batch job with one replica, or *rank*, on each of several nodes.

The leader commits an `Assignment` to say what should run, and the node gossips a `ReplicaStatus` to say what does. Each
run ends with an `Exit`, and the replica with an `Outcome`. *Room* means free GPUs, CPUs and memory.
"""

from typing import Literal, TypeAlias

import msgspec
from msgspec import Struct

from gpulayer.model.access.created_accounts import AccountOffer
from gpulayer.model.ids import AttemptId, JobId, NodeId, ReplicaId
from gpulayer.model.jobs.files.directories import Directory
from gpulayer.model.jobs.replicas.replica_state import ReplicaState
from gpulayer.model.jobs.replicas.signals import SIGNAL_NAMES
from gpulayer.model.jobs.services.check import CheckStatus
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.services import DRAIN_REASONS, YIELDED

# A replica is crash-looping after this many short runs in a row, until a run has been ready for STEADY_SECONDS.
CRASH_LOOP_RUNS = 3
STEADY_SECONDS = 60.0
BY_SHUTDOWN = "stop:shutdown"
LOOPBACK = "127.0.0.1"


class SetAside(Struct, frozen=True, kw_only=True):
    """Saves that a restore has left out. They stay in the sandbox of this attempt."""

    job: JobId
    replica: int
    attempt: int
    paths: tuple[str, ...]

    @property
    def command(self) -> str:
        return f"gpulayer job cp {self.job}.{self.replica}:. DIR --attempt {self.attempt}"


class Exit(Struct, frozen=True, kw_only=True):
    """How one run ended. Exactly one of `code` and `signal` is set, or neither if the shim was killed."""

    run: int
    code: int | None = None
    signal: int | None = None
    ended_by: str = "itself"
    """itself, stop:<why>, timeout, shim_terminated, spawn_failed, interrupted, supervisor_killed or not_synced."""
    ended_at_utc: float = 0.0
    uptime_seconds: float = 0.0
    left_background: int = 0
    left_names: tuple[str, ...] = ()
    engine_error: str = ""
    """Why the container engine did not run the command, or could not report its exit."""
    oom_peak_mib: int | None = None
    """Set if the kernel killed one of its processes for lack of memory. 0 if the kernel does not report the peak."""
    policy_limit_mib: int | None = None
    """The memory limit that the cluster's policy gave it."""
    is_host_short: bool = False
    """That kill was for the host's lack of memory, and not at the run's own limit."""

    @property
    def succeeded(self) -> bool:
        return self.code == 0

    @property
    def is_clean(self) -> bool:
        """Whether the program has chosen to end, without an error."""
        return self.succeeded and self.ended_by == "itself"

    @property
    def is_own_fault(self) -> bool:
        """Whether the run itself is to blame, as opposed to an unrelated stop or a host shutdown."""
        return self.ended_by in ("itself", "timeout", "supervisor_killed", "stop:never_ready", "stop:unhealthy")

    @property
    def is_by_host(self) -> bool:
        """Whether the run ended because its host was shut down, or went down."""
        return self.ended_by in (BY_SHUTDOWN, "shim_terminated", "interrupted")

    @property
    def signal_text(self) -> str:
        """A description such as `9 (SIGKILL)`; empty if no signal ended the run."""
        if self.signal is None:
            return ""
        return f"{self.signal} ({SIGNAL_NAMES[self.signal]})" if self.signal in SIGNAL_NAMES else str(self.signal)


class Outcome(Struct, frozen=True, kw_only=True):
    """The final result of a replica or a job."""

    result: Literal["succeeded", "failed", "cancelled", "lost"]
    reason: Reason
    exit: Exit | None = None
    restarts: int = 0


class DeviceShare(Struct, frozen=True, kw_only=True):
    """A replica's share of one device. 1000 is the whole device."""

    uuid: str
    milli: int


class Gang(Struct, frozen=True, kw_only=True):
    """Where the replicas of one start of a gang find each other."""

    peers: tuple[str, ...]
    """The nodes' addresses, by rank."""
    master_port: int
    nodes: tuple[NodeId, ...] = ()
    """The nodes, by rank, for a job that runs Slurm's steps. Several nodes may have one address."""


class Saved(Struct, frozen=True, kw_only=True):
    """A place that has a replica's checkpoint (core/cluster/checkpoints/checkpoints.py)."""

    node: NodeId
    attempt: int
    """The attempt that wrote the files."""
    serial: int = 0
    """0 is that attempt's sandbox. Its copies have increasing numbers."""
    at_utc: float = 0.0
    is_final: bool = False
    """A copy that was made after the attempt had ended."""
    job: JobId | None = None
    """The job of that attempt, if it is an earlier one that the replica's job resumes."""

    @property
    def writer(self) -> tuple[JobId | None, int]:
        return self.job, self.attempt


OwnFiles: TypeAlias = Literal["none", "from_start", "from_use"]
"""What a service's instance has written: nothing, files before it was first ready, or files since then."""


class Assignment(Struct, frozen=True, kw_only=True):
    """The assignment of one attempt of a replica to a node: an instance.

    Its stored flags make three small state machines, which move independently. Modules are those of core/cluster.

    Is it wanted? (`withdrawn`, `recalled`; see `phase`)

        wanted ── a lost node returns with an earlier attempt ──> recalled ── the node has started it ──> wanted
        wanted or recalled ── a stop of any kind ──> withdrawn, which is final
        any state ── the node reports the release ──> removed from the replica

    Does it stay? (`leaving`, only for services; eviction.py and moves.py)

        staying ── a drain, an update, a GPU fault or a move ──> leaving ── the cause goes away ──> staying
        leaving ── its replacement is ready ──> withdrawn

    May its command run? (`gate` and `held`; gates.py and holds.py)

        closed ──> prepared ──> open ── job hold ──> held ── job release ──> open
    """

    replica: ReplicaId
    attempt: int
    node: NodeId
    revision: int
    devices: tuple[DeviceShare, ...] = ()
    cpus_milli: int = 0
    memory_mib: int = 0
    disk_mib: int = 0
    restart_serial: int = 0
    """Increased by `job restart`. A run that started under a lower serial is replaced."""
    withdrawn: Reason | None = None
    """Set when the attempt must stop. It holds its capacity until its node reports the release."""
    recalled: Reason | None = None
    """Set when the attempt must not start any more.

    A node that has not started it refuses it, and the replica waits again. Otherwise the node reports ReplicaAccepted,
    which clears this.
    """
    leaving: bool = False
    """The service replica must move (core/cluster/nodes/eviction.py), and runs until its replacement is ready."""
    start_failed: bool = False
    """It failed to start, and that was counted as a failure of its node."""
    device_fault: Reason | None = None
    """Set if one of its GPUs has failed."""
    was_adopted: bool = False
    """It was started for an earlier revision that runs identically."""
    restart_permit: int = 0
    """The run that its node may restart if the health check still fails; 0: none."""
    carried_restarts: int = 0
    """Restarts of the instances that failed on other nodes. They count against `max_restarts`."""
    held: bool = False
    """Set by `job hold`: no run starts, and the sandbox and devices stay reserved."""
    gang: Gang | None = None
    grace_seconds_max: float | None = None
    """Set by a forced cancel or a drain's deadline: the stop takes at most this long, whatever the job asks for."""
    yield_drain_seconds: float = 0.0
    """Set by a yield to requests that can be held for longer than the default drain timeout, which this replaces."""
    placed_at_utc: float = 0.0
    """0 in an old record."""
    borrowed_from: JobId | None = None
    """It uses room that is reserved for this job, which may preempt it or make it yield, at any priority."""
    makes_room_for: JobId | None = None
    """It moves to another node, so that this job fits (core/cluster/scheduling/moves.py)."""
    gate: Literal["open", "closed", "prepared"] = "open"
    """The command starts only when this is open (core/cluster/jobs/gates.py)."""
    checkpoints: tuple[Saved, ...] = ()
    """Where to find the checkpoint that it starts with, best first."""
    first_rank: Saved | None = None
    """For the other ranks of a gang with a checkpoint: the sandbox of rank 0, whose files they get too."""
    master_port: int = 0
    """For a batch with GPUs that is no gang: a port for torchrun that no other instance on its node has."""
    sandbox_mib_max: int = 0
    """The owner's limit on a sandbox at the time of placement, or 0."""
    is_exclusive: bool = False
    """No other instance may be on its node."""
    requeued_from: tuple[tuple[int, Saved], ...] = ()
    """The sandboxes whose working directories it starts with, each with its replica. A later one's files win."""
    own_files: Literal["", "asked", "none", "from_start", "from_use"] = ""
    """Set while it competes with another instance (core/cluster/services/returned_copies.py)."""
    is_on_loopback: bool = False
    """Its node's gateway is the only way to it (model/access/closed_services.py)."""
    awaits_files: bool = False
    """Its inputs or its checkpoint are on their way, so its GPUs are only reserved (core/cluster/jobs/gates.py)."""
    first_rank_source: Saved | None = None
    """Where rank 0 looks first for its checkpoint, so that this rank can fetch its files at the same time."""
    planned_save_seconds: float = 0.0
    """The time that plans allow for its save after a timeout or a recall (model/jobs/files/save_time.py)."""
    inherits: Directory | None = None
    """The directory that it starts with. It works in one on its own node, and copies one from another node."""
    load: str | None = None
    """It starts with the files of this staged archive instead (model/jobs/files/directories.py)."""
    kept_files: tuple[str, ...] = ()
    """Files of its bundle that were not applied to that directory, because the service had changed them."""
    uncopied_files: tuple[str, ...] = ()
    """What the copy of that directory from another node has left out."""
    lost_at_utc: float = 0.0
    """For a service's instance in `Replica.lost`: when it was declared lost."""
    has_returned_soon: bool = False
    """It was lost only briefly, so its files count for more than its replacement's (returned_copies.py)."""
    may_use_loopback: bool = False
    """It may listen on loopback or on its node's address (model/access/closed_services.py)."""
    must_be_closed: bool = False
    """Its node stops it rather than let other machines reach its port."""
    account_offer: AccountOffer | None = None
    may_return: bool = False
    """If its directory cannot be copied, its node refuses it (core/cluster/services/failed_moves.py)."""
    restore_wait: Reason | None = None
    """While it is set, no run starts. A run that has started goes on (core/cluster/services/restores.py)."""
    guest_of: str = ""
    """The team whose host it has borrowed. Use `guests.guest_of`, which knows of later changes."""
    is_limited_by_policy: bool = False
    """Its node computes a memory limit for it (model/scheduling/memory_policy.py)."""
    counted_limit_mib: int | None = None
    """As in its requirements."""

    @property
    def awaits_copy(self) -> bool:
        """Whether its own directory is only a placeholder, which a copy from another node or a load will replace."""
        is_moving = self.inherits is not None and self.inherits.node != self.node
        return (is_moving or self.load is not None) and self.gate != "open"

    @property
    def has_earlier_files(self) -> bool:
        """Whether it starts with files that a service may have written."""
        return self.inherits is not None or self.load is not None

    @property
    def directory_attempt(self) -> int:
        """The attempt in whose sandbox its working directory is."""
        is_taken_over = self.inherits is not None and self.inherits.node == self.node
        return self.inherits.attempt if self.inherits is not None and is_taken_over else self.attempt

    def host(self, advertise: str, listener: Listener | None = None) -> str:
        """Return the address on which it must listen, or the one that it has chosen if it has a choice."""
        if self.may_use_loopback and listener is not None:
            return listener.address
        return LOOPBACK if self.is_on_loopback else advertise

    @property
    def id(self) -> AttemptId:
        return AttemptId(self.replica, self.attempt)

    @property
    def phase(self) -> Literal["wanted", "recalled", "withdrawn"]:
        if self.withdrawn is not None:
            return "withdrawn"
        return "wanted" if self.recalled is None else "recalled"

    @property
    def has_yielded(self) -> bool:
        return YIELDED.matches(self.withdrawn)

    @property
    def may_drain(self) -> bool:
        """Whether it is withdrawn for a reason that lets it finish its requests."""
        has_time = self.device_fault is None and self.grace_seconds_max is None
        return self.withdrawn is not None and self.withdrawn.code in DRAIN_REASONS and has_time


class Endpoint(Struct, frozen=True, kw_only=True):
    address: str
    port: int

    def __str__(self) -> str:
        return f"[{self.address}]:{self.port}" if ":" in self.address else f"{self.address}:{self.port}"


class Listener(Struct, frozen=True, kw_only=True):
    """Where the kernel shows a run's port."""

    address: str
    """The address at which its own node connects to it."""
    is_on_network: bool
    """The port is bound to a wildcard, or to any address but loopback."""


class Streaks(Struct, frozen=True, kw_only=True):
    """How many of an attempt's latest runs in a row ended in each way (see core/replica/streaks.py)."""

    short_runs: int = 0
    """Ended before they had been ready for STEADY_SECONDS."""
    failed_starts: int = 0
    unhealthy: int = 0
    """Restarted by the health check."""


class ReplicaStatus(Struct, frozen=True, kw_only=True):
    """A node's report about one of its assignments. It is observed state, gossiped in the node's record."""

    attempt: AttemptId
    state: ReplicaState
    reason: Reason | None = None
    run: int = 0
    pid: int | None = None
    port: int | None = None
    endpoint: Endpoint | None = None
    """Set if the replica's own process was seen listening there within the last second."""
    restarts: int = 0
    next_start_at_utc: float | None = None
    """When the next run starts, during a backoff."""
    ready_since_utc: float | None = None
    started_at_utc: float | None = None
    last_exit: Exit | None = None
    start_failed: str = ""
    """The reason code of the last failed run, as long as no run of this attempt has been ready."""
    warning: Reason | None = None
    """A problem that does not stop the replica, such as left_background_processes or cgroup_unavailable."""
    check: CheckStatus | None = None
    """None without a health check. Updated when the outcome changes, so `last` may not be the latest result."""
    streaks: Streaks = msgspec.field(default_factory=Streaks)
    next_pull: str = ""
    """The progress of the node's pull for the revision that will replace this instance."""
    kill_at_utc: float | None = None
    """While it is stopping: the latest time at which its processes get SIGKILL."""
    listener: Listener | None = None
    """Where its latest run was last seen listening."""
    start_seconds: float | None = None
    """How long its command last took to become ready. A restart of the daemon forgets it."""
    prepared_seconds: float | None = None
    """If its latest run has continued in a prepared process: the part of its start that was done ahead."""

    @property
    def is_restart_due(self) -> bool:
        """Its health check asks for a restart, which needs the leader's permit."""
        return self.state == "unready" and self.check is not None and self.check.restart_due


Closing: TypeAlias = Literal["", "filter", "loopback"]
"""How an instance's port is closed, if it must be (model/access/closed_services.py)."""
Filtered: TypeAlias = Literal["nothing", "machines", "machines and accounts"]
"""What a node's packet filter keeps away from a replica's ports."""
SandboxState: TypeAlias = Literal["fresh", "reused"]
