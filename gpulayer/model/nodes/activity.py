"""What a node has measured recently: the use of its GPUs, and the request rates at its gateway.

None always means unknown, as for a declared GPU or while the driver does not respond. It never means zero.
"""

from typing import Final

from msgspec import Struct

from gpulayer.model.ids import AttemptId, JobId

IDLE_BELOW_PERCENT: Final = 5


class GpuUse(Struct, frozen=True, kw_only=True):
    """The use of one device, by all processes on it."""

    uuid: str
    percent: int | None = None
    """The mean utilization over the last few seconds. Unknown for a MIG instance or a partition."""
    memory_used_mib: int | None = None
    idle_since_utc: float | None = None
    """Set while a replica holds the device and every reading since this time was below IDLE_BELOW_PERCENT."""


class ServiceRate(Struct, frozen=True, kw_only=True):
    """A service's recent traffic at one node's gateway."""

    job: JobId
    requests_per_second: float
    errors_per_second: float
    tokens_per_second: float = 0.0
    """The output of its models."""
    streams: int = 0
    first_token_seconds: float = 0.0
    """The sum over those streams."""


class Activity(Struct, frozen=True, kw_only=True):
    """One node's current figures."""

    gpus: tuple[GpuUse, ...] = ()
    services: tuple[ServiceRate, ...] = ()
    """Only the services that have had requests recently."""


class ReplicaGpuUse(Struct, frozen=True, kw_only=True):
    """One replica's use of one device that it holds."""

    attempt: AttemptId
    job_name: str
    uuid: str
    percent: int | None
    """The utilization of the whole device, also if the replica holds only a share of it."""
    memory_used_mib: int | None
    """The device's used memory or, for a share, that of the replica's own processes."""


class HistoryIndex(Struct, frozen=True, kw_only=True):
    """What one node's history contains, so that only the nodes that have data on a job are asked for it."""

    jobs: frozenset[JobId]
    complete_seconds: float
    """For how long it has recorded every service."""
