"""The cluster-wide settings of the scheduler, and the fading record of an owner's GPU time."""

import math
from collections.abc import Mapping
from typing import Literal, TypeAlias

from msgspec import Struct

from gpulayer.model.access.keys import NO_USE_LIMITS, UseLimits
from gpulayer.model.scheduling.owner_limits import EVERYONE, LIFTED, OUTSIDE_BUDGET
from gpulayer.model.units import MILLI

Resource: TypeAlias = Literal["cpus_milli", "memory_mib"]

HALF_LIFE_SECONDS = 7 * 86400.0
# Past use is counted in integers, so that every node orders the owners alike. One GPU-second still counts.
UNITS_PER_MILLI = 10**6


class ClusterPolicy(Struct, frozen=True, kw_only=True):
    half_life_seconds: float = HALF_LIFE_SECONDS
    """After this long, past GPU time counts half in the fair order. At 0 it does not count."""
    idle_timeout_seconds: float = 0.0
    """The default of the job option. 0 means never."""
    limits: Mapping[str, Mapping[str, float]] = {}
    """By owner, then by a key of owner_limits.LIMITS. An owner's own number of GPUs is not here (quota.py)."""
    is_gateway_only: bool = False
    """Models and private services are closed to direct connections (model/access/port_switches.py)."""
    closes_exposed: bool = False
    """So is every exposed service that is not public and has no relayed port."""
    limits_memory: bool = False
    """The nodes give new jobs a memory limit (memory_policy.py)."""
    retention_seconds: float = 0.0
    """The nodes delete results and uploads that have been unused for this long. 0 means never."""

    def limit(self, owner: str, key: str) -> float | None:
        """Return the limit that applies to an owner, if any."""
        if not self.limits:
            return None
        value = self.limits.get(owner, {}).get(key, self.limits.get(EVERYONE, {}).get(key, LIFTED))
        return None if value == LIFTED else value

    def use_limits(self, owner: str) -> UseLimits:
        """Return how much of the models all keys of an owner may use together. The oldest keys have no owner."""
        if not self.limits or not owner:
            return NO_USE_LIMITS
        return UseLimits(**{key: int(self.limit(owner, key) or 0) for key in UseLimits.__struct_fields__})

    def outside_budget(self, owner: str) -> int:
        """Return the tokens per month that all keys of an owner may use at URLs, or 0 without a limit."""
        return int(self.limit(owner, OUTSIDE_BUDGET) or 0) if owner else 0

    def stays_inside(self, owner: str) -> bool:
        """Return whether an owner's outside budget is 0, so that none of their requests goes to a URL."""
        return self.limit(owner, OUTSIDE_BUDGET) == 0

    def kept_mib(self, owner: str) -> float | None:
        """Return an owner's --max-kept, which may be LIFTED. None means the default share of each disk."""
        return self.limits.get(owner, {}).get("max_kept_mib", self.limits.get(EVERYONE, {}).get("max_kept_mib"))

    def quota(self, owner: str, resource: Resource) -> int | None:
        """Return how much an owner's instances may reserve together, in the unit of `Requirements`."""
        key, scale = ("max_cpus", MILLI) if resource == "cpus_milli" else ("max_memory_mib", 1)
        return None if (value := self.limit(owner, key)) is None else round(value * scale)


class PastUse(Struct, frozen=True, kw_only=True):
    """The mean number of GPUs that an owner has held, in which recent time weighs most."""

    units: int
    at_utc: float

    def at(self, now_utc: float, policy: ClusterPolicy) -> int:
        return self.units - faded(self.units, now_utc - self.at_utc, policy) if policy.half_life_seconds else 0


def faded(units: int, seconds: float, policy: ClusterPolicy) -> int:
    """Return the part of a mean that fades in `seconds`. Holding `units` for as long adds that much to the mean."""
    if not policy.half_life_seconds:
        return 0
    return round(units * (1 - math.exp2(-max(0.0, seconds) / policy.half_life_seconds)))
