"""The limits that an administrator can set for every owner, or for one."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal, NamedTuple

from gpulayer.model.units import DURATION_MAX, MIB_MAX, format_duration, format_size

EVERYONE = ""
"""In place of an owner: the limits of those who have none of their own."""
LIFTED = -1.0
"""As an owner's value: the limit for everyone does not apply."""


class Limit(NamedTuple):
    option: str
    """Its name on the command line and in files."""
    kind: Literal["count", "seconds", "size", "cpus"]
    least: float
    most: float
    has_default: bool = False
    """It applies even if nobody has set it."""

    def shown(self, value: float) -> str:
        if value == LIFTED:
            return "unlimited"
        if self.kind == "seconds":
            return format_duration(value)
        return format_size(int(value)) if self.kind == "size" else f"{value:.10g}"


LIMITS: Mapping[str, Limit] = {
    "max_priority": Limit("max-priority", "count", 0, 100),
    "max_timeout_seconds": Limit("max-timeout", "seconds", 1, DURATION_MAX),
    "max_stop_grace_seconds": Limit("max-stop-grace", "seconds", 1, DURATION_MAX),
    "max_cpus": Limit("max-cpus", "cpus", 0, 10**7),
    "max_memory_mib": Limit("max-memory", "size", 0, MIB_MAX),
    "max_queued_jobs": Limit("max-queued-jobs", "count", 0, 10**6),
    "max_sandbox_mib": Limit("max-sandbox", "size", 1, MIB_MAX),
    "max_kept_mib": Limit("max-kept", "size", 0, MIB_MAX, has_default=True),
}
