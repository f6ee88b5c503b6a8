"""What the leader's duties need from the rest of their node. leadership.py provides it."""

from collections.abc import Awaitable, Callable, Collection, Mapping
from ssl import SSLContext

from msgspec import Struct

from gpulayer.core.leader.nodes.node_loss import (
    FailoverPauseChanged,
    MemberView,
)
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.activity import Activity
from gpulayer.model.nodes.node import Downtime
from gpulayer.model.nodes.node_view import Table
from gpulayer.node.leader.notifier import DetailsOf
from gpulayer.wire.peer.messages import (
    PeerFrame,
)

type StartSoon = Callable[..., None]
"""Starts an async function with its arguments, as a task that ends with the term."""


class LeaderCallbacks(Struct, frozen=True, kw_only=True):
    """The leader loop's callbacks into the rest of the node. The synchronous ones must not block."""

    table: Callable[[], Table]
    closed_nodes: Callable[[], Mapping[NodeId, str]]
    leaving: Callable[[], Collection[NodeId]]
    distrusted: Callable[[], Collection[NodeId]]
    send: Callable[[NodeId, PeerFrame], None]
    """Also delivers to this node."""
    broadcast: Callable[[PeerFrame], None]
    answers: Callable[[NodeId], Awaitable[bool]]
    """Returns whether the node is currently alive."""
    keys_held: Callable[[], Mapping[NodeId, tuple[int, ...]]]
    """Returns the gossip key ids of each live member."""
    member_views: Callable[[], Mapping[NodeId, MemberView]]
    host_answers: Callable[[NodeId], Awaitable[bool]]
    """Probes whether anything on the node's host responds."""
    daemon_answers: Callable[[NodeId], Awaitable[bool]]
    """Probes whether the node's daemon responds."""
    peer_tls: Callable[[], SSLContext]
    """Returns the context with which this node connects to a peer. Only called if it has one."""
    activity: Callable[[], Mapping[NodeId, Activity]]
    secret: Callable[[str, str], str | None]
    """Returns the value of an owner's secret."""
    notice_details: DetailsOf
    report_throttle: Callable[[FailoverPauseChanged], None]
    on_lending: Callable[[], None]
    """Called before this node lends the only vote."""
    on_hosts_changed: Callable[[], None]
    """Called when `hosts` has changed."""
    env: Mapping[str, str] = {}
    """The node's `[env]`."""
    own_downtime: Downtime | None = None
