"""The limits that an administrator can set for every owner, or for one."""

from collections.abc import Mapping
from typing import Literal, NamedTuple

from gpulayer.model.access.keys import LIMIT_MAX
from gpulayer.model.access.owners import QUOTA_GPUS_MAX
from gpulayer.model.units import DURATION_MAX, MIB_MAX, format_duration, format_exact_duration, format_size

EVERYONE = ""
"""In place of an owner: the limits of those who have none of their own."""
LIFTED = -1.0
"""As an owner's value: the limit for everyone does not apply."""
GPUS = "max_gpus"
"""The key of the GPU limit, which is also called the quota. model/scheduling/quota.py describes where it is stored."""
OUTSIDE_BUDGET = "outside_tokens_per_month"
"""The key of the budget that covers only the routes' URLs."""
GPU_HOURS = "gpu_hours_per_month"
GPU_HOURS_MAX = 10**9


class Limit(NamedTuple):
    option: str
    """Its name on the command line and in files."""
    kind: Literal["count", "seconds", "size", "cpus", "gpus", "amount", "hours"]
    """An amount is a count that may be written as 50k or 2M."""
    least: float
    most: float
    has_default: bool = False
    """It applies even if nobody has set it."""

    def shown(self, value: float) -> str:
        if value == LIFTED:
            return "unlimited"
        if self.kind == "seconds":
            return format_duration(value)
        if self.kind == "hours":
            return f"{value:.10g}/month"
        if self.kind == "amount":
            return str(int(value))
        return format_size(int(value)) if self.kind == "size" else f"{value:.10g}"

    def exact(self, value: float) -> str:
        """Return a value as the option takes it, without rounding."""
        if value != LIFTED and self.kind == "size":
            return f"{int(value) // 1024}GiB" if value and value % 1024 == 0 else f"{int(value)}MiB"
        return format_exact_duration(value) if value != LIFTED and self.kind == "seconds" else self.shown(value)


LIMITS: Mapping[str, Limit] = {
    GPUS: Limit("max-gpus", "gpus", 0, QUOTA_GPUS_MAX),
    GPU_HOURS: Limit("gpu-hours", "hours", 0, GPU_HOURS_MAX),
    "max_priority": Limit("max-priority", "count", 0, 100),
    "max_timeout_seconds": Limit("max-timeout", "seconds", 1, DURATION_MAX),
    "max_stop_grace_seconds": Limit("max-stop-grace", "seconds", 1, DURATION_MAX),
    "max_cpus": Limit("max-cpus", "cpus", 0, 10**7),
    "max_memory_mib": Limit("max-memory", "size", 0, MIB_MAX),
    "max_queued_jobs": Limit("max-queued-jobs", "count", 0, 10**6),
    "max_sandbox_mib": Limit("max-sandbox", "size", 1, MIB_MAX),
    "max_kept_mib": Limit("max-kept", "size", 0, MIB_MAX, has_default=True),
    OUTSIDE_BUDGET: Limit("outside-budget", "amount", 0, LIMIT_MAX),
    # The fields of UseLimits.
    "requests_per_minute": Limit("rpm", "amount", 1, LIMIT_MAX),
    "tokens_per_minute": Limit("tpm", "amount", 1, LIMIT_MAX),
    "concurrent_requests": Limit("concurrency", "amount", 1, LIMIT_MAX),
    "tokens_per_day": Limit("daily-budget", "amount", 1, LIMIT_MAX),
    "tokens_per_month": Limit("monthly-budget", "amount", 1, LIMIT_MAX),
}


def command_to_set(owner: str, key: str, value: float) -> str:
    """Return the command that changes a limit, for a hint."""
    whose = f"--owner {owner} " if owner else ""
    return f"gpulayer policy set {whose}--{LIMITS[key].option} {LIMITS[key].exact(value)}"
