"""Estimate how many replicas a service's load needs, from its measured start time and throughput. Pure.

Requests in flight overstate the need: they pile up while replicas start, and most are gone when another one is ready.
The estimate therefore rests on arrivals, in units of one replica's throughput:

    load      the arrival rate, averaged over 1, 3 and 9 start times; the highest counts
    headroom  grows with the square root of the load, as random fluctuation does
    backlog   only the part that the running replicas will not have cleared after one start time

The result never exceeds one replica per `target` requests in flight. That rule also applies alone while the throughput
is unknown or nothing completes, as with WebSockets, and to concurrency that lasts without shrinking.
"""

import math
from dataclasses import dataclass

# The windows for the arrival rate, in start times. A shorter burst is over before a new replica can serve it.
WINDOWS = (1, 3, 9)
START_SECONDS_MIN = 5.0
# The concurrency of random arrivals varies by its square root. The headroom also covers a rise during a start.
HEADROOM = 1.0
# New replicas get only new requests, so a backlog is spread over several start times.
BACKLOG_STARTS = 4.0
# A need that exceeds a whole number by less than this is noise.
TOLERANCE = 0.1
# The throughput is averaged over about this many requests, or this many seconds of use.
THROUGHPUT_REQUESTS = 200.0
THROUGHPUT_SECONDS = 1800.0
THROUGHPUT_REQUESTS_MIN = 30
# The weight of a stored throughput, in requests.
STORED_REQUESTS = 50.0
# Above the target, the excess may sit at one replica while the others are idle. Such an interval counts less.
OVERLOAD_WEIGHT = 0.25
# The throughput does not describe requests that take this many times longer than usual.
STALL_FACTOR = 3.0
# Concurrency is lasting if it spans two periods of this many start times.
PERIOD_STARTS = 2.0


@dataclass(slots=True, kw_only=True)
class Sample:
    """The load of all gateways during one interval. The fields are those of ServiceLoad."""

    seconds: float = 0.0
    arrived: int = 0
    completed: int = 0
    request_seconds: float = 0.0


@dataclass(slots=True)
class _Window:
    """Exponentially fading sums."""

    arrived: float = 0.0
    seconds: float = 0.0


class _Lasting:
    """The concurrency that has lasted for two periods, less the amount by which it is falling."""

    def __init__(self) -> None:
        self._seconds = self._previous_low = self._lasting = 0.0
        self._low = math.inf

    @property
    def concurrency(self) -> float:
        return min(self._lasting, self._low)

    def add(self, concurrency: float, seconds: float, period_seconds: float) -> None:
        self._low, self._seconds = min(self._low, concurrency), self._seconds + seconds
        if self._seconds >= period_seconds:
            self._lasting = min(self._previous_low, 2 * self._low - self._previous_low)
            self._previous_low, self._low, self._seconds = self._low, math.inf, 0.0


class LoadEstimate:
    """The load history of one service."""

    def __init__(self, throughput: float | None) -> None:
        self.throughput = throughput
        """The requests per second of one replica at its target concurrency."""
        self._windows = {starts: _Window() for starts in WINDOWS}
        self._concurrency = 0.0
        self._lasting = _Lasting()
        self._requests_seen = 0
        self._completed = STORED_REQUESTS if throughput else 0.0
        self._busy_seconds = STORED_REQUESTS / throughput if throughput else 0.0
        self._stalled_seconds = 0.0

    @property
    def arrival_rate(self) -> float:
        """The requests per second over about one start time."""
        window = self._windows[WINDOWS[0]]
        return window.arrived / window.seconds if window.seconds else 0.0

    def add(self, sample: Sample, *, ready: int, target: int, start_seconds: float) -> None:
        """Add an interval in which `ready` replicas were serving."""
        start_seconds = max(start_seconds, START_SECONDS_MIN)
        for starts, window in self._windows.items():
            kept = math.exp(-sample.seconds / (starts * start_seconds))
            window.arrived = window.arrived * kept + sample.arrived
            window.seconds = window.seconds * kept + sample.seconds
        self._concurrency = sample.request_seconds / sample.seconds
        self._lasting.add(self._concurrency if ready else 0.0, sample.seconds, PERIOD_STARTS * start_seconds)
        if not ready or not sample.request_seconds:
            return
        self._stalled_seconds = 0.0 if sample.completed else self._stalled_seconds + sample.seconds
        weight = OVERLOAD_WEIGHT if self._concurrency > target * ready else 1.0
        kept = math.exp(-weight * sample.completed / THROUGHPUT_REQUESTS - sample.seconds / THROUGHPUT_SECONDS)
        busy_seconds = min(self._concurrency / target, ready) * sample.seconds
        self._completed = self._completed * kept + weight * sample.completed
        self._busy_seconds = self._busy_seconds * kept + weight * busy_seconds
        self._requests_seen += sample.completed
        if sample.completed and self._requests_seen >= THROUGHPUT_REQUESTS_MIN:
            self.throughput = self._completed / self._busy_seconds

    def needed(self, in_flight: int, *, ready: int, target: int, start_seconds: float) -> int:
        """Return the replicas that the load needs. 0 means that no request is in flight."""
        by_concurrency = math.ceil(max(in_flight, self._concurrency - TOLERANCE) / target)
        throughput = self.throughput
        start_seconds = max(start_seconds, START_SECONDS_MIN)
        if not throughput or self._stalled_seconds > STALL_FACTOR * target / throughput:
            return by_concurrency
        has_history = self._windows[WINDOWS[-1]].seconds > start_seconds
        load = 0.0
        for starts, window in self._windows.items():
            # A replica absorbs a burst of `target` requests, but not a lasting excess.
            absorbed = 0 if starts == WINDOWS[-1] and has_history else target
            load = max(load, window.arrived / (throughput * window.seconds + absorbed))
        backlog_seconds = max(0, in_flight - target * ready) / throughput + (load - ready) * start_seconds
        need = load + HEADROOM * math.sqrt(load) + max(0.0, backlog_seconds) / (BACKLOG_STARTS * start_seconds)
        need = max(need, self._lasting.concurrency / target, 1 if has_history else ready)
        return min(by_concurrency, max(1, math.ceil(need - TOLERANCE)))
