"""Who votes: a configuration of the log, and what a majority of it is.

A change of voters goes through a joint configuration, which needs a majority of the old voters and one of the new for
everything (Ongaro's dissertation, §4.3): one step can replace a dead voter, and no two majorities miss each other.
Learners have the log and count for nothing (§4.2.1).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable

from msgspec import Struct

from gpulayer.model.ids import NodeId


class Config(Struct, frozen=True, kw_only=True):
    voters: frozenset[NodeId]
    outgoing: frozenset[NodeId] = frozenset()
    """While a change is under way: the voters before it. Empty: there is none."""
    learners: frozenset[NodeId] = frozenset()

    @property
    def is_joint(self) -> bool:
        return bool(self.outgoing)

    @property
    def electors(self) -> frozenset[NodeId]:
        """Whose word counts, in one of the majorities at least."""
        return self.voters | self.outgoing

    @property
    def members(self) -> frozenset[NodeId]:
        return self.voters | self.outgoing | self.learners

    @property
    def is_alone(self) -> bool:
        """Whether one voter is all there are."""
        return len(self.electors) == 1

    def has_majority(self, nodes: Collection[NodeId]) -> bool:
        return all(2 * len(side.intersection(nodes)) > len(side) for side in self._sides)

    def agreed(self, value_of: Callable[[NodeId], float]) -> float:
        """The highest value that a majority has reached: an index that a majority has, a moment since which one has
        answered."""
        return min(_median(map(value_of, side), len(side)) for side in self._sides)

    def left(self) -> Config:
        """What follows a joint configuration."""
        return Config(voters=self.voters, learners=self.learners)

    @property
    def _sides(self) -> tuple[frozenset[NodeId], ...]:
        return (self.voters, self.outgoing) if self.outgoing else (self.voters,)


def _median(values: Iterable[float], count: int) -> float:
    """The highest value that more than half are not below."""
    return sorted(values, reverse=True)[count // 2]
