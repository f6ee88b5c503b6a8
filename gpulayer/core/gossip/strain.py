"""Slow gossip down while this node or the cluster is overloaded, so that lateness causes less work instead of more.

Without this, missed acks start indirect probes, TLS handshakes, suspicions and refutations, whose cost makes more acks
late. Three signs count: late timers, slow acks, and suspicions that turned out to be false. One sample or one peer is
never enough, so a single stall or a single slow host changes nothing.

The exception is the leader of a large cluster. It is the first node to be overloaded, and an election makes that worse,
because every node opens a link to the new leader. One stall of a leader is therefore enough, and counts for longer.
"""

import math
from collections.abc import Hashable

from gpulayer.core.gossip.settings import Profile
from gpulayer.model.ids import NodeId
from gpulayer.model.units import NEVER, Instant

# How many recent timers, and acks of different peers, are considered.
SAMPLES = 8


class _Recent:
    """The latest value for each of the last few keys."""

    def __init__(self, count_max: int, life: float) -> None:
        self._count_max = count_max
        self._life = life
        self._samples: dict[Hashable, tuple[Instant, int]] = {}

    def add(self, key: Hashable, value: int, now: Instant) -> None:
        self._samples.pop(key, None)
        self._samples[key] = now, value
        if len(self._samples) > self._count_max:
            del self._samples[next(iter(self._samples))]

    def values(self, now: Instant) -> list[int]:
        return [value for at, value in self._samples.values() if now - at < self._life]

    def second_highest(self, now: Instant) -> int:
        return sorted([1, 1, *self.values(now)])[-2]


class Strain:
    """The factors by which gossip's times are stretched. Both are 1 on a healthy cluster."""

    def __init__(self, profile: Profile) -> None:
        self._profile = profile
        self._timers = _Recent(SAMPLES, profile.strain_life)
        self._acks = _Recent(SAMPLES, profile.strain_life)
        self._refuted = _Recent(profile.strain_max * profile.refuted_per_strain, profile.strain_life)
        self._calm_at = Instant(-math.inf)
        """When the last sign of strain expires."""
        self._leaders: dict[NodeId, Instant] = {}
        """Until when each counts as a leader. By the time that a stalled one refutes, it has usually been replaced."""
        self._slow_leader_until = Instant(-math.inf)
        self.lag = 1
        """From late timers and slow acks. It spaces rumours, pulls and syncs, and keeps probes from opening links."""
        self.factor = 1
        """From all signs. It stretches probes and suspicions."""

    def timer_ran(self, late: float, now: Instant) -> None:
        self._add(self._timers, now, late / self._profile.timer_late, now)

    def acked(self, node: NodeId, seconds: float, now: Instant) -> None:
        """Record a direct ping's round trip. The direct timeout is kept at twice the slow ones."""
        self._add(self._acks, node, 2 * seconds / self._profile.direct_timeout, now)

    def refuted(self, node: NodeId, now: Instant) -> None:
        self._add(self._refuted, node, 2, now)

    def led_by(self, node: NodeId | None, now: Instant) -> None:
        ends_at = Instant(now + self._profile.slow_leader_life)
        self._leaders = {each: min(until, ends_at) for each, until in self._leaders.items() if now < until}
        if node is not None:
            self._leaders[node] = NEVER

    def returned(self, node: NodeId, seconds: float, members: int, now: Instant) -> None:
        """Record that a member was suspect or dead for this long, although its daemon kept running."""
        profile = self._profile
        has_led_lately = now < self._leaders.get(node, now)
        if has_led_lately and members > profile.slow_leader_above and seconds >= profile.slow_leader_stall:
            self._slow_leader_until = Instant(now + profile.slow_leader_life)
            self._calm_at = max(self._calm_at, self._slow_leader_until)
            self.factor = profile.strain_max

    def _add(self, samples: _Recent, key: Hashable, ratio: float, now: Instant) -> None:
        if ratio > 1:
            self._calm_at = max(self._calm_at, Instant(now + self._profile.strain_life))
        elif now >= self._calm_at:
            self.lag = self.factor = 1
            return
        samples.add(key, math.ceil(ratio), now)
        most = self._profile.strain_max
        self.lag = min(most, max(self._timers.second_highest(now), self._acks.second_highest(now)))
        self.factor = max(self.lag, len(self._refuted.values(now)) // self._profile.refuted_per_strain)
        if now < self._slow_leader_until:
            self.factor = most
