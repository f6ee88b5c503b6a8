"""What two daemons say over a peer link, beside gossip: one union, so that a frame is decoded by what it says it is."""

from __future__ import annotations

from typing import ClassVar, Literal, TypeAlias

from msgspec import Struct

from gpulayer.core.consensus.messages import Message
from gpulayer.core.consensus.rollback_guard import DiskHeld
from gpulayer.core.orders.messages import LeaderToNode, LeaseGiven, LeaseWanted, NodeToLeader
from gpulayer.model.address import Address
from gpulayer.model.event import Event
from gpulayer.model.ids import NodeId
from gpulayer.model.member import Run
from gpulayer.model.node import Capabilities
from gpulayer.model.redaction import WithSecrets
from gpulayer.model.trust import KeyRing

PROTOCOL = (1, 1)
"""(lowest, highest) version of everything between peers that this gpulayer speaks."""

Use: TypeAlias = Literal["peer", "raft", "bulk", "join"]


# --- first frames -----------------------------------------------------------------------------------------------


class Hello(Struct, frozen=True, kw_only=True):
    """The first frame in both directions of every link. Its run is believed if the certificate is of that node."""

    use: Use
    protocol: tuple[int, int]
    cluster_id: str
    run: Run
    addresses: tuple[Address, ...]
    datagrams_sent: int = 0
    """Sealed datagrams of this run so far: an older one that arrives after this is a replay."""
    key_ring_version: int = 0
    gpulayer_version: str = ""
    supported_level: int = 0
    required_level: int = 0
    """The cluster's feature level, if the sender has the log. A peer that supports less is refused."""


class Goodbye(Struct, frozen=True, kw_only=True):
    """The last frame, and why: an end without it is a daemon that was killed."""

    code: str = "idle"
    message: str = ""
    hint: str = ""


# --- joining (use "join": the one link without a client certificate) -----------------------------------------------


class JoinRequest(WithSecrets, frozen=True, kw_only=True):
    secrets: ClassVar = ("token",)

    protocol: tuple[int, int]
    gpulayer_version: str
    node: NodeId
    name: str
    name_is_derived: bool
    advertise: str
    peer_address: Address
    """Where it will be reached by peers; tried from the other side before it is let in."""
    api_names: tuple[str, ...]
    """IP addresses and names for its certificate."""
    capabilities: Capabilities
    public_key_pem: str
    token: str
    supported_level: int = 0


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


class JoinRejected(Struct, frozen=True, kw_only=True):
    """Codes: bad_token, token_expired, token_used_up, duplicate_id, duplicate_name, protocol, unreachable, no_leader,
    refused."""

    code: str
    message: str
    hint: str = ""


class JoinForwarded(Struct, frozen=True, kw_only=True):
    """A node that is not the voter passes a JoinRequest on; it is answered by a JoinAccepted or JoinRejected in a
    JoinForwardAnswered. `observed`: the address that the joining host came from."""

    serial: int
    observed: Address
    request: JoinRequest


class JoinForwardAnswered(Struct, frozen=True, kw_only=True):
    serial: int
    answer: JoinAccepted | JoinRejected


# --- keys and certificates -----------------------------------------------------------------------------------------


class KeyRingWanted(Struct, frozen=True, kw_only=True):
    """Yours is newer than mine: send it."""

    have: int


class KeyRingGiven(Struct, frozen=True, kw_only=True):
    ring: KeyRing


class CertificateWanted(Struct, frozen=True, kw_only=True):
    """A new certificate for the sender, whose old one runs out or does not name its address. To the voter."""

    public_key_pem: str
    names: tuple[str, ...]


class CertificateGiven(Struct, frozen=True, kw_only=True):
    certificate_pem: str


# --- gossip ---------------------------------------------------------------------------------------------------------


class GossipFrame(Struct, frozen=True, kw_only=True):
    """Gossip's messages, as gossip.py packs them."""

    payload: bytes


# --- events ---------------------------------------------------------------------------------------------------------


class EventsOffered(Struct, frozen=True, kw_only=True):
    """Up to which of my events do you have them?"""


class EventsTold(Struct, frozen=True, kw_only=True):
    """The next of the sender's own events, in order; answered by EventsKept."""

    events: tuple[Event, ...]


class EventsKept(Struct, frozen=True, kw_only=True):
    """All of yours up to this one."""

    epoch: int
    seq: int


# --- whether a host is up ---------------------------------------------------------------------------------------------


class HostTryWanted(Struct, frozen=True, kw_only=True):
    """The leader doubts that node: does anything on its host answer you?"""

    node: NodeId


class HostTryAnswered(Struct, frozen=True, kw_only=True):
    node: NodeId
    has_answered: bool


# --- requests that are passed on (use "bulk": one at a time on a link) ----------------------------------------------


class RequestHead(Struct, frozen=True, kw_only=True):
    """An API request that another node answers.

    `role`: `admin` came in at a unix socket, `node` is a question of the node's own, `token` is judged where it
    arrives, by the digest of its secret; the secret itself is shown to no node but the first."""

    method: str
    path: str
    query: str
    headers: tuple[tuple[str, str], ...]
    role: str
    token_digest: str = ""
    """sha256 of the token's secret, hex."""
    body: bytes = b""


class ResponseHead(Struct, frozen=True, kw_only=True):
    status: int
    headers: tuple[tuple[str, str], ...]


class ResponsePart(Struct, frozen=True, kw_only=True):
    data: bytes
    is_last: bool = False


# --- consensus (use "raft": each end opens a link for what it has to say) --------------------------------------------


class LogGreeting(Struct, frozen=True, kw_only=True):
    """The first frame in both directions: what the sender's disk held of the log when its run began."""

    disk: DiskHeld
    objection: str = ""
    """Of the answer: why nothing that the opener says is heard; empty: it is."""


class Said(Struct, frozen=True, kw_only=True):
    """Some messages of consensus, in their order."""

    messages: tuple[Message, ...]


class SnapshotTold(Struct, frozen=True, kw_only=True):
    """A whole state follows, in SnapshotParts, on a link of its own. `term`, `session`: of the leader that sends it."""

    term: int
    session: int
    size: int
    """Bytes."""


class SnapshotPart(Struct, frozen=True, kw_only=True):
    data: bytes


class SnapshotTaken(Struct, frozen=True, kw_only=True):
    """All of it is here, and can be read."""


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
    | GossipFrame
    | EventsOffered
    | EventsTold
    | EventsKept
    | HostTryWanted
    | HostTryAnswered
    | RequestHead
    | ResponseHead
    | ResponsePart
    | LogGreeting
    | Said
    | SnapshotTold
    | SnapshotPart
    | SnapshotTaken
    | LeaseWanted
    | LeaseGiven
    | NodeToLeader
    | LeaderToNode
)
