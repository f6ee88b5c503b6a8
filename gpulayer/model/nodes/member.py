"""The gossip membership state of a node."""

from typing import Literal, TypeAlias

from msgspec import Struct

from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.address import Address

MemberState: TypeAlias = Literal["alive", "suspect", "dead", "left"]
# `daemon`: the host refused a connection, so it is up and its replicas may be. `silent`: the host did not respond.
DeathCause: TypeAlias = Literal["daemon", "silent"]

# The bits of Alive.flags, which a member sets for itself.
SLUGGISH = 1
"""Its supervision loop is stalled, so nothing new may be placed on it."""
RESTARTING = 2
"""Its daemon is stopping, and its replicas keep running."""
IMPAIRED = 4
"""It has had only partial connectivity for some time, so nothing new may be placed on it."""
TCP_IMPAIRED = 8
"""UDP reaches it, but TCP does not."""
DUPLICATE = 16
"""Two running daemons claim its id, or two members claim its address."""
DISK_LOW = 32
"""Its data directory's disk is nearly full, so nothing new may be placed on it."""
ADDRESS_LOST = 64
"""Its host no longer has its advertised address. It also sets IMPAIRED."""
LEADS = 128
"""It believes that it is the leader. This only tells other nodes whom to ask."""


class Run(Struct, frozen=True, order=True):
    """One run of a node's daemon.

    `epoch` increases with every start. `run_id` has 64 random bits, which distinguishes a cloned data directory with
    the same node id and epoch.
    """

    node: NodeId
    epoch: int
    run_id: int


class Member(Struct, frozen=True, kw_only=True):
    """One node's view of a member, which may be itself."""

    run: Run
    incarnation: int
    state: MemberState
    addresses: tuple[Address, ...]
    """Up to four peer addresses, the preferred one first."""
    flags: int = 0
    cause: DeathCause | None = None
    """Set if it is dead."""
    key_ids: tuple[int, ...] = ()
    """The gossip keys that it can decrypt with."""
    protocol: tuple[int, int] = (1, 1)
    version: tuple[int, int] = (0, 0)
    """The announced (gc_version, max_version) of its record."""
    last_seen_at: float = 0.0
    """When the last authenticated packet or frame arrived directly from this run; 0.0 if none has."""
    changed_at: float = 0.0
    """When its state last changed on this node."""
    suspected_at: float = 0.0
    """When it was last suspected. For a suspect or dead member, this is the start of its silence."""

    @property
    def id(self) -> NodeId:
        return self.run.node
