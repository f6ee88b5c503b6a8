"""The autoscaler's replicated state for one service, and the defaults of its options."""

from typing import Literal, TypeAlias

from msgspec import Struct

from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.reasons.reason import Reason

Cause: TypeAlias = Literal["request", "load", "unneeded", "range", "yielded"]

TARGET_CONCURRENCY = 8
# Assumed until a start of the service has been measured.
START_SECONDS = 30.0
# By default an unneeded replica is kept for this many start times, within these bounds.
KEEP_STARTS = 3.0
KEEP_SECONDS_MIN = 60.0
KEEP_SECONDS_MAX = 1800.0
# Without the last replica, every request waits for a whole start.
KEEP_LAST_SECONDS_MIN = 300.0


class Wake(Struct, frozen=True, kw_only=True):
    """The phases from a request for a service at zero until its replica was ready, in their order."""

    ready_at_utc: float
    queue_seconds: float
    """Until room was free or began to be freed."""
    stop_seconds: float
    """Until the jobs in that room had stopped."""
    prepare_seconds: float
    """From the placement to the start of the command."""
    command_seconds: float
    """From then until it was ready."""


class Measurements(Struct, frozen=True, kw_only=True):
    """The measured properties of a service's replicas. None until measured."""

    start_seconds: float | None = None
    """From placement to readiness."""
    throughput: float | None = None
    """The requests per second that one replica completes when it is fully used."""
    last_wake: Wake | None = None


class Decision(Struct, frozen=True, kw_only=True):
    """A change of the replica count, with the load that led to it."""

    was: int
    replicas: int
    cause: Cause
    in_flight: int = 0
    arrival_rate: float = 0.0
    """Requests per second."""
    detail: str = ""
    """Replaces the usual description. For a yield, it says to which job, and why."""


class Surplus(Struct, frozen=True, kw_only=True):
    """A scale-down delay in progress: no leader has needed more than `needed` replicas since `since_utc`."""

    since_utc: float
    needed: int


class Use(Struct, frozen=True, kw_only=True):
    """How often a service has been used lately (model/scheduling/pool.py)."""

    sessions: float = 0.0
    """A count in which older sessions have faded, as of `at_utc`."""
    at_utc: float = 0.0
    """The time of the last request that was known when this was stored."""


class StartFailure(Struct, frozen=True, kw_only=True):
    """The latest start of a service that has had no ready replica since."""

    reason: Reason
    revision: int
    attempts: int
    """`Job.attempts` at the time, which tells a new placement from another run of the same one."""
    at_utc: float
    count: int = 1
    """How many placements in a row have failed."""


class Autoscaling(Struct, frozen=True, kw_only=True):
    """Everything that a new leader must know to continue autoscaling a service."""

    measured: Measurements = Measurements()
    surplus: Surplus | None = None
    decision: Decision | None = None
    """The latest one."""
    decided_at_utc: float = 0.0
    use: Use = Use()
    spare: int = 0
    """How many replicas run only because of `keep_warm`."""
    failed_start: StartFailure | None = None


class CurrentLoad(Struct, frozen=True, kw_only=True):
    """A service's load at all gateways, as the leader sees it. Not replicated."""

    in_flight: int = 0
    held: int = 0
    arrival_rate: float = 0.0
    needed: int = 0
    """The replicas that this load needs, regardless of the range."""
    limit: Literal["", "max_replicas", "no_capacity", "failing"] = ""
    """Why the service has fewer replicas than it needs."""
    backlog: int | None = None
    backlog_problem: str = ""
    prepared_on: tuple[str, ...] = ()
    """The names of the nodes that have prepared its next wake."""
    was_wake_prepared: bool | None = None
    """None if this leader has not seen its last wake."""


def replica_range(spec: JobSpec) -> tuple[int, int]:
    """Return the lowest and the highest replica count of an autoscaled service."""
    least = 1 if spec.min_replicas is None else spec.min_replicas
    return least, max(least, spec.max_replicas or 1)


def within_range(spec: JobSpec, replicas: int) -> int:
    """Return the count that is closest to `replicas` within an autoscaled service's range."""
    least, most = replica_range(spec)
    return min(max(replicas, least), most)


def target_concurrency(spec: JobSpec) -> int:
    return spec.target_concurrency or TARGET_CONCURRENCY


def keep_seconds(spec: JobSpec, measured: Measurements, *, is_last: bool = False) -> float:
    """Return how long a replica must be unneeded before it is stopped."""
    if spec.scale_down_after_seconds is not None:
        return spec.scale_down_after_seconds
    least = KEEP_LAST_SECONDS_MIN if is_last else KEEP_SECONDS_MIN
    return min(max(least, KEEP_STARTS * (measured.start_seconds or START_SECONDS)), KEEP_SECONDS_MAX)


def describe_decision(decision: Decision) -> str:
    """Describe the cause of a decision, with its numbers."""
    load = f"{decision.in_flight} in flight, {decision.arrival_rate:.3g} requests/s"
    if decision.detail or decision.cause == "yielded":
        return decision.detail
    return {
        "request": f"a request arrived ({load})",
        "load": f"the load rose ({load})",
        "unneeded": f"the load fell ({load})" if decision.replicas else "the service is idle",
        "range": "the count was outside the range",
    }[decision.cause]
