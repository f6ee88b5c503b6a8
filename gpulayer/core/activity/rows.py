"""Define the rows of the history, and turn them into the series that the API returns. Pure.

    host      CPU percent, memory percent                      NaN if unknown
    GPU       percent, used MiB                                NaN if unknown
    replicas  replicas, ready replicas, then the sum and the number of known values of GPU percent and of GPU MiB
    traffic   requests per second, errors per second, then the buckets of the duration and of the first byte

The rows of a job are additive: the sum of all nodes' rows is the row of the cluster.
"""

import math
from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from itertools import accumulate
from operator import sub
from typing import Final, TypeAlias

from gpulayer.model.ids import JobId
from gpulayer.model.nodes.activity import ReplicaGpuUse
from gpulayer.model.serving.traffic import LATENCY_BOUNDS_SECONDS, Traffic

type Row = Sequence[float]
Series: TypeAlias = list[float | None]

_BUCKETS: Final = len(LATENCY_BOUNDS_SECONDS) + 1
_DURATION: Final = slice(2, 2 + _BUCKETS)
_FIRST_BYTE: Final = slice(2 + _BUCKETS, 2 + 2 * _BUCKETS)
NO_REPLICAS: Final[Row] = (0.0,) * 6
NO_TRAFFIC: Final[Row] = (0.0,) * _FIRST_BYTE.stop


def gauge_row(*values: float | None) -> Row:
    return [math.nan if value is None else value for value in values]


def gauge_series(rows: Iterable[tuple[int, Row]], steps: range) -> tuple[Series, Series]:
    """Return the two columns of a host's or a GPU's rows."""
    columns: tuple[Series, Series] = [None] * len(steps), [None] * len(steps)
    for step, row in rows:
        for column, value in zip(columns, row, strict=True):
            column[step - steps.start] = None if math.isnan(value) else round(value, 1)
    return columns


def replicas_row(ready: Sequence[bool], uses: Sequence[ReplicaGpuUse]) -> Row:
    """Return a job's row from whether each of its replicas is ready, and their use of GPUs."""
    percents = [use.percent for use in uses if use.percent is not None]
    mibs = [use.memory_used_mib for use in uses if use.memory_used_mib is not None]
    return len(ready), sum(ready), sum(percents), len(percents), sum(mibs), len(mibs)


def traffic_rows(before: Mapping[JobId, Traffic], after: Mapping[JobId, Traffic], seconds: float) -> dict[JobId, Row]:
    """Return a row for each service that had requests between two readings of the gateway's totals."""
    rows: dict[JobId, Row] = {}
    for job, new in after.items():
        old = before.get(job, Traffic())
        if new.requests > old.requests:
            rows[job] = (
                (new.requests - old.requests) / seconds,
                (new.errors - old.errors) / seconds,
                *map(sub, new.duration.counts, old.duration.counts, strict=False),
                *map(sub, new.first_byte.counts, old.first_byte.counts, strict=False),
            )
    return rows


def job_series(replicas: Sequence[Row | None], traffic: Sequence[Row | None]) -> dict[str, Series]:
    """Return a job's series by name, from its rows of each step. None is a gap."""
    return {
        "requests_per_second": [round(row[0], 3) if row else None for row in traffic],
        "errors_per_second": [round(row[1], 3) if row else None for row in traffic],
        "latency_p50_seconds": [quantile(row[_DURATION], 0.5) if row else None for row in traffic],
        "latency_p95_seconds": [quantile(row[_DURATION], 0.95) if row else None for row in traffic],
        "first_byte_p50_seconds": [quantile(row[_FIRST_BYTE], 0.5) if row else None for row in traffic],
        "replicas": [round(row[0]) if row else None for row in replicas],
        "ready_replicas": [round(row[1]) if row else None for row in replicas],
        "gpu_percent": [round(row[2] / row[3], 1) if row and row[3] else None for row in replicas],
        "gpu_memory_mib": [round(row[4]) if row and row[5] else None for row in replicas],
    }


def traffic_summary(row: Row, step_seconds: float) -> tuple[int, int, float | None, float | None, float | None]:
    """Return the requests, the errors, the median and 95th percentile, and the median first byte of a sum of rows."""
    durations = quantile(row[_DURATION], 0.5), quantile(row[_DURATION], 0.95)
    return round(row[0] * step_seconds), round(row[1] * step_seconds), *durations, quantile(row[_FIRST_BYTE], 0.5)


def quantile(counts: Row, part: float) -> float | None:
    """Estimate a quantile by linear interpolation within its bucket. Beyond the last bound, return that bound."""
    totals = list(accumulate(counts))
    if not totals[-1]:
        return None
    rank = part * totals[-1]
    bucket = bisect_left(totals, rank)
    if bucket == len(LATENCY_BOUNDS_SECONDS):
        return LATENCY_BOUNDS_SECONDS[-1]
    low = LATENCY_BOUNDS_SECONDS[bucket - 1] if bucket else 0.0
    high = LATENCY_BOUNDS_SECONDS[bucket]
    return round(high - (high - low) * (totals[bucket] - rank) / counts[bucket], 5)
