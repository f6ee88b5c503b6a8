"""The replicated state of a cluster with one voter."""

from dataclasses import dataclass, field
from functools import partial
from random import Random

from gpulayer.core.base import Tick
from gpulayer.core.cluster.commands import Command, CreateCluster, LogEntry
from gpulayer.core.consensus.configuration import Config
from gpulayer.core.consensus.core import Consensus
from gpulayer.core.consensus.log import Base, Log
from gpulayer.core.consensus.messages import Persist, Persisted
from gpulayer.core.consensus.settings import Profile
from gpulayer.core.replicated_state import (
    CommandWanted,
    Decided,
    NotDecided,
    ReplicatedState,
    ReplicatedStateEffect,
    ReplicatedStateEvent,
)
from gpulayer.model.history import OLDEST_LIVE_LEVEL
from gpulayer.model.ids import NodeId
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.units import Instant
from gpulayer.wire.codec import decode, encode
from tests.core.cluster.states import admit

A, B, C = NodeId("n-a"), NodeId("n-b"), NodeId("n-c")
START = Instant(0.0)


@dataclass
class Node:
    """One node. Its writes become durable when `sync` is called."""

    id: NodeId
    voters: frozenset[NodeId] = frozenset({A, B, C})
    now: Instant = START
    effects: list[ReplicatedStateEffect] = field(default_factory=list)
    unsynced: list[Persist] = field(default_factory=list)
    _count: int = 0

    def __post_init__(self) -> None:
        consensus = Consensus(
            self.id,
            Log(Base(config=Config(voters=self.voters))),
            term=0,
            voted_for=None,
            is_vouched=True,
            profile=Profile(),
            random=Random(self.id),
            now=self.now,
        )
        self.machine = ReplicatedState(consensus, ClusterState(), write=encode, read=partial(decode, LogEntry))

    def give(self, event: ReplicatedStateEvent) -> list[ReplicatedStateEffect]:
        made = self.machine.step(event, self.now)
        self.machine.check()
        self.effects += made
        self.unsynced += [effect for effect in made if isinstance(effect, Persist)]
        return made

    def sync(self) -> None:
        while self.unsynced:
            self.give(Persisted(seq=self.unsynced.pop(0).seq))

    def want(self, command: Command) -> int:
        self._count += 1
        self.give(CommandWanted(id=self._count, command=command, at_utc=1000.0 + self._count))
        return self._count

    def answers(self) -> dict[int, ReplicatedStateEffect]:
        return {effect.id: effect for effect in self.effects if isinstance(effect, Decided | NotDecided)}


def alone() -> Node:
    """Return the leader of a bootstrapped single-node cluster."""
    node = Node(A, voters=frozenset({A}))
    node.give(Tick())
    node.sync()
    for command in (CreateCluster(cluster_id="c-1", feature_level=OLDEST_LIVE_LEVEL), admit("a")):
        node.want(command)
        node.sync()
    node.effects.clear()
    return node
