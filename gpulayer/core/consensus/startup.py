"""Decide how Raft starts from what a disk holds: the first voters, the term and vote, and whether the log is usable.

Invariants:

- A node never resumes in a term below that of its last entry, and keeps a vote only for the term it was cast in.
- A node starts unvouched: its peers must first check its disk for a rollback (rollback_guard.py).
- A node bootstraps a cluster only if no other node has ever held its log.
"""

from collections.abc import Sequence
from random import Random
from typing import Literal

from msgspec import Struct

from gpulayer.core.consensus.core import Consensus
from gpulayer.core.consensus.log import Base, Entry, Log
from gpulayer.core.consensus.settings import Profile
from gpulayer.model.ids import NodeId
from gpulayer.model.units import Instant

GENERATIONS_APART = 1_000_000


class StoredLog(Struct, frozen=True, kw_only=True):
    """What a node reads from its disk at start-up."""

    base: Base
    entries: Sequence[Entry] = ()
    term: int = 0
    voted_for: NodeId | None = None
    generation: int | None = None
    """From the hard state; None if none was written yet."""
    snapshot_generation: int = 0
    acknowledged: tuple[int, int] | None = None
    """The (term, index) that this node had acknowledged, if the disk now holds less."""


class Resumed(Struct, frozen=True, kw_only=True):
    """The Raft state that a node starts with."""

    consensus: Consensus
    generation: int
    lost_entries: int
    """How many acknowledged entries are missing from the end of the log."""


def initial_voters(own: NodeId, *, first_admitted: NodeId | None, may_bootstrap: bool) -> frozenset[NodeId]:
    """Return the voters of a log without a snapshot. `first_admitted` is the first node that its entries admit."""
    if first_admitted is not None:
        return frozenset({first_admitted})
    return frozenset({own}) if may_bootstrap else frozenset()


def resume(
    own: NodeId, stored: StoredLog, *, cluster_generation: int, profile: Profile, random: Random, now: Instant
) -> Resumed:
    """Build the Raft state from a stored log. A log that has no generation yet takes `cluster_generation`."""
    log = Log(stored.base, stored.entries)
    term = max(stored.term, stored.entries[-1].term if stored.entries else stored.base.term)
    acknowledged_term, acknowledged_index = stored.acknowledged or (0, 0)
    if log.config.electors == {own}:
        # A sole voter must not reuse a lost term. With other voters, their rollback guards judge this disk.
        term = max(term, acknowledged_term)
    lost_entries = max(0, acknowledged_index - log.last)
    voted_for = stored.voted_for if stored.term == term else None
    consensus = Consensus(
        own, log, term=term, voted_for=voted_for, is_vouched=False, profile=profile, random=random, now=now
    )
    generation = max(cluster_generation if stored.generation is None else stored.generation, stored.snapshot_generation)
    return Resumed(consensus=consensus, generation=generation, lost_entries=lost_entries)


def judge_log(
    found: Literal["ours", "missing", "foreign", "unreadable"],
    *,
    has_other_copies: bool,
    is_truncated: bool = False,
    is_sole_voter: bool = False,
) -> Literal["use", "refuse_to_start", "discard", "set_aside"]:
    """Decide what to do with the log found at start-up. `set_aside` discards it but keeps the files.

    A lost or damaged log is survivable if other nodes have a copy. A sole voter also gives up a truncated log, because
    a standby may hold the missing entries. Without other copies a truncated log is used: not starting would lose more.
    """
    if found == "foreign" or (found != "ours" and not has_other_copies):
        return "refuse_to_start"
    if found == "unreadable" or (is_truncated and is_sole_voter and has_other_copies):
        return "set_aside"
    return "use" if found == "ours" else "discard"


def recovery_generation(current: int, random: Random) -> int:
    """Return the generation after a forced recovery. It is random, so that one of two concurrent recoveries wins."""
    return current + 1 + random.randrange(GENERATIONS_APART)
