"""Define Raft's messages, and the events and effects of the consensus core.

Every message carries its sender's term. The link establishes the sender, the cluster and the generation. Section
numbers refer to Ongaro, "Consensus: Bridging Theory and Practice" (2014); see also Ongaro and Ousterhout, "In Search of
an Understandable Consensus Algorithm" (2014).
"""

from typing import Literal, TypeAlias

from msgspec import Struct

from gpulayer.core.base import Tick
from gpulayer.core.consensus.log import Base, Entry
from gpulayer.model.ids import NodeId

Role: TypeAlias = Literal["follower", "precandidate", "candidate", "leader"]


# --- messages ---------------------------------------------------------------------------------------------------------


class PreVoteAsked(Struct, frozen=True, kw_only=True):
    """A pre-vote request for term `ballot`, which changes no state (§9.6). `term` is the sender's current term."""

    term: int
    ballot: int
    last_index: int
    last_term: int


class PreVoteAnswered(Struct, frozen=True, kw_only=True):
    term: int
    ballot: int
    granted: bool


class VoteAsked(Struct, frozen=True, kw_only=True):
    """RequestVote (§3.4). `is_transfer` means that the leader requested this election (§3.10)."""

    term: int
    last_index: int
    last_term: int
    is_transfer: bool = False


class VoteAnswered(Struct, frozen=True, kw_only=True):
    term: int
    granted: bool


class Append(Struct, frozen=True, kw_only=True):
    """AppendEntries (§3.5), or a heartbeat if it has no entries. `prev_index` 0 matches any log."""

    term: int
    session: int
    """A random id, new for each term and each time the follower is added. Responses from other sessions are ignored."""
    round: int
    """The heartbeat round. A response proves that the sender was still leader after the round began (§6.4)."""
    prev_index: int
    prev_term: int
    entries: tuple[Entry, ...] = ()
    commit: int
    quorum_age: float
    """Seconds since a quorum last responded to the leader."""


class Appended(Struct, frozen=True, kw_only=True):
    term: int
    session: int
    round: int
    match: int = 0
    """The follower's log matches the leader's up to this index."""
    durable: int = 0
    """The matching log is on disk up to this index. Only this counts towards a commit."""
    rejected: int | None = None
    """The `prev_index` that did not match. The logs may match at (hint_index, hint_term)."""
    hint_index: int = 0
    hint_term: int = 0


class TimeoutNow(Struct, frozen=True, kw_only=True):
    """Start an election at once, for a leadership transfer (§3.10)."""

    term: int


class ReadAsked(Struct, frozen=True, kw_only=True):
    """A request for the index at which a read is linearizable (ReadIndex, §6.4)."""

    term: int
    id: int


class ReadAnswered(Struct, frozen=True, kw_only=True):
    """The read index, or None if the sender is not the leader."""

    term: int
    id: int
    index: int | None


class Removed(Struct, frozen=True, kw_only=True):
    """Tells the receiver that the committed configuration at `config_index` excludes it."""

    term: int
    config_index: int


Message: TypeAlias = (
    PreVoteAsked
    | PreVoteAnswered
    | VoteAsked
    | VoteAnswered
    | Append
    | Appended
    | TimeoutNow
    | ReadAsked
    | ReadAnswered
    | Removed
)


# --- events -----------------------------------------------------------------------------------------------------------


class Received(Struct, frozen=True, kw_only=True):
    source: NodeId
    message: Message


class Persisted(Struct, frozen=True, kw_only=True):
    """All Persist and Install effects up to `seq` are durable."""

    seq: int


class Proposed(Struct, frozen=True, kw_only=True):
    """A command that was validated in `term`, against the state after all earlier proposals."""

    id: int
    term: int
    payload: bytes


class ProposedTogether(Struct, frozen=True, kw_only=True):
    """A batch of proposals that share one write and one message."""

    proposed: tuple[Proposed, ...]


class ReadWanted(Struct, frozen=True, kw_only=True):
    id: int


class ConfigWanted(Struct, frozen=True, kw_only=True):
    """A request to change the configuration. Only the leader accepts it."""

    id: int
    voters: frozenset[NodeId]
    learners: frozenset[NodeId]


class TransferWanted(Struct, frozen=True, kw_only=True):
    """A request to transfer leadership to `to`, or to the best successor if it is None."""

    id: int
    to: NodeId | None = None


class SnapshotMade(Struct, frozen=True, kw_only=True):
    """A local snapshot up to `index` is durable."""

    index: int


class SnapshotSent(Struct, frozen=True, kw_only=True):
    """A SendSnapshot has ended. `ok` means that the follower received all of it."""

    to: NodeId
    session: int
    index: int
    ok: bool


class SnapshotArrived(Struct, frozen=True, kw_only=True):
    """A complete snapshot from a leader. `handle` is the shell's reference to it."""

    source: NodeId
    term: int
    session: int
    base: Base
    handle: int


class Unreachable(Struct, frozen=True, kw_only=True):
    """A node refused a connection (`refused`), or gossip declared it dead."""

    node: NodeId
    refused: bool = False


class Restarted(Struct, frozen=True, kw_only=True):
    """A new run of a peer has connected. A learner is accepted even if it has lost its log."""

    node: NodeId


class Vouched(Struct, frozen=True, kw_only=True):
    """Another member has checked this node's disk against its high-water mark and found no rollback."""


class Strained(Struct, frozen=True, kw_only=True):
    """Gossip finds this node or the cluster overloaded, and stretches its times by this factor."""

    factor: int


type ConsensusEvent = (
    Received
    | Strained
    | Persisted
    | Proposed
    | ProposedTogether
    | ReadWanted
    | ConfigWanted
    | TransferWanted
    | SnapshotMade
    | SnapshotSent
    | SnapshotArrived
    | Unreachable
    | Restarted
    | Vouched
    | Tick
)


# --- effects ----------------------------------------------------------------------------------------------------------


class Persist(Struct, frozen=True, kw_only=True):
    """In one transaction, delete entries from `truncate_from` on, append `entries`, and store the term and vote.

    Write in `seq` order and answer with Persisted. After a failure, never answer: stop the machine.
    """

    seq: int
    term: int
    voted_for: NodeId | None
    truncate_from: int | None = None
    entries: tuple[Entry, ...] = ()


class Install(Struct, frozen=True, kw_only=True):
    """Replace the state, and the stored log up to `base.index`, with the snapshot `handle`. Answer with Persisted.

    Delete the whole log unless it has an entry at `base.index` with `base.term`.
    """

    seq: int
    base: Base
    handle: int


class Send(Struct, frozen=True, kw_only=True):
    to: NodeId
    message: Message


class SendSnapshot(Struct, frozen=True, kw_only=True):
    """Stream the latest snapshot, which covers at least `index`. Answer with SnapshotSent."""

    to: NodeId
    term: int
    session: int
    index: int


class Apply(Struct, frozen=True, kw_only=True):
    """The next committed entries."""

    entries: tuple[Entry, ...]


class Taken(Struct, frozen=True, kw_only=True):
    """A proposal's position in the log. It has committed if the entry applied at `index` has this term."""

    id: int
    index: int
    term: int


class Declined(Struct, frozen=True, kw_only=True):
    """A proposal, read, configuration change or transfer was refused and had no effect. `leader` is a hint."""

    id: int
    code: Literal["not_leader", "transferring", "too_much", "refused"]
    text: str
    leader: NodeId | None = None


class ReadReady(Struct, frozen=True, kw_only=True):
    """The read may be served once `index` is applied."""

    id: int
    index: int


class RoleChanged(Struct, frozen=True, kw_only=True):
    role: Role
    term: int
    leader: NodeId | None
    why: str


ConsensusEffect: TypeAlias = (
    Persist | Install | Send | SendSnapshot | Apply | Taken | Declined | ReadReady | RoleChanged
)
