"""Define the protocol by which a node receives its assignments (orders) and learns that they are current.

The messages travel over the peer link to the leader, and are a wire format (wire/peer/messages.py).
"""

from typing import ClassVar, TypeAlias

from msgspec import Struct

from gpulayer.core.base import Tick
from gpulayer.core.cluster.commands import (
    FilesArrived,
    FilesFound,
    ImagePulled,
    ReplicaAccepted,
    ReplicaEnded,
    ReplicaPrepared,
    ReplicaRefused,
    ReplicaReleased,
    WarnJob,
)
from gpulayer.core.replica.messages import Order
from gpulayer.model.ids import AttemptId, NodeId
from gpulayer.model.nodes.node import Downtime
from gpulayer.model.redaction import WithSecrets
from gpulayer.model.state.cluster import ClusterState


class OrderStamp(Struct, frozen=True, order=True):
    """The log position of a set of orders. A node ignores any stamp below the highest that it has received."""

    generation: int
    term: int
    index: int

    @classmethod
    def of(cls, state: ClusterState) -> OrderStamp:
        """Return the stamp of the state's last applied entry."""
        return cls(state.generation, state.term, state.index)


BEFORE_ALL = OrderStamp(0, 0, 0)


class OrdersAsked(WithSecrets, frozen=True, kw_only=True):
    """Request all orders. Sent after connecting, a change of leader or term, a gap, or a local stall of over 1 s."""

    secrets: ClassVar = ("secrets_key",)

    serial: int
    """The response repeats it."""
    heard: OrderStamp
    secrets_key: bytes = b""
    """The key with which the leader encrypts the secrets in this node's orders. The shells set and use it."""
    downtime: Downtime | None = None
    """The time for which the node's host was off before this boot. The shells set and use it."""


class OrdersHeard(Struct, frozen=True, kw_only=True):
    """Acknowledge that the orders up to `stamp` are durable on the node."""

    stamp: OrderStamp


class Reported(Struct, frozen=True, kw_only=True):
    """A report for the log. `serial` pairs it with its ReportAnswered."""

    serial: int
    report: (
        ReplicaEnded
        | ReplicaReleased
        | ReplicaRefused
        | ReplicaAccepted
        | ImagePulled
        | ReplicaPrepared
        | FilesFound
        | FilesArrived
        | WarnJob
    )
    downtime: Downtime | None = None
    """As in OrdersAsked. A report may overtake that request, and must not overtake the refund."""


class Returned(Struct, frozen=True, kw_only=True):
    """The response to ReturnWanted: every attempt that is running, or whose outcome may not be committed."""

    generation: int
    found: tuple[AttemptId, ...]


class Orders(Struct, frozen=True, kw_only=True):
    """The response to OrdersAsked: all orders, from a state that was current when the request arrived.

    It may be split into parts, and the node must not act until it has all of them.
    """

    serial: int
    stamp: OrderStamp
    orders: tuple[Order, ...]
    registry: tuple[NodeId, ...] = ()
    """Set only in the first part."""
    part: int = 0
    parts: int = 1


class OrdersDelta(Struct, frozen=True, kw_only=True):
    """The changes between two stamps. A node that is not at `after` requests all orders."""

    after: OrderStamp
    stamp: OrderStamp
    changed: tuple[Order, ...] = ()
    gone: tuple[AttemptId, ...] = ()
    admitted: tuple[NodeId, ...] = ()
    removed: tuple[NodeId, ...] = ()
    """The registry is also sent as a delta. Sending all of it for each of n joins would cost n² messages."""


class OrdersConfirmed(Struct, frozen=True, kw_only=True):
    """A heartbeat, sent every second: the sender still leads, and the node's orders are unchanged since `stamp`."""

    stamp: OrderStamp


class OrdersDenied(Struct, frozen=True, kw_only=True):
    """The sender is not the leader. `leader` is the one that it knows of."""

    serial: int
    leader: NodeId | None = None


class ReportAnswered(Struct, frozen=True, kw_only=True):
    """An empty `code` means that the report is committed. Otherwise, the node repeats it later."""

    serial: int
    code: str = ""
    message: str = ""


class ReturnWanted(Struct, frozen=True, kw_only=True):
    """The node was declared lost, and gets no orders until its Returned response is committed."""

    generation: int
    """The node's generation."""


class LeaseWanted(Struct, frozen=True, kw_only=True):
    """Request a lease for the replicas with `stop_after`. Sent every second while the node has any."""

    serial: int


class LeaseGiven(Struct, frozen=True, kw_only=True):
    """Grant a lease, counted from when the LeaseWanted with this serial was sent."""

    serial: int


NodeToLeader: TypeAlias = OrdersAsked | OrdersHeard | Reported | Returned
LeaderToNode: TypeAlias = Orders | OrdersDelta | OrdersConfirmed | OrdersDenied | ReportAnswered | ReturnWanted


class ReceivedOrders(Struct, frozen=True, kw_only=True):
    """The orders that a node persists. Unless `is_whole`, they were damaged and only the stamp is reliable."""

    stamp: OrderStamp
    orders: tuple[Order, ...] = ()
    registry: tuple[NodeId, ...] = ()
    is_whole: bool = True


class LeaderReached(Struct, frozen=True, kw_only=True):
    """A link to the leader was established."""

    node: NodeId


class LeaderUnreached(Struct, frozen=True, kw_only=True):
    """There is no leader, or the link to it is down."""


class FromLeader(Struct, frozen=True, kw_only=True):
    """A message from the leader."""

    node: NodeId
    message: Orders | OrdersDelta | OrdersConfirmed | OrdersDenied | ReturnWanted


class OrdersPersisted(Struct, frozen=True, kw_only=True):
    """A Persist effect has completed."""

    stamp: OrderStamp


class Paused(Struct, frozen=True, kw_only=True):
    """This process or its machine was stalled."""

    seconds: float


type SubscriberEvent = LeaderReached | LeaderUnreached | FromLeader | OrdersPersisted | Paused | Tick


class ToLeader(Struct, frozen=True, kw_only=True):
    """Send a message to the leader."""

    node: NodeId
    message: OrdersAsked | OrdersHeard


class Persist(Struct, frozen=True, kw_only=True):
    """Make the stamp and the orders durable, then report OrdersPersisted."""

    stamp: OrderStamp
    orders: tuple[Order, ...]
    registry: tuple[NodeId, ...]


class FollowOrders(Struct, frozen=True, kw_only=True):
    """Pass orders to the agent (OrdersChanged). Unless `is_current`, it only maintains what is already running."""

    orders: tuple[Order, ...]
    is_current: bool


class RegistryLearned(Struct, frozen=True, kw_only=True):
    """The registry's node ids, as received from the leader."""

    nodes: frozenset[NodeId]
    stamp: OrderStamp
    """Its log position. A local log may be newer or older."""


SubscriberEffect: TypeAlias = ToLeader | Persist | FollowOrders | RegistryLearned
