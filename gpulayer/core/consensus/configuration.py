"""Define a Raft configuration and its quorums.

A change of voters goes through a joint configuration, which needs a quorum of both the old and the new voters (Ongaro's
dissertation, §4.3). One change can therefore replace a dead voter, and any two quorums overlap. Learners replicate the
log but do not vote (§4.2.1).
"""

from collections.abc import Callable, Collection, Iterable

from msgspec import Struct

from gpulayer.model.ids import NodeId


class Config(Struct, frozen=True, kw_only=True):
    voters: frozenset[NodeId]
    outgoing: frozenset[NodeId] = frozenset()
    """The old voters during a joint configuration; otherwise empty."""
    learners: frozenset[NodeId] = frozenset()

    @property
    def is_joint(self) -> bool:
        return bool(self.outgoing)

    @property
    def electors(self) -> frozenset[NodeId]:
        """The nodes whose votes count in at least one quorum."""
        return self.voters | self.outgoing

    @property
    def members(self) -> frozenset[NodeId]:
        return self.voters | self.outgoing | self.learners

    @property
    def is_alone(self) -> bool:
        """Whether there is only one voter."""
        return len(self.electors) == 1

    def has_majority(self, nodes: Collection[NodeId]) -> bool:
        return all(2 * len(side.intersection(nodes)) > len(side) for side in self._sides)

    def quorum_value(self, value_of: Callable[[NodeId], float]) -> float:
        """Return the highest value that a quorum has reached, such as a durable index or a response time."""
        return min(_median(map(value_of, side), len(side)) for side in self._sides)

    def left(self) -> Config:
        """Return the configuration that follows this joint one."""
        return Config(voters=self.voters, learners=self.learners)

    @property
    def _sides(self) -> tuple[frozenset[NodeId], ...]:
        return (self.voters, self.outgoing) if self.outgoing else (self.voters,)


def _median(values: Iterable[float], count: int) -> float:
    """Return the highest value that more than half of the values reach."""
    return sorted(values, reverse=True)[count // 2]
