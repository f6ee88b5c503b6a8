"""The counts and latencies of the requests that a gateway has handled for one service.

A request is counted once, when it ends, by the gateway that received it. Its times start when the gateway has read
enough of it to choose a replica, so they include any time for which it was held.
"""

from operator import add

from msgspec import Struct

from gpulayer.model.serving.histogram import Histogram

# Workers of the previous version report with these two constants, so a change needs new fields in `Traffic`.
LATENCY_BOUNDS_SECONDS = (
    *(0.002, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5),
    *(1.0, 2.5, 5.0, 10.0, 20.0, 40.0, 80.0, 160.0, 300.0, 600.0),
)
STATUS_CLASSES = ("none", "1xx", "2xx", "3xx", "4xx", "5xx", "tcp")
"""none: the client left before any response. 1xx: a WebSocket. tcp: a connection to a plain TCP port."""


class Traffic(Struct, frozen=True, kw_only=True):
    by_status: tuple[int, ...] = (0,) * len(STATUS_CLASSES)
    """Requests, in the order of STATUS_CLASSES."""
    replica_errors: int = 0
    """5xx responses from a replica."""
    gateway_errors: int = 0
    """The gateway's own 5xx responses, and TCP connections for which it found no replica."""
    cut_responses: int = 0
    """Responses that a replica began with a status below 500 and did not finish."""
    duration: Histogram = Histogram.empty(LATENCY_BOUNDS_SECONDS)
    """Until the end of each request, except WebSockets and TCP connections."""
    first_byte: Histogram = Histogram.empty(LATENCY_BOUNDS_SECONDS)
    """Until the first byte of a replica's response body, or the end of an empty one. For a stream: its first event."""

    @property
    def requests(self) -> int:
        return sum(self.by_status)

    @property
    def errors(self) -> int:
        """The failed requests. Each has one cause, so this is at most `requests`."""
        return self.replica_errors + self.gateway_errors + self.cut_responses

    def __add__(self, other: Traffic) -> Traffic:
        return Traffic(
            by_status=tuple(map(add, self.by_status, other.by_status, strict=False)),
            replica_errors=self.replica_errors + other.replica_errors,
            gateway_errors=self.gateway_errors + other.gateway_errors,
            cut_responses=self.cut_responses + other.cut_responses,
            duration=self.duration + other.duration,
            first_byte=self.first_byte + other.first_byte,
        )


class ModelTraffic(Struct, frozen=True, kw_only=True):
    """The tokens and the speed of one model at a gateway."""

    input_tokens: int = 0
    cached_tokens: int = 0
    output_tokens: int = 0
    estimated_requests: int = 0
    first_token: Histogram = Histogram.empty(LATENCY_BOUNDS_SECONDS)
    """From the arrival of a streamed request to its first event."""
    per_token: Histogram = Histogram.empty(LATENCY_BOUNDS_SECONDS)
    """For each stream, the mean time between its output tokens."""

    def __add__(self, other: ModelTraffic) -> ModelTraffic:
        return ModelTraffic(**{name: getattr(self, name) + getattr(other, name) for name in self.__struct_fields__})
