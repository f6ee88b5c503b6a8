"""How a node learns what it shall run, and knows that it is current: what leader and nodes say to one another.

Messages go over the peer link between a node and the leader; they are wire format (wire/peer/messages.py makes bytes of
them).
"""

from __future__ import annotations

from typing import TypeAlias

from msgspec import Struct

from gpulayer.core.base import Tick
from gpulayer.core.cluster.commands import ReplicaAccepted, ReplicaEnded, ReplicaRefused, ReplicaReleased
from gpulayer.core.replica.messages import Order
from gpulayer.model.cluster import ClusterState
from gpulayer.model.ids import AttemptId, NodeId


class OrderStamp(Struct, frozen=True, order=True):
    """Where an order comes from. A node acts on none that is lower than the highest it has heard."""

    generation: int
    term: int
    index: int

    @classmethod
    def of(cls, state: ClusterState) -> OrderStamp:
        """Of the last entry that is applied in it."""
        return cls(state.generation, state.term, state.index)


BEFORE_ALL = OrderStamp(0, 0, 0)


# --- node -> leader -------------------------------------------------------------------------------------------------


class OrdersAsked(Struct, frozen=True, kw_only=True):
    """After connecting, after a change of leader or term, after a gap, and after a pause of one's own above 1 s."""

    serial: int
    """Of this asking; the answer carries it."""
    heard: OrderStamp


class OrdersHeard(Struct, frozen=True, kw_only=True):
    """These have been made durable here."""

    stamp: OrderStamp


class Reported(Struct, frozen=True, kw_only=True):
    """A report for the log. `serial` pairs it with its ReportAnswered."""

    serial: int
    report: ReplicaEnded | ReplicaReleased | ReplicaRefused | ReplicaAccepted


class Returned(Struct, frozen=True, kw_only=True):
    """The answer to ReturnWanted: every attempt that runs here, or has an end that the log may not know."""

    generation: int
    found: tuple[AttemptId, ...]


# --- leader -> node -------------------------------------------------------------------------------------------------


class Orders(Struct, frozen=True, kw_only=True):
    """The answer to OrdersAsked, from a state that was current when the asking arrived: all of them, in as many parts
    as it takes. A part is nothing to act on without the others."""

    serial: int
    stamp: OrderStamp
    orders: tuple[Order, ...]
    registry: tuple[NodeId, ...] = ()
    """In the first part."""
    part: int = 0
    parts: int = 1


class OrdersDelta(Struct, frozen=True, kw_only=True):
    """What changed between two indexes. A node that is not at `after` asks for all."""

    after: OrderStamp
    stamp: OrderStamp
    changed: tuple[Order, ...] = ()
    gone: tuple[AttemptId, ...] = ()
    admitted: tuple[NodeId, ...] = ()
    removed: tuple[NodeId, ...] = ()
    """Of the registry: what changed and not the whole, for with n nodes joining that would be sent n² times."""


class OrdersConfirmed(Struct, frozen=True, kw_only=True):
    """I lead still, and nothing changed for you since `stamp`. Said once a second."""

    stamp: OrderStamp


class OrdersDenied(Struct, frozen=True, kw_only=True):
    """I do not lead. `leader`: who does, as far as I know."""

    serial: int
    leader: NodeId | None = None


class ReportAnswered(Struct, frozen=True, kw_only=True):
    """`code` empty: it is in the log. Else why not; the node says it again later."""

    serial: int
    code: str = ""
    message: str = ""


class ReturnWanted(Struct, frozen=True, kw_only=True):
    """You were given up for lost: say what you have (Returned). There are no orders before that is in the log."""

    generation: int
    """Of the node."""


class LeaseWanted(Struct, frozen=True, kw_only=True):
    """May my replicas with `stop_after` go on? Asked once a second, by a node that has some."""

    serial: int


class LeaseGiven(Struct, frozen=True, kw_only=True):
    """They may, counted from when the LeaseWanted of this serial was sent."""

    serial: int


NodeToLeader: TypeAlias = OrdersAsked | OrdersHeard | Reported | Returned
LeaderToNode: TypeAlias = Orders | OrdersDelta | OrdersConfirmed | OrdersDenied | ReportAnswered | ReturnWanted


class HeardOrders(Struct, frozen=True, kw_only=True):
    """What a node holds of its orders, and keeps over its restarts. `is_whole` False: its copy was damaged, and only
    the stamp, below which it must believe nobody, is certain."""

    stamp: OrderStamp
    orders: tuple[Order, ...] = ()
    registry: tuple[NodeId, ...] = ()
    is_whole: bool = True


# --- the node's machine: events and effects -------------------------------------------------------------------------


class LeaderReached(Struct, frozen=True, kw_only=True):
    """A link to the leader stands (again)."""

    node: NodeId


class LeaderUnreached(Struct, frozen=True, kw_only=True):
    """There is no leader, or no link to it any more."""


class FromLeader(Struct, frozen=True, kw_only=True):
    """One message of it."""

    node: NodeId
    message: Orders | OrdersDelta | OrdersConfirmed | OrdersDenied | ReturnWanted


class OrdersPersisted(Struct, frozen=True, kw_only=True):
    """What Persist asked for is durable."""

    stamp: OrderStamp


class Paused(Struct, frozen=True, kw_only=True):
    """This process, or its machine, stood still for so long."""

    seconds: float


FollowerEvent: TypeAlias = LeaderReached | LeaderUnreached | FromLeader | OrdersPersisted | Paused | Tick


class ToLeader(Struct, frozen=True, kw_only=True):
    node: NodeId
    message: OrdersAsked | OrdersHeard


class Persist(Struct, frozen=True, kw_only=True):
    """Make the stamp and the orders durable; then say OrdersPersisted."""

    stamp: OrderStamp
    orders: tuple[Order, ...]
    registry: tuple[NodeId, ...]


class FollowOrders(Struct, frozen=True, kw_only=True):
    """For the agent (OrdersChanged). `is_current` False: look after what runs by its policy, start and stop nothing."""

    orders: tuple[Order, ...]
    is_current: bool


class RegistryLearned(Struct, frozen=True, kw_only=True):
    nodes: frozenset[NodeId]
    stamp: OrderStamp
    """As of when: a copy of the log may know better, or not yet."""


FollowerEffect: TypeAlias = ToLeader | Persist | FollowOrders | RegistryLearned
