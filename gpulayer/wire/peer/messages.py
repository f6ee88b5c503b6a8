"""Define the frames that daemons exchange over peer links. `PeerFrame` is their tagged union."""

from typing import ClassVar, Literal, TypeAlias

from msgspec import Struct

from gpulayer.core.consensus.messages import Message
from gpulayer.core.consensus.rollback_guard import DiskHeld
from gpulayer.core.consensus.shared_entry import SharedEntry
from gpulayer.core.orders.messages import LeaderToNode, LeaseGiven, LeaseWanted, NodeToLeader, OrderStamp
from gpulayer.model.access.keys import UseReport, UseUpdate
from gpulayer.model.access.trust import KeyRing
from gpulayer.model.ids import AttemptId, NodeId
from gpulayer.model.nodes.activity import Activity, HistoryIndex
from gpulayer.model.nodes.address import Address
from gpulayer.model.nodes.member import Run
from gpulayer.model.nodes.node import Capabilities
from gpulayer.model.nodes.record import TaskStates
from gpulayer.model.redaction import WithSecrets
from gpulayer.model.serving.gateway import Catalog, GatewayKey, ServiceLoad
from gpulayer.model.state.event import Event

PROTOCOL = (1, 1)
"""The lowest and highest peer protocol version that this release supports."""

Use: TypeAlias = Literal["peer", "raft", "bulk", "join", "blobs"]


# --- handshake ---


class Hello(Struct, frozen=True, kw_only=True):
    """The first frame in each direction. `run` is trusted if the certificate names the same node."""

    use: Use
    protocol: tuple[int, int]
    cluster_id: str
    run: Run
    addresses: tuple[Address, ...]
    datagrams_sent: int = 0
    """The number of datagrams that this run has sealed; lower counters that arrive later are replays."""
    key_ring_version: int = 0
    gpulayer_version: str = ""
    supported_level: int = 0
    required_level: int = 0
    """The cluster's feature level, if the sender has the log. A peer that supports less is refused."""


class Goodbye(Struct, frozen=True, kw_only=True):
    """The last frame, with the reason for closing. A link that ends without one suggests a killed daemon."""

    code: str = "idle"
    message: str = ""
    hint: str = ""


# --- joining (use "join", the only link without a client certificate) ---


class Renewal(Struct, frozen=True, kw_only=True):
    """Proves a member's key, although TLS would refuse its certificate for its dates."""

    certificate_pem: str
    signature: bytes


class JoinRequest(WithSecrets, frozen=True, kw_only=True):
    secrets: ClassVar = ("token", "secret_proof")

    protocol: tuple[int, int]
    gpulayer_version: str
    node: NodeId
    name: str
    name_is_derived: bool
    advertise: str
    peer_address: Address
    """The node's peer address, which the cluster probes before admitting it."""
    api_names: tuple[str, ...]
    """IP addresses and names for its certificate."""
    capabilities: Capabilities
    public_key_pem: str
    token: str
    supported_level: int = 0
    secret_proof: str = ""
    """Proves the join secret, instead of a token (join_secret.py)."""
    renewal: Renewal | None = None
    """Instead of a token: the request is only for a new certificate."""

    @property
    def signed_part(self) -> bytes:
        return "\0".join(("gpulayer renewal", self.node, str(self.peer_address), *self.api_names)).encode()


class JoinAccepted(Struct, frozen=True, kw_only=True):
    cluster_id: str
    node: NodeId
    name: str
    certificate_pem: str
    ca_certificate_pem: str
    key_ring: KeyRing
    voter: NodeId
    peers: tuple[tuple[NodeId, Address], ...]
    warnings: tuple[str, ...] = ()
    feature_level: int = 0
    """The joining node pins this level before it becomes a member."""
    secret_proof: str = ""
    """Proves to a node that joined with the join secret that the cluster has it too."""


class JoinRejected(Struct, frozen=True, kw_only=True):
    """Codes: bad_token, token_expired, token_used_up, duplicate_id, duplicate_name, protocol, unreachable, no_leader,
    refused."""

    code: str
    message: str
    hint: str = ""


class JoinForwarded(Struct, frozen=True, kw_only=True):
    """A join request forwarded to the leader. `observed` is the joining node's source address."""

    serial: int
    observed: Address
    request: JoinRequest


class JoinForwardAnswered(Struct, frozen=True, kw_only=True):
    serial: int
    answer: JoinAccepted | JoinRejected


# --- keys and certificates ---


class KeyRingWanted(Struct, frozen=True, kw_only=True):
    """Requests the peer's key ring, which is newer than version `have`."""

    have: int


class KeyRingGiven(Struct, frozen=True, kw_only=True):
    ring: KeyRing


class CertificateWanted(Struct, frozen=True, kw_only=True):
    """Asks the leader for a new certificate, because the sender's is expiring or lacks its address."""

    public_key_pem: str
    names: tuple[str, ...]


class CertificateGiven(Struct, frozen=True, kw_only=True):
    certificate_pem: str


class TrustGiven(Struct, frozen=True, kw_only=True):
    """During a rotation of the CA: the certificates of the CAs to trust. The first one issues."""

    trusted_pems: tuple[str, ...]


class TrustHeld(Struct, frozen=True, kw_only=True):
    """The response: what the node has stored and uses."""

    trusted_pems: tuple[str, ...]
    issuer_pem: str


# --- gossip ---


class GossipFrame(Struct, frozen=True, kw_only=True):
    """A gossip payload, encoded by gossip.py."""

    payload: bytes


# --- events ---


class EventsOffered(Struct, frozen=True, kw_only=True):
    """Asks how many of the sender's events the receiver has stored."""


class EventBatch(Struct, frozen=True, kw_only=True):
    """The sender's next events, in order. Acknowledged by EventsAck."""

    WIRE_NAME: ClassVar[str] = "EventsTold"

    events: tuple[Event, ...]


class EventsAck(Struct, frozen=True, kw_only=True):
    """Acknowledges all events up to (epoch, seq)."""

    WIRE_NAME: ClassVar[str] = "EventsKept"

    epoch: int
    seq: int


# --- indirect host probes ---


class HostTryWanted(Struct, frozen=True, kw_only=True):
    """The leader's request to probe the host of a suspect node."""

    node: NodeId


class HostTryAnswered(Struct, frozen=True, kw_only=True):
    node: NodeId
    has_answered: bool


# --- gateways ---


class CatalogGiven(Struct, frozen=True, kw_only=True):
    """The leader's catalog as of `stamp`. Sent with a node's assignments, and whenever it changes."""

    stamp: OrderStamp
    catalog: Catalog
    key_shards: tuple[int, ...] = ()
    """The shards that have keys, which `catalog` then lacks. Each has come in a KeysGiven since it last changed."""


class KeysGiven(Struct, frozen=True, kw_only=True):
    """One shard of the catalog's keys. It takes effect with the next CatalogGiven."""

    stamp: OrderStamp
    shard: int
    keys: tuple[GatewayKey, ...]


class LoadReported(Struct, frozen=True, kw_only=True):
    """The load of the autoscaled services at one gateway worker. Sent every second, and when a request is held."""

    worker: int
    """Its pid."""
    loads: tuple[ServiceLoad, ...]


class GatewayUnlisted(Struct, frozen=True, kw_only=True):
    """The instances that others are waiting for, and to which no worker of this node has or will send a request."""

    attempts: tuple[AttemptId, ...]


class AllUnlisted(Struct, frozen=True, kw_only=True):
    """From the leader to an instance's node, once every node has reported GatewayUnlisted for it."""

    attempt: AttemptId


class WeightsAwaited(Struct, frozen=True, kw_only=True):
    """From the leader to a node on which room is being freed for a job with these weights."""

    references: tuple[str, ...]


# --- activity ---


class ActivityReported(Struct, frozen=True, kw_only=True):
    """A node's figures for the leader. Sent on a new link, and then at most every 5 s if they have changed."""

    activity: Activity
    sent_at_utc: float
    """By the sender's clock, like the times in `activity`, so that the receiver can compute their age."""
    history: HistoryIndex | None = None
    """None if it has not changed."""


# --- forwarded API requests (use "bulk", one at a time per stream) ---


class RequestHead(WithSecrets, frozen=True, kw_only=True):
    """An API request forwarded to another node.

    `role` is `admin` or `user` for a request from the unix socket, `node` for the node's own request, and `token` for
    one that the receiver authorizes by `token_digest`. The token itself is never forwarded.
    """

    secrets: ClassVar = ("body",)

    method: str
    path: str
    query: str
    headers: tuple[tuple[str, str], ...]
    role: str
    token_digest: str = ""
    """The hex SHA-256 of the token's secret."""
    body: bytes = b""
    is_duplex: bool = False
    """After status 200, the body continues in RequestParts. The stream then serves no other request."""
    user: str = ""
    """The account at the unix socket, or the person for whom the node acts."""
    job_attempt: str = ""
    """With the role `job`: the attempt whose socket has received the request."""
    job_has_account: bool = False


class RequestPart(Struct, frozen=True, kw_only=True):
    data: bytes
    is_last: bool = False


class ResponseHead(Struct, frozen=True, kw_only=True):
    status: int
    headers: tuple[tuple[str, str], ...]


class ResponsePart(Struct, frozen=True, kw_only=True):
    data: bytes
    is_last: bool = False


# --- Raft (use "raft", one link per direction) ---


class LogGreeting(Struct, frozen=True, kw_only=True):
    """The first frame in each direction: the log position on the sender's disk when its daemon started."""

    disk: DiskHeld
    objection: str = ""
    """In the reply: why the dialer's messages are rejected, or ""."""
    shared: SharedEntry | None = None


class RaftBatch(Struct, frozen=True, kw_only=True):
    """A batch of Raft messages, in order."""

    WIRE_NAME: ClassVar[str] = "Said"

    messages: tuple[Message, ...]


class SnapshotOffer(Struct, frozen=True, kw_only=True):
    """Announces a snapshot, which follows in SnapshotParts. `term` and `session` are the sending leader's."""

    WIRE_NAME: ClassVar[str] = "SnapshotTold"

    term: int
    session: int
    size: int
    """In bytes."""


class SnapshotPart(Struct, frozen=True, kw_only=True):
    data: bytes


class SnapshotTaken(Struct, frozen=True, kw_only=True):
    """Acknowledges a complete, readable snapshot."""


PeerFrame: TypeAlias = (
    Hello
    | Goodbye
    | JoinRequest
    | JoinAccepted
    | JoinRejected
    | JoinForwarded
    | JoinForwardAnswered
    | KeyRingWanted
    | KeyRingGiven
    | CertificateWanted
    | CertificateGiven
    | TrustGiven
    | TrustHeld
    | GossipFrame
    | EventsOffered
    | EventBatch
    | EventsAck
    | HostTryWanted
    | HostTryAnswered
    | CatalogGiven
    | KeysGiven
    | LoadReported
    | GatewayUnlisted
    | AllUnlisted
    | WeightsAwaited
    | UseReport
    | UseUpdate
    | ActivityReported
    | TaskStates
    | RequestHead
    | RequestPart
    | ResponseHead
    | ResponsePart
    | LogGreeting
    | RaftBatch
    | SnapshotOffer
    | SnapshotPart
    | SnapshotTaken
    | LeaseWanted
    | LeaseGiven
    | NodeToLeader
    | LeaderToNode
)
