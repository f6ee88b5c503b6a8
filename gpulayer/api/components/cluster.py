"""The replicated state and its log, as handlers use them. node/components/cluster.py implements the interface."""

from collections.abc import Mapping
from typing import Protocol

from msgspec import Struct

from gpulayer.core.cluster.applied import Accepted
from gpulayer.core.cluster.commands import Command
from gpulayer.core.placement.explaining.explainer import Verdict
from gpulayer.model.ids import AttemptId, NodeId
from gpulayer.model.jobs.secret import Sealed
from gpulayer.model.state.cluster import ClusterState
from gpulayer.runtime.storage.raft_db import LogStats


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


class Cluster(Protocol):
    """For a consistent view, read `state` once and keep using that value."""

    @property
    def state(self) -> ClusterState: ...

    @property
    def observed_state(self) -> ClusterState:
        """`state`, with this node's latest observations, which are committed a little later."""
        ...

    @property
    def age_seconds(self) -> float:
        """An upper bound on how stale `state` is."""
        ...

    @property
    def leads(self) -> bool:
        """Whether this node is the leader."""
        ...

    @property
    def leader(self) -> NodeId | None:
        """The last known leader, which may be down."""
        ...

    @property
    def has_log(self) -> bool:
        """Whether this node has a log replica. Otherwise `state` is empty, and requests that need it are forwarded."""
        ...

    async def read(self) -> None:
        """Wait until `state` includes everything committed before this call. Raises Unreachable without a quorum."""
        ...

    async def propose(self, command: Command) -> Accepted:
        """Commit a command. Raises the error that matches a rejection, or StorageFailed."""
        ...

    def time_utc(self) -> float:
        """Return the cluster time, which never decreases and decides when committed deadlines expire."""
        ...

    def seal(self, value: str) -> Sealed:
        """Encrypt a secret's value for the log. Raises Refused."""
        ...

    def secret(self, owner: str, name: str, pin: int | None = None) -> str | None:
        """Return the current or the pinned value of an owner's secret, or None if there is none. Raises Refused."""
        ...

    def delivery_problem(self, destination: str) -> str:
        """Return why the leader's last notification of a destination failed, or an empty string."""
        ...

    def deliver_now(self, destination: str) -> None:
        """On the leader: send what waits for a destination without a further pause."""
        ...

    def rotation_waits_for(self) -> list[NodeId]:
        """On the leader: return the nodes that have not completed the current step of the CA's rotation."""
        ...

    def has_vote(self, node: NodeId) -> bool:
        """Return whether a node is a voter according to this node's log."""
        ...

    async def when_placed(self, attempt: AttemptId) -> tuple[Verdict, ...] | None:
        """Return each node's verdict at the time the attempt was placed; None if the log has been compacted."""
        ...

    def log_status(self) -> LogStatus | None:
        """Return None if this node has no log."""
        ...

    def store_stats(self) -> LogStats | None:
        """Return the log store's statistics, or None if this node has no log."""
        ...

    async def recover(self) -> None:
        """Continue with this node's log as the only voter. api/nodes/recovery.py checks the preconditions."""
        ...
