"""Estimate how many replicas a service's load needs, from its measured start time and throughput. Pure.

A replica that is ordered now serves only after the start time. The estimate therefore covers the arrival rate, and the
part of the backlog that will still be there by then.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

# The arrival rate is averaged over about one start time, within these bounds.
RATE_SECONDS_MIN = 5.0
RATE_SECONDS_MAX = 120.0
# The throughput is averaged over about this many requests, and is unknown before the first few.
THROUGHPUT_REQUESTS = 500.0
THROUGHPUT_REQUESTS_MIN = 5
# A need that exceeds a whole number by less than this is measurement noise.
TOLERANCE = 0.1


@dataclass(slots=True, kw_only=True)
class Sample:
    """The load of all gateways during one interval. The fields are those of ServiceLoad."""

    seconds: float = 0.0
    arrived: int = 0
    completed: int = 0
    request_seconds: float = 0.0


class Demand:
    """The load history of one service."""

    def __init__(self, throughput: float | None) -> None:
        self.throughput = throughput
        self.arrival_rate = 0.0
        self._concurrency = 0.0
        self._completed = 0.0
        self._busy_seconds = 0.0

    def add(self, sample: Sample, *, ready: int, target: int, start_seconds: float) -> None:
        """Add an interval in which `ready` replicas were serving."""
        weight = 1 - math.exp(-sample.seconds / min(max(start_seconds, RATE_SECONDS_MIN), RATE_SECONDS_MAX))
        self.arrival_rate += weight * (sample.arrived / sample.seconds - self.arrival_rate)
        self._concurrency = sample.request_seconds / sample.seconds
        if ready:
            kept = math.exp(-sample.completed / THROUGHPUT_REQUESTS)
            self._completed = self._completed * kept + sample.completed
            self._busy_seconds = self._busy_seconds * kept + min(
                sample.request_seconds / target, ready * sample.seconds
            )
            if self._completed >= THROUGHPUT_REQUESTS_MIN and self._busy_seconds > 0:
                self.throughput = self._completed / self._busy_seconds

    def needed(self, in_flight: int, *, ready: int, target: int, start_seconds: float) -> int:
        """Return the replicas that the load needs. 0 means that no request is in flight."""
        by_concurrency = math.ceil(max(in_flight, self._concurrency) / target)
        if self.throughput is None or not by_concurrency:
            return by_concurrency
        steady = self.arrival_rate / self.throughput
        backlog = max(0.0, in_flight - target * ready) / self.throughput + (steady - ready) * start_seconds
        need = steady + max(0.0, backlog) / max(start_seconds, RATE_SECONDS_MIN)
        return max(1, min(by_concurrency, math.ceil(need - TOLERANCE)))
