"""When a voter tries to lead, and whom it votes for.

Three rules keep a cluster from changing leaders without need: nobody raises a term before a majority has said that it
would vote so (pre-vote, §9.6); nobody votes while it hears from a leader (§4.2.3), unless that leader asked for it or
has lost its own majority; and whoever cannot write promises nothing.
"""

from __future__ import annotations

from random import Random

from gpulayer.core.consensus.settings import Profile
from gpulayer.model.ids import NodeId
from gpulayer.model.units import NEVER, Instant


class Leadership:
    """What a follower knows of who leads, and for how long it believes in it."""

    def __init__(self, profile: Profile) -> None:
        self._profile = profile
        self.leader: NodeId | None = None
        self._heard_at: Instant = Instant(float("-inf"))
        self._quorum_at: Instant = Instant(float("-inf"))
        """When a majority last answered the leader, by its own word."""
        self._is_refused = False

    def heard(self, leader: NodeId, quorum_age: float, now: Instant) -> None:
        self.leader, self._heard_at, self._is_refused = leader, now, False
        self._quorum_at = Instant(now - quorum_age)

    def refused(self) -> None:
        """Its host has refused our connection: it is not there."""
        self._is_refused = True

    def forget(self) -> None:
        self.leader = None

    def silence(self, now: Instant) -> float:
        """Seconds since a leader was heard; infinite before the first one."""
        return now - self._heard_at

    def holds(self, now: Instant) -> bool:
        """Whether there is no need of an election. A leader that is heard by us and by too few others is none."""
        if self.leader is None or self._is_refused:
            return False
        return now < min(self._heard_at, self._quorum_at) + self._profile.election_min


class Ballot:
    """An election of ours, or the question whether to have one. `number`: the term it is, or would be."""

    def __init__(self, number: int, *, is_transfer: bool = False) -> None:
        self.number = number
        self.is_transfer = is_transfer
        self.granted: set[NodeId] = set()


class ElectionTimer:
    """When to try to lead, if nothing is heard until then."""

    def __init__(self, profile: Profile, random: Random, now: Instant) -> None:
        self._profile = profile
        self._random = random
        self.at: Instant = NEVER
        self.restart(now)

    def restart(self, now: Instant) -> None:
        least = self._profile.election_min
        self.at = Instant(now + self._random.uniform(least, 2 * least))

    def soon(self, now: Instant) -> None:
        """Others may have the same idea: a moment of chance first."""
        self.at = min(self.at, Instant(now + self._random.uniform(0.0, self._profile.refused_jitter)))

    def stop(self) -> None:
        self.at = NEVER
