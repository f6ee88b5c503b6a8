"""Hold the election state: the known leader, the ballot and the election timer.

Three rules prevent needless leader changes:

- A node raises its term only after winning a pre-vote (§9.6).
- A node does not vote while it has a leader (§4.2.3), unless that leader requested the election or lost its quorum.
- A node whose disk has stalled does not vote.
"""

from random import Random

from gpulayer.core.consensus.configuration import Config
from gpulayer.core.consensus.settings import Profile
from gpulayer.model.ids import NodeId
from gpulayer.model.units import NEVER, Instant


class KnownLeader:
    """A follower's knowledge of the leader and its liveness."""

    def __init__(self, profile: Profile) -> None:
        self._profile = profile
        self.leader: NodeId | None = None
        self._last_seen_at: Instant = Instant(float("-inf"))
        self._quorum_at: Instant = Instant(float("-inf"))
        """When a quorum last responded to the leader, as the leader reports it."""
        self.down: NodeId | None = None
        """The last leader, if it is down or refuses connections."""

    def observe(self, leader: NodeId, quorum_age: float, now: Instant) -> None:
        self.leader = leader
        self.down = None
        self._last_seen_at = now
        self._quorum_at = Instant(now - quorum_age)

    def refused(self) -> None:
        """Take note that the leader is down or refuses connections."""
        self.down = self.leader

    @property
    def is_down(self) -> bool:
        return self.leader is not None and self.leader == self.down

    def forget(self) -> None:
        self.leader = None

    def silence(self, now: Instant) -> float:
        """Return the seconds since the last message from a leader; infinite before the first."""
        return now - self._last_seen_at

    def holds(self, now: Instant, timeout_factor: int = 1) -> bool:
        """Return whether the leader is alive and has a quorum, so that no election is needed."""
        if self.leader is None or self.is_down:
            return False
        return now < min(self._last_seen_at, self._quorum_at) + self._profile.election_min * timeout_factor


class Ballot:
    """This node's election or pre-vote for term `number`."""

    def __init__(self, number: int, *, is_transfer: bool = False) -> None:
        self.number = number
        self.is_transfer = is_transfer
        self.granted: set[NodeId] = set()
        self.denied: set[NodeId] = set()

    def is_tied(self, config: Config, *, absent: NodeId | None) -> bool:
        """Return whether all but the absent voter have responded, and neither this node nor a rival can have won."""
        is_complete = config.electors <= {*self.granted, *self.denied, absent}
        return is_complete and not config.has_majority(self.granted) and not config.has_majority(self.denied)


class ElectionTimer:
    """The randomised election timeout."""

    def __init__(self, profile: Profile, random: Random, now: Instant) -> None:
        self._profile = profile
        self._random = random
        self.at: Instant = NEVER
        self.timeout_factor = 1
        self.restart(now)

    def restart(self, now: Instant) -> None:
        least = self._profile.election_min * self.timeout_factor
        self.at = Instant(now + self._random.uniform(least, 2 * least))

    def soon(self, now: Instant) -> None:
        """Fire soon, with jitter, because other voters may be doing the same."""
        self.at = min(self.at, Instant(now + self._random.uniform(0.0, self._profile.refused_jitter)))

    def postpone(self, now: Instant) -> None:
        """Leave another node the time for its election."""
        seconds = self._profile.rival_wait * self.timeout_factor
        if self.at < now + seconds:
            self.at = Instant(now + seconds)

    def stop(self) -> None:
        self.at = NEVER
