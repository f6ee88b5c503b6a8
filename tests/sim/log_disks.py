"""Simulate the disk under a Raft log, with the guarantees of runtime/storage/raft_db.py.

A write is atomic, and is acknowledged once it is synced. A killed process leaves unsynced writes in the page cache,
where the next run finds them unless power is lost. A failed write may or may not have taken effect.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from random import Random

from gpulayer.core.consensus.configuration import Config
from gpulayer.core.consensus.log import Base
from gpulayer.core.consensus.messages import Install, Persist
from gpulayer.core.consensus.rollback_guard import Mark
from gpulayer.core.consensus.startup import initial_voters
from gpulayer.model.ids import NodeId
from gpulayer.model.state.cluster import ClusterState
from tests.core.consensus.world import Disk

SYNC_SECONDS = 0.002


@dataclass
class LogDisk:
    """`found` is what a process reads (None: no log), and `synced` what survives a power cut."""

    found: Disk | None = None
    synced: Disk | None = None
    generation: int = 0
    is_noted: bool = False
    """cluster.json says that there is a log, so a missing one is lost."""
    has_others: bool = False
    """cluster.json says that other nodes have the log too."""
    marks: Mapping[NodeId, Mark] = field(default_factory=dict)
    """The stored high-water marks of the peers."""
    was_given_up: bool = False
    """The log was discarded at some point, with its acknowledged entries."""
    put_aside: list[Disk] = field(default_factory=list)
    sync_seconds: float = SYNC_SECONDS
    is_hung: bool = False
    fails: bool = False
    """The next write or sync fails."""
    is_low: bool = False
    """The disk is nearly full, so new work is refused."""
    is_damaged: bool = False
    """The next open finds a wrong checksum."""

    def found_cluster(self, founder: NodeId) -> None:
        voters = initial_voters(founder, first_admitted=None, may_bootstrap=True)
        self.found, self.generation = Disk(Base(config=Config(voters=voters))), 1
        self.is_noted = True
        self.sync()

    def open(self, generation: int) -> Disk:
        """Return the log, creating an empty one if needed. It is synced before use."""
        if self.found is None:
            self.found, self.generation = Disk(Base(config=Config(voters=frozenset()))), generation
            self.is_noted = self.has_others = True
        self.sync()
        return self.found

    def write(self, batch: Sequence[Persist | Install], states: Mapping[int, ClusterState]) -> None:
        assert self.found is not None
        for write in batch:
            if isinstance(write, Persist):
                self.found.persist(write)
            else:
                self.found.install(write.base, states[write.handle])  # type: ignore[arg-type]

    def sync(self) -> None:
        self.synced = None if self.found is None else replace(self.found, entries=list(self.found.entries))

    def snapshot(self, base: Base, state: ClusterState, trailing: int) -> None:
        assert self.found is not None
        self.found.entries = [entry for entry in self.found.entries if entry.index > base.index - trailing]
        self.found.base, self.found.state = base, state  # type: ignore[assignment]
        self.generation = max(self.generation, state.generation)
        self.sync()

    def leave(self, batch: Sequence[Persist | Install], states: Mapping[int, ClusterState], chance: Random) -> None:
        """Apply or drop, at random, the write that was in progress at a crash or failure."""
        if batch and chance.random() < 0.5:
            self.write(batch, states)

    def lose_power(self, chance: Random) -> None:
        if chance.random() < 0.5:
            self.found = self.synced
        self.sync()

    @property
    def is_lost(self) -> bool:
        return self.is_damaged or (self.is_noted and self.found is None)

    def discard(self, *, is_lost: bool, keeps_copy: bool) -> None:
        if keeps_copy and self.found is not None:
            self.put_aside.append(self.found)
        self.was_given_up = True
        self.found, self.generation, self.is_damaged, self.is_noted = None, 0, False, is_lost
        self.sync()

    def holds(self, index: int, term: int | None) -> bool:
        """Return whether this entry would survive a power cut."""
        return self.synced is not None and not self.is_damaged and self.synced.holds(index, term or 0)
