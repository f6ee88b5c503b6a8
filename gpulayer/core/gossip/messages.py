"""Define gossip's peer messages, events and effects.

Messages are a wire format (wire/peer/gossip.py): new behaviour needs a new message, or a new last field with a default.
A message never names its sender, which is always the authenticated run that it came from.
"""

from typing import ClassVar, Literal, TypeAlias

from msgspec import Struct

from gpulayer.core.base import Tick
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.address import Address
from gpulayer.model.nodes.member import DeathCause, Member, MemberState, Run

# --- messages: probes ---------------------------------------------------------------------------------------------


class Ping(Struct, frozen=True, kw_only=True):
    """Probe exactly the run (`target`, `epoch`). `incarnation` and `version` are the sender's own."""

    seq: int
    target: NodeId
    epoch: int
    incarnation: int = 0
    version: int = 0


class Ack(Struct, frozen=True, kw_only=True):
    """Acknowledge a probe of (`node`, `epoch`), either directly or as a relay."""

    seq: int
    node: NodeId
    epoch: int
    incarnation: int = 0
    version: int = 0


class PingRequest(Struct, frozen=True, kw_only=True):
    """Ask a relay to ping `target`. It forwards the Ack, or sends a Nack at 80% of the indirect window."""

    seq: int
    target: NodeId
    epoch: int
    addresses: tuple[Address, ...]


class Nack(Struct, frozen=True, kw_only=True):
    """The relay is reachable, but got no ack. `refused` means that the target's host refused its ping."""

    seq: int
    refused: bool = False


# --- messages: rumours ----------------------------------------------------------------------------------------------


class Alive(Struct, frozen=True, kw_only=True):
    """A member's own state, gossiped by all. Only the member itself may increase the incarnation or version."""

    run: Run
    incarnation: int
    addresses: tuple[Address, ...]
    gc_version: int = 0
    version: int = 0
    """The max_version of its record."""
    flags: int = 0
    key_ids: tuple[int, ...] = ()
    protocol: tuple[int, int] = (1, 1)


class Suspect(Struct, frozen=True, kw_only=True):
    """`reporter` got no response on any path (`timeout`), or the member's host refused it (`refused`)."""

    node: NodeId
    epoch: int
    incarnation: int
    cause: Literal["refused", "timeout"]
    reporter: NodeId
    reporter_health: int = 0
    """The reporter's local health score. From 4 upwards, its report confirms nothing."""


class Dead(Struct, frozen=True, kw_only=True):
    """A suspicion timed out (`silent`), or the host refused two members (`daemon`)."""

    node: NodeId
    epoch: int
    incarnation: int
    cause: DeathCause
    reporter: NodeId


class Left(Struct, frozen=True, kw_only=True):
    """The member left voluntarily. A later Alive in the same epoch shows that this rumour was false."""

    node: NodeId
    epoch: int
    incarnation: int


class Vouch(Struct, frozen=True, kw_only=True):
    """`witness` received an authenticated packet from the suspect after the suspicion began."""

    node: NodeId
    epoch: int
    incarnation: int
    witness: NodeId


# --- messages: records ----------------------------------------------------------------------------------------------


class RecordEntry(Struct, frozen=True):
    """One key of a record. A `value` of None is a tombstone, which is kept until gc_version passes it."""

    WIRE_NAME: ClassVar[str] = "Entry"

    key: str
    version: int
    value: bytes | None


class Delta(Struct, frozen=True, kw_only=True):
    """All current entries with versions in (from_version, to_version], in version order.

    With `reset` (a new run, or a copy older than gc_version), from_version is 0 and the delta replaces the copy. A
    receiver that is below `from_version` cannot apply the delta, and pulls instead.
    """

    node: NodeId
    epoch: int
    gc_version: int
    from_version: int
    to_version: int
    entries: tuple[RecordEntry, ...] = ()
    reset: bool = False
    max_version: int = 0
    """The sender's latest version. If it is above to_version, more deltas follow."""


class Newer(Struct, frozen=True, kw_only=True):
    """Announce a record's (gc_version, version), in a quarter of the size of an Alive."""

    node: NodeId
    epoch: int
    gc_version: int
    version: int


class Pull(Struct, frozen=True, kw_only=True):
    """Request a node's record above `have`, which is (gc_version, max_version), or (0, 0) for all of it."""

    node: NodeId
    epoch: int
    have: tuple[int, int]
    parts: int = 1
    """Over how many datagrams the response may be split. A larger one takes a link, and so usually a handshake."""


# --- messages: anti-entropy -----------------------------------------------------------------------------------------


class Digest(Struct, frozen=True):
    """One member in a table sync."""

    node: NodeId
    epoch: int
    incarnation: int
    state: MemberState
    gc_version: int
    version: int


class SyncBuckets(Struct, frozen=True, kw_only=True):
    """Start a sync, with a 64-bit hash for each bucket of members."""

    seq: int
    hashes: tuple[int, ...]


class SyncDigests(Struct, frozen=True, kw_only=True):
    """The members in the differing buckets.

    The receiver responds with what it has newer (SyncMembers and Deltas) and, unless `is_answer`, with its own digests.
    """

    seq: int
    buckets: tuple[int, ...]
    digests: tuple[Digest, ...]
    is_answer: bool = False


class SyncMembers(Struct, frozen=True, kw_only=True):
    """Members with their latest Alive and state. The receiver only suspects a dead one, and counts no confirmation."""

    members: tuple[tuple[Alive, MemberState, DeathCause | None], ...]


Rumour: TypeAlias = Alive | Suspect | Dead | Left | Vouch | Delta | Newer
Message: TypeAlias = Ping | Ack | PingRequest | Nack | Rumour | Pull | SyncBuckets | SyncDigests | SyncMembers


# --- events -----------------------------------------------------------------------------------------------------


class Received(Struct, frozen=True, kw_only=True):
    """The authenticated, replay-checked and decoded messages of one packet or frame. `at` is None for a link."""

    source: Run
    messages: tuple[Message, ...]
    at: Address | None = None


class LinkUp(Struct, frozen=True, kw_only=True):
    """A mutually authenticated peer link is up. `is_ours` means that this node opened it."""

    run: Run
    addresses: tuple[Address, ...]
    is_ours: bool


class LinkDown(Struct, frozen=True, kw_only=True):
    """A link closed, or could not be opened. `node` is None for a Contact to a bare address."""

    node: NodeId | None
    address: Address | None
    why: Literal["refused", "timeout", "closed", "failed", "goodbye"]
    """`refused`: nothing listens on the peer's port. `closed`: the peer disconnected without a goodbye."""


class DatagramRefused(Struct, frozen=True, kw_only=True):
    """A datagram to this address caused an ICMP port unreachable."""

    address: Address


class SendFailed(Struct, frozen=True, kw_only=True):
    """Sending to this address failed locally: no route, no buffer, or not permitted."""

    address: Address


class SetOwn(Struct, frozen=True, kw_only=True):
    """Set keys in our record; None deletes. Unchanged values have no effect."""

    values: dict[str, bytes | None]


class SetSelf(Struct, frozen=True, kw_only=True):
    """Update our own member state. None leaves a field unchanged."""

    addresses: tuple[Address, ...] | None = None
    flags_on: int = 0
    flags_off: int = 0
    key_ids: tuple[int, ...] | None = None


class SetRegistry(Struct, frozen=True, kw_only=True):
    """Set the committed registry. With None, it is not known yet, and authenticated links admit members.

    `parting` nodes were just removed. Their current run is still accepted during the leave grace period, but no later
    one.
    """

    nodes: frozenset[NodeId] | None
    in_leave_grace: frozenset[NodeId] = frozenset()


class SetLeader(Struct, frozen=True, kw_only=True):
    """Set the leader, which gets our record changes immediately over a persistent link."""

    node: NodeId | None


class SetSeeds(Struct, frozen=True, kw_only=True):
    """Set the seeds and remembered peers to contact while isolated. The shell resolves them again each time."""

    addresses: tuple[Address, ...]


class Suspended(Struct, frozen=True, kw_only=True):
    """The machine was suspended for this long, during which monotonic time stopped."""

    seconds: float


class LeaveWanted(Struct, frozen=True, kw_only=True):
    """Leave the cluster. Answered by Departed."""


type GossipEvent = (
    Received
    | LinkUp
    | LinkDown
    | DatagramRefused
    | SendFailed
    | SetOwn
    | SetSelf
    | SetRegistry
    | SetLeader
    | SetSeeds
    | Suspended
    | LeaveWanted
    | Tick
)


# --- effects ----------------------------------------------------------------------------------------------------


class SendDatagram(Struct, frozen=True, kw_only=True):
    """Send one packet, whose messages are known to fit. `to` selects the encryption keys."""

    to: NodeId
    address: Address
    messages: tuple[Message, ...]


class SendFrame(Struct, frozen=True, kw_only=True):
    """Send messages over the link to `to`, opening it if needed. A failure is reported as LinkDown."""

    to: NodeId
    addresses: tuple[Address, ...]
    messages: tuple[Message, ...]


class Contact(Struct, frozen=True, kw_only=True):
    """Open a link to whichever member is at this address. Answered by LinkUp or LinkDown."""

    address: Address


class CloseLink(Struct, frozen=True, kw_only=True):
    """Close the link to a node."""

    node: NodeId


class MemberChanged(Struct, frozen=True, kw_only=True):
    """A member changed. `before` is None if it has just joined."""

    before: Member | None
    after: Member
    text: str
    """The cause, for its history and the log."""


class MemberForgotten(Struct, frozen=True, kw_only=True):
    """A member was dropped from the table."""

    node: NodeId


class RecordChanged(Struct, frozen=True, kw_only=True):
    """Keys of a node's record changed or were deleted. `is_complete` means that the copy is up to date."""

    node: NodeId
    keys: tuple[str, ...]
    is_complete: bool


class Departed(Struct, frozen=True, kw_only=True):
    """The leave has finished, and this many members acknowledged it."""

    acknowledged: int


class StrainChanged(Struct, frozen=True, kw_only=True):
    """Overload now stretches failure detection by this factor (strain.py)."""

    factor: int


class Warned(Struct, frozen=True, kw_only=True):
    """A warning for the operator, with a stable code."""

    code: str
    text: str
    subject: str = ""
    """The member that it is about, if that is a single other one."""


type GossipEffect = (
    SendDatagram
    | SendFrame
    | Contact
    | CloseLink
    | MemberChanged
    | MemberForgotten
    | RecordChanged
    | Departed
    | StrainChanged
    | Warned
)
