"""Choose the labels of the per-replica GPU series, so that a sweep of short jobs creates no series of its own. Pure."""

from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from gpulayer.core.metrics.service_counts import OTHER
from gpulayer.core.replica.messages import Order
from gpulayer.model.ids import AttemptId
from gpulayer.model.jobs.replicas.replica import ReplicaStatus
from gpulayer.model.nodes.activity import ReplicaGpuUse

NAMED_AFTER_SECONDS = 300.0
NAMED_MAX = 256


def replica_series(
    uses: Iterable[ReplicaGpuUse],
    orders: Mapping[AttemptId, Order],
    statuses: Mapping[AttemptId, ReplicaStatus],
    now_utc: float,
) -> dict[tuple[str, ...], ReplicaGpuUse]:
    """Return the uses by job name, replica and device. Those with the same labels share a device, and are added.

    A batch is OTHER until its replica has run for NAMED_AFTER_SECONDS, and an array's tasks have no index.
    """
    series: dict[tuple[str, ...], ReplicaGpuUse] = {}
    for use in uses:
        spec = orders[use.attempt].spec
        status = statuses.get(use.attempt)
        seconds = now_utc - status.started_at_utc if status is not None and status.started_at_utc else 0.0
        labels = use.job_name, str(use.attempt.replica.index) if spec.completions is None else "", use.uuid
        if (spec.kind == "batch" and seconds < NAMED_AFTER_SECONDS) or (
            labels not in series and len(series) >= NAMED_MAX
        ):
            labels = OTHER, "", use.uuid
        known = series.setdefault(labels, use)
        if known is not use and use.memory_used_mib is not None:
            series[labels] = replace(known, memory_used_mib=(known.memory_used_mib or 0) + use.memory_used_mib)
    return series
