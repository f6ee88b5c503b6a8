"""Track Lifeguard's local health score (Dadgar, Phillips, Currey 2018): how far this node can trust its own probes.

0 is healthy. The score rises with signs of a local fault: missing nacks, being suspected, or a stall. A high score
slows our probes, and makes peers ignore our confirmations.
"""

from gpulayer.core.gossip.settings import Profile
from gpulayer.core.gossip.strain import Strain


class LocalHealth:
    """The local health score."""

    def __init__(self, profile: Profile) -> None:
        self._profile = profile
        self.strain = Strain(profile)
        self.score = 0

    @property
    def is_reliable(self) -> bool:
        """Whether our reports may confirm a suspicion."""
        return self.score < self._profile.health_unreliable

    @property
    def probe_interval(self) -> float:
        """The length of a round in seconds. Lifeguard scales the interval, but not the direct ping's timeout."""
        return self._profile.probe_interval * max(self.score + 1, self.strain.factor)

    def better(self) -> None:
        self.score = max(0, self.score - 1)

    def worse(self, by: int = 1) -> None:
        assert by >= 0, by
        self.score = min(self._profile.health_max, self.score + by)

    def worst(self) -> None:
        self.score = self._profile.health_max

    def check(self) -> None:
        assert 0 <= self.score <= self._profile.health_max, self.score
