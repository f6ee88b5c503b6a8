"""The interface between HTTP handlers and their node, implemented by node/api_backend.py.

For a consistent view, read `state` once and keep using that value.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection, Mapping
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from pathlib import Path
from typing import Any, Protocol

import trio
from msgspec import Struct

from gpulayer.core.activity.history import History
from gpulayer.core.activity.rows import Series
from gpulayer.core.cluster.commands import Command
from gpulayer.core.metrics.leader_counts import LeaderCounts
from gpulayer.core.metrics.restart_total import RestartTotal
from gpulayer.core.metrics.service_counts import ServiceCounts
from gpulayer.core.placement.plan import Planner, Verdict
from gpulayer.core.replica.messages import Order
from gpulayer.core.uploads import Uploads
from gpulayer.model.activity import Activity, ReplicaGpuUse
from gpulayer.model.autoscaling import CurrentLoad
from gpulayer.model.check import CheckStatus
from gpulayer.model.cluster import ClusterState, Job
from gpulayer.model.gateway import Catalog
from gpulayer.model.ids import AttemptId, JobId, NodeId
from gpulayer.model.node_view import Table
from gpulayer.model.replica import ReplicaStatus, SandboxState
from gpulayer.model.secret import Sealed
from gpulayer.model.traffic import Traffic
from gpulayer.runtime.net.bundle_fetch import BundleFetcher
from gpulayer.runtime.process.session_command import Surroundings
from gpulayer.runtime.storage.usage_ledger import UsageLedger
from gpulayer.wire.peer.messages import RequestHead


class Difference(Struct, frozen=True, kw_only=True):
    """A difference between the host and its assignments."""

    kind: str
    text: str
    pids: tuple[int, ...] = ()
    job: str = ""
    replica: int | None = None
    hint: str = ""


class AuditReport(Struct, frozen=True, kw_only=True):
    checked_at_utc: float
    differences: tuple[Difference, ...]
    replicas_checked: int
    processes_seen: int


class LogMember(Struct, frozen=True, kw_only=True):
    """The replication progress of a follower, as the leader sees it."""

    match: int
    """The highest index up to which its log is known to match the leader's."""
    answered_seconds_ago: float | None
    """None if it has not responded to this leader."""


class LogStatus(Struct, frozen=True, kw_only=True):
    """The state of this node's log replica."""

    role: str
    """leader, follower or candidate; `failed` after a failed write."""
    last_index: int
    """The last entry, committed or not."""
    last_term: int
    members: Mapping[NodeId, LogMember]
    """The followers; empty unless this node is the leader."""
    remarks: Mapping[NodeId, str]
    """Why a node is not a voter, or should not be one; empty unless this node is the leader."""
    first_index: int
    """The oldest retained entry; 0 if there is none."""
    snapshot_index: int
    last_write_seconds: float
    waiting_write_seconds: float
    """The age of the oldest pending write, which reveals a hung disk."""


class JobSeries(Struct, frozen=True, kw_only=True):
    """The last hour of a job, added up over the nodes."""

    end_utc: float
    series: Mapping[str, Series]
    missing: tuple[str, ...]
    """The names of the nodes whose newest rows are lacking."""


class PeerAnswer(Protocol):
    """A streamed response from another node."""

    @property
    def status(self) -> int: ...
    @property
    def headers(self) -> tuple[tuple[str, str], ...]: ...
    def parts(self) -> AsyncIterator[bytes]:
        """Yield the body as it arrives. Raises Unreachable if it is cut off."""
        ...

    async def send(self, data: bytes, *, is_last: bool) -> None:
        """Send more of a duplex request's body. Raises Unreachable."""
        ...


class NodeFacade(Protocol):
    """The daemon as the HTTP handlers see it. Call it only from the daemon's trio thread."""

    @property
    def node_id(self) -> NodeId: ...
    @property
    def node_name(self) -> str: ...
    @property
    def leads(self) -> bool:
        """Whether this node is the leader."""
        ...

    @property
    def has_log(self) -> bool:
        """Whether this node has a log replica. Otherwise `state` is empty, and requests that need it are forwarded."""
        ...

    async def read(self) -> None:
        """Wait until `state` includes everything committed before this call. Raises Unreachable without a quorum."""
        ...

    @property
    def age_seconds(self) -> float:
        """An upper bound on how stale `state` is."""
        ...

    def log_status(self) -> LogStatus | None:
        """Return None if this node has no log."""
        ...

    @property
    def removal_notice(self) -> str:
        """Why a member reports that this node was removed from the cluster; empty if none does."""
        ...

    @property
    def running_here(self) -> int:
        """The number of replicas on this host that have not ended."""
        ...

    def end_all_here(self) -> None:
        """Start stopping all local replicas. Only for a removed node, which no leader manages any more."""
        ...

    async def host_answers(self, node: NodeId) -> bool:
        """Probe another node's host now. A refused connection counts as a response."""
        ...

    def has_vote(self, node: NodeId) -> bool:
        """Return whether a node is a voter according to this node's log."""
        ...

    async def hand_over(self) -> None:
        """Transfer leadership and wait for the new leader. Raises Refused if no node can take over."""
        ...

    async def recover(self) -> None:
        """Continue with this node's log as the only voter. api/routes/recovery.py checks the preconditions."""
        ...

    @property
    def leader(self) -> NodeId | None:
        """The last known leader, which may be down."""
        ...

    @property
    def leader_name(self) -> str:
        """The name of the leader; empty if none is known to be up."""
        ...

    @property
    def catalog(self) -> Catalog:
        """The exposed services and gateway keys, as last received from a leader."""

    @property
    def ca_pem(self) -> str:
        """The cluster's CA certificate; empty if it has none yet."""
        ...

    def table(self) -> Table:
        """Return this node's view of all nodes, without any network request."""
        ...

    def ask(self, node: NodeId, head: RequestHead) -> AbstractAsyncContextManager[PeerAnswer]:
        """Send a request to another node over a bulk link.

        The block is entered when the response starts, and leaving it early cancels the remote handler. Raises
        Unreachable, with the code `no_answer` if the request was sent and may have taken effect.
        """
        ...

    @property
    def state(self) -> ClusterState: ...
    @property
    def observed_state(self) -> ClusterState:
        """`state`, with this node's latest observations, which are committed a little later."""
        ...

    @property
    def started_at_utc(self) -> float: ...
    @property
    def warnings(self) -> tuple[str, ...]: ...
    @property
    def not_ready(self) -> str:
        """Why the node is not ready; empty if it is."""
        ...

    @property
    def events(self) -> Any:
        """The node's EventStore."""
        ...

    @property
    def usage(self) -> UsageLedger: ...
    @property
    def version_of_view(self) -> int:
        """A counter that increases with every change of the state or the statuses."""
        ...

    async def wait_for_change(self, seen: int) -> int:
        """Wait until `version_of_view` exceeds `seen`, and return it."""
        ...

    def now_utc(self) -> float:
        """Return the time by this host's clock."""
        ...

    def cluster_time_utc(self) -> float:
        """Return the cluster time, which never decreases and decides when committed deadlines expire."""
        ...

    def new_job_id(self) -> JobId: ...
    def new_token(self) -> tuple[str, str, str]:
        """Return a token id, its secret, and the secret's SHA-256 digest in hex."""
        ...

    def seal(self, value: str) -> Sealed:
        """Encrypt a secret's value for the log. Raises Refused."""
        ...

    def new_secret(self) -> bytes:
        """Return 32 random bytes."""
        ...

    def leaving(self) -> Collection[NodeId]:
        """Return the nodes that the leader keeps empty because they are about to leave."""
        ...

    def keep_empty(self, node: NodeId, seconds: float) -> None:
        """Exclude a node that is about to leave from placement for `seconds`."""
        ...

    def statuses(self) -> Mapping[AttemptId, ReplicaStatus]: ...
    def history(self, attempt: AttemptId) -> tuple[tuple[float, str], ...]:
        """Return an attempt's recent lifecycle events as (seconds ago, text), oldest first."""
        ...

    def check_status(self, attempt: AttemptId) -> CheckStatus | None:
        """Return the latest health check status of an attempt on this node; None if it is not being checked."""
        ...

    def load_of(self, job: JobId) -> CurrentLoad | None:
        """Return an autoscaled service's current load, or None unless this node is the leader."""
        ...

    def traffic(self) -> Mapping[JobId, Traffic]:
        """Return the requests that this node's gateway has handled since the daemon started, about a second ago.

        A service appears after its first request, and may disappear once it is no longer exposed. Counts never fall.
        """
        ...

    def rejected_requests(self) -> Mapping[str, int]:
        """Return how many requests to this node's gateway have reached no service, by error code."""
        ...

    def activity(self) -> Mapping[NodeId, Activity]:
        """Return this node's activity and, on the leader, that of every live node that has reported.

        A node's value stays the same object until its figures change. `version_of_view` does not follow them.
        """
        ...

    @property
    def measurements(self) -> History:
        """This node's own last hour."""
        ...

    async def job_series(self, job: Job) -> JobSeries:
        """Collect a job's series from the nodes, within a few seconds. The result is cached for one step."""
        ...

    def replica_gpu_use(self) -> list[ReplicaGpuUse]:
        """Return the use of each device by each replica that holds it on this node."""
        ...

    def placeable(self) -> Mapping[NodeId, str]:
        """Return, for each node, why nothing may be placed there now; empty if there is no obstacle."""
        ...

    async def when_placed(self, attempt: AttemptId) -> tuple[Verdict, ...] | None:
        """Return each node's verdict at the time the attempt was placed; None if the log has been compacted."""
        ...

    @property
    def planner(self) -> Planner:
        """The node's shared planner, which caches free capacity."""
        ...

    def verified_seconds_ago(self) -> float:
        """Return the age of the latest check of the listening sockets."""
        ...

    @property
    def uploads(self) -> Uploads: ...

    async def propose(self, command: Command) -> Any:
        """Commit a command and return its Accepted. Raises the error that matches a rejection, or StorageFailed."""
        ...

    def store_stats(self) -> Any:
        """Return the log store's statistics, or None if this node has no log."""
        ...

    def counters(self) -> Mapping[str, int]:
        """Return the gossip and peer link counters by name."""
        ...

    def loop_lag_seconds(self, part: float) -> float:
        """Return this quantile (0 to 1) of the event loop's lag over the last minute."""
        ...

    def loop_lag_total(self) -> tuple[int, float]:
        """Return the number of lag samples since the daemon started, and their sum in seconds."""
        ...

    @property
    def orders(self) -> Mapping[AttemptId, Order]:
        """This node's assignments."""
        ...

    @property
    def service_counts(self) -> ServiceCounts: ...
    @property
    def leader_counts(self) -> LeaderCounts: ...
    @property
    def restart_total(self) -> RestartTotal: ...
    @property
    def bind_address(self) -> str: ...
    @property
    def service_ports(self) -> range: ...
    def is_port_reserved(self, port: int) -> bool:
        """Return whether a replica has this service port, which it may not have bound yet."""
        ...

    def expect_datagram(self, content: bytes) -> AbstractContextManager[trio.Event]:
        """Provide an event that is set when exactly this datagram arrives at the peer port."""
        ...

    @property
    def advertise(self) -> str: ...
    def surroundings(self, attempt: AttemptId) -> Surroundings | None:
        """Return where an attempt runs on this node; None if it has not started or has been released."""
        ...

    def announce(self, attempt: AttemptId, kind: str, text: str, *, is_frequent: bool) -> None:
        """Add an event about an attempt. With `is_frequent`, repetitions within a minute are dropped."""
        ...

    @property
    def bundles(self) -> BundleFetcher: ...
    def sandbox(self, attempt: AttemptId) -> Path: ...
    def sandbox_state(self, attempt: AttemptId) -> SandboxState | None: ...
    def log_dir(self, attempt: AttemptId) -> Path: ...
    async def audit(self) -> AuditReport: ...
    def note_left(self) -> str:
        """Record on disk that this node has left, before that is reported to anyone.

        Returns a warning for the user if the write fails, and otherwise an empty string.
        """
        ...

    async def leave(self) -> None:
        """Announce the departure and stop the daemon. Call this once the node is empty and has been removed."""
        ...
