"""What a handler may ask of its node. node/api_backend.py is the only one that fulfils it.

Reads are of one moment: take `state` once and go on with that value.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection, Mapping
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any, Protocol

from msgspec import Struct

from gpulayer.core.cluster.commands import Command
from gpulayer.core.placement.plan import Planner, Verdict
from gpulayer.model.check import CheckStatus
from gpulayer.model.cluster import ClusterState
from gpulayer.model.ids import AttemptId, JobId, NodeId
from gpulayer.model.node_view import Table
from gpulayer.model.replica import ReplicaStatus
from gpulayer.wire.peer.messages import RequestHead


class Difference(Struct, frozen=True, kw_only=True):
    """Something on the host that is not as the log says."""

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
    """Another node that has the log, as its leader sees it."""

    match: int
    """Up to this entry its log is known to be the leader's."""
    answered_seconds_ago: float | None
    """None: not since this leader was elected."""


class LogStatus(Struct, frozen=True, kw_only=True):
    """This node's copy of the log."""

    role: str
    """leader, follower, candidate; `failed` after a failed write."""
    last_index: int
    """Of the last entry, also where it is not agreed yet."""
    last_term: int
    members: Mapping[NodeId, LogMember]
    """Of a leader: all others."""
    remarks: Mapping[NodeId, str]
    """Of a leader: why a node does not vote, or should not."""
    first_index: int
    """Of the entries that are kept; 0: none is."""
    snapshot_index: int
    last_write_seconds: float
    waiting_write_seconds: float
    """How long the oldest write has been on its way: a disk that hangs shows here."""


class PeerAnswer(Protocol):
    """What another node answers, while it still comes."""

    @property
    def status(self) -> int: ...
    @property
    def headers(self) -> tuple[tuple[str, str], ...]: ...
    def parts(self) -> AsyncIterator[bytes]:
        """The body, as it comes. Raises Unreachable where it breaks off."""
        ...


class NodeFacade(Protocol):
    """The daemon, as the HTTP handlers see it. All of it is called in the daemon's trio thread."""

    @property
    def node_id(self) -> NodeId: ...
    @property
    def node_name(self) -> str: ...
    @property
    def leads(self) -> bool:
        """Whether this node decides: `state` is what was agreed, and `propose` commits."""
        ...

    @property
    def has_log(self) -> bool:
        """Whether `state` is a copy of what was agreed; after `read` it is a current one. Elsewhere it holds nothing to
        answer from, and requests that need it are passed on to the leader (to_leader.py)."""
        ...

    async def read(self) -> None:
        """Until `state` is at least as new as this call. Unreachable where that cannot be known."""
        ...

    @property
    def age_seconds(self) -> float:
        """How old `state` is at most, as a copy of what was agreed."""
        ...

    def log_status(self) -> LogStatus | None:
        """None: this node has no log."""
        ...

    @property
    def disowned(self) -> str:
        """Why this node is none of its cluster any more, by a member's word; empty: it is, or nobody says otherwise."""
        ...

    @property
    def running_here(self) -> int:
        """How many replicas are not ended on this host, whoever has ordered them."""
        ...

    def end_all_here(self) -> None:
        """Begins to stop whatever runs on this host. Only for a node that is disowned: nobody else can, any more."""
        ...

    async def host_answers(self, node: NodeId) -> bool:
        """Whether anything on the host of another node does, tried now: a refusal is an answer, too."""
        ...

    def has_vote(self, node: NodeId) -> bool:
        """Whether that node is one of those that agree, by this one's copy."""
        ...

    async def hand_over(self) -> None:
        """Until another node leads. Refused where none can."""
        ...

    async def recover(self) -> None:
        """Goes on with this node's copy of the log, as its only voter. api/routes/recovery.py says when that may be."""
        ...

    @property
    def leader(self) -> NodeId | None:
        """Who leads, as far as it is known here; it may be gone."""
        ...

    @property
    def leader_name(self) -> str:
        """Who can commit now; empty where none is known, or none that is there."""
        ...

    @property
    def ca_pem(self) -> str:
        """The certificate of the cluster's authority, which is public; empty where it has none yet."""
        ...

    def table(self) -> Table:
        """Every node as it is seen from here, without asking anybody."""
        ...

    def ask(self, node: NodeId, head: RequestHead) -> AbstractAsyncContextManager[PeerAnswer]:
        """Ask another node, over a bulk link; the block is entered once its answer has begun, and leaving it early
        ends the other side's work. Raises Unreachable, with code `no_answer` where it was asked already and may have
        done it. node/rpc/peer_http.py does it."""
        ...

    @property
    def state(self) -> ClusterState: ...
    @property
    def observed_state(self) -> ClusterState:
        """`state`, with this node as it is seen now; what is seen is committed a little later."""
        ...

    @property
    def started_at_utc(self) -> float: ...
    @property
    def warnings(self) -> tuple[str, ...]: ...
    @property
    def not_ready(self) -> str:
        """Empty when the node serves; else why not."""
        ...

    @property
    def events(self) -> Any:
        """runtime.event_store.EventStore."""
        ...

    @property
    def version_of_view(self) -> int:
        """Rises with every change of state or statuses."""
        ...

    async def wait_for_change(self, seen: int) -> int:
        """Return the version_of_view once it is above `seen`."""
        ...

    def now_utc(self) -> float:
        """By this host's clock."""
        ...

    def cluster_time_utc(self) -> float:
        """By which what was agreed on ends; it never goes back."""
        ...

    def new_job_id(self) -> JobId: ...
    def new_token(self) -> tuple[str, str, str]:
        """(token id, secret `gpl_…`, sha256 hex digest of the secret)."""
        ...

    def new_secret(self) -> bytes:
        """32 bytes of chance."""
        ...

    def leaving(self) -> Collection[NodeId]:
        """Whom this node, which leads, keeps empty now, as they are about to leave the cluster."""
        ...

    def keep_empty(self, node: NodeId, seconds: float) -> None:
        """Plans leave this node out for so long, for it is about to leave."""
        ...

    def statuses(self) -> Mapping[AttemptId, ReplicaStatus]: ...
    def history(self, attempt: AttemptId) -> tuple[tuple[float, str], ...]:
        """(seconds ago, text) of what the attempt's life cycle remembers, oldest first."""
        ...

    def check_status(self, attempt: AttemptId) -> CheckStatus | None:
        """Return the latest health check status of an attempt on this node; None if it is not being checked."""
        ...

    def placeable(self) -> Mapping[NodeId, str]:
        """Per node why nothing may be placed there now; empty text: it may."""
        ...

    async def when_placed(self, attempt: AttemptId) -> tuple[Verdict, ...] | None:
        """What each node said to it then; None: the log has forgotten it."""
        ...

    @property
    def planner(self) -> Planner:
        """That of the whole node, which knows most of what is free already."""
        ...

    def verified_seconds_ago(self) -> float:
        """Age of the newest look at the listening sockets."""
        ...

    async def propose(self, command: Command) -> Any:
        """Commit; returns core.cluster.apply.Accepted. Raises the error that fits a Rejected, or StorageFailed."""
        ...

    def store_stats(self) -> Any:
        """runtime.log_file.LogStats: numbers for /metrics; None where the log is not here."""
        ...

    def counters(self) -> Mapping[str, int]:
        """Of gossip, its socket and links, by name."""
        ...

    def loop_lag_seconds(self, part: float) -> float:
        """How late the event loop was in the last minute, at this quantile (0 to 1)."""
        ...

    def sandbox(self, attempt: AttemptId) -> Path: ...
    def log_dir(self, attempt: AttemptId) -> Path: ...
    async def audit(self) -> AuditReport: ...
    def note_left(self) -> str:
        """Before anybody is told that it has: a node that the others have let go is of no cluster at its next start.
        Returns a warning for a person where the disk refuses that, else an empty string."""
        ...

    async def leave(self) -> None:
        """Nothing of this node's work is left, and the log, unless there is no other node, knows it no more: announce
        that, and let the daemon stop after this answer was sent."""
        ...
