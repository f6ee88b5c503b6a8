"""The responses of a node's audit and of its connectivity check."""

from typing import Annotated, TypedDict

from gpulayer.wire.api.jobs import ReasonJson
from gpulayer.wire.api.schema import Count, Utc, doc


class AuditDifference(TypedDict):
    node: str
    kind: str
    text: str
    pids: list[Count]
    job: str
    replica: Count | None
    hint: str


class AuditedNode(TypedDict):
    node: str
    error: Annotated[str | None, doc("Why the node was not audited.")]


class AuditJson(TypedDict):
    checked_at_utc: Utc
    differences: list[AuditDifference]
    replicas_checked: Count
    processes_seen: Count
    nodes: list[AuditedNode]


PEERS_MAX = 32


class Health(TypedDict):
    outages: Annotated[list[ReasonJson], doc("The faults that stop work on the node.")]
    warnings: list[str]


class LoggedError(TypedDict):
    timestamp: str
    event: str
    reason: str


class PeerPaths(Health):
    node: str
    error: Annotated[str | None, doc("Why the node could not run the test. The results are then null.")]
    peer_tcp: bool | None
    peer_udp: bool | None
    service_ports: Annotated[bool | None, doc("Whether it reached every tested port; null if none was free.")]
    clock_offset_seconds: Annotated[float | None, doc("How far its clock is at least ahead of this node's.")]


class ConnectivityJson(Health):
    node: str
    address: Annotated[str | None, doc("The advertised peer address; null if the node has no peer port.")]
    service_ports: Annotated[str, doc("The configured range, such as 20000-29999.")]
    service_ports_tested: list[Count]
    peers: Annotated[list[PeerPaths], doc(f"The results of at most {PEERS_MAX} other nodes.")]
    leader: str | None
    lacks_backup: Annotated[bool, doc("It is the only node, has something to lose, and has made no whole backup.")]
    run_as: Annotated[str | None, doc("The Unix account for the roles admin and submit; null for the daemon's own.")]
    fallback_account: Annotated[str | None, doc("The Unix account for users who have none of their own.")]
    recent_errors: Annotated[list[LoggedError], doc("The latest warnings and errors in the daemon's log.")]
