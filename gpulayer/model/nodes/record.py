"""A node's observed state, which only that node writes and gossip replicates to all others.

A record is a small map in which each value carries the version at which it was set:

    node            NodeFacts
    load            Load
    r/<attempt>     ReplicaRecord, one for each attempt that the daemon knows
    tasks           the epoch and the serial of the TaskStates that these entries include
"""

from msgspec import Struct

from gpulayer.model.ids import AttemptId, JobId, NodeId
from gpulayer.model.jobs.replicas.replica import DeviceShare, Filtered, ReplicaStatus
from gpulayer.model.jobs.services.scraping import MetricsPath
from gpulayer.model.nodes.address import Address
from gpulayer.model.nodes.disk import DiskUse
from gpulayer.model.nodes.node import Block, Capabilities, Shutdown
from gpulayer.model.serving.gateway import GatewayFacts

NODE_KEY = "node"
LOAD_KEY = "load"
REPLICA_KEYS = "r/"
TASKS_KEY = "tasks"
# Exceeding these limits produces a warning. Nothing is truncated silently.
RECORD_BYTES_MAX = 256 * 1024
RECORDS_BYTES_MAX = 64 * 1024 * 1024


class MarkedNode(Struct, frozen=True, kw_only=True):
    node: NodeId
    marks: tuple[str, ...]
    """cordoned, draining, blocked, lost."""
    blocks: tuple[Block, ...] = ()
    shutdown: Shutdown | None = None


class NodeFacts(Struct, frozen=True, kw_only=True):
    """The part of a record that rarely changes."""

    name: str
    advertise: str
    """The address in its endpoints."""
    capabilities: Capabilities
    api: Address | None = None
    """The address of its API for other hosts; None if they cannot reach it."""
    gpulayer_version: str = ""
    is_voter: bool = False
    """Whether it is a Raft voter."""
    voter: str = "auto"
    """Its configured preference: yes, no or auto."""
    warnings: tuple[str, ...] = ()
    marked: tuple[MarkedNode, ...] = ()
    """Set by the leader: the restrictions on nodes, for the nodes that have no log."""
    hosts_up: tuple[NodeId, ...] = ()
    """Set by the leader: nodes that gossip considers dead, but whose host responds."""
    hosts_silent: tuple[NodeId, ...] = ()
    """Set by the leader: nodes that gossip considers dead, and whose host does not respond."""
    refusing: tuple[Address, ...] = ()
    """Set by the leader: the entrances of replicas on `hosts_up` that refuse connections (`NodeView.entrance_of`)."""
    supported_level: int = 0
    """The highest feature level that its version supports."""
    pinned_level: int = 0
    """No version below this feature level can start on its data directory."""
    gateway: GatewayFacts | None = None
    """None until a service is exposed."""
    is_usual_voter: bool = False
    """It has lent the only vote for a planned stop, and so gets it back."""
    shutdown: Shutdown | None = None
    epoch: int = 0
    """The run of its daemon."""
    prepared_jobs: tuple[JobId, ...] = ()
    """The sleeping models for which it keeps a prepared process."""


class Load(Struct, frozen=True, kw_only=True):
    """Utilization in steps of 10 %, so that small changes cause no gossip."""

    cpu_percent: int = 0
    memory_percent: int = 0
    disk_percent: int = 0
    disks: tuple[DiskUse, ...] = ()
    """What uses each file system of its data directory. Empty until its first survey."""


class ReplicaRecord(Struct, frozen=True, kw_only=True):
    """One attempt, with enough detail to find it and account for its resources without the log."""

    status: ReplicaStatus
    job_name: str
    kind: str
    """`service` or `batch`."""
    revision: int = 1
    devices: tuple[DeviceShare, ...] = ()
    cpus_milli: int = 0
    memory_mib: int = 0
    disk_mib: int = 0
    gpu_percent: int | None = None
    """The utilization of its GPUs. Reported only for a service that balances on it."""
    metrics: MetricsPath | None = None
    """Where it serves its own Prometheus metrics."""
    ranks: int = 1
    """The size of its service's groups."""
    is_on_loopback: bool = False
    filtered: Filtered = "nothing"

    @property
    def is_closed(self) -> bool:
        """Whether other machines cannot connect to its endpoint."""
        return self.is_on_loopback or self.filtered != "nothing"

    @property
    def is_task(self) -> bool:
        """Batch work has no endpoint, so no gateway or client needs to find it."""
        return self.kind == "batch"


class TaskStates(Struct, frozen=True, kw_only=True):
    """All entries of a node's tasks. They replace those of its gossiped record, unless that is at least as new."""

    node: NodeId
    epoch: int
    serial: int
    entries: dict[str, bytes]


class NodeRecord(Struct, frozen=True, kw_only=True):
    """A decoded record."""

    facts: NodeFacts | None = None
    """None until the first complete record has arrived."""
    load: Load | None = None
    replicas: dict[AttemptId, ReplicaRecord] = {}
