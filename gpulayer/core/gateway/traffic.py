"""Count a gateway's requests: in each worker between two reports, and in the daemon since it started. Pure.

Workers report increments, so the totals do not depend on when a worker starts or ends. Requests that end while no
daemon is connected are not counted.
"""

from collections import Counter
from collections.abc import Mapping
from typing import Literal

from gpulayer.core.gateway.recent_requests import RecentRequests
from gpulayer.model.ids import JobId
from gpulayer.model.serving.gateway import EXPOSED_MAX
from gpulayer.model.serving.histogram import Recorder
from gpulayer.model.serving.traffic import LATENCY_BOUNDS_SECONDS, STATUS_CLASSES, ModelTraffic, Traffic

type Failure = Literal["replica", "gateway", "cut"]

TCP = STATUS_CLASSES.index("tcp")
# The exposed services, and as many former ones, which continue their counts if they are exposed again.
SERVICES_MAX = 2 * EXPOSED_MAX
# Further models of a service are added up under an empty name, which bounds the metrics.
MODELS_SHOWN_MAX = 16


class TrafficMeter:
    """One service at one worker."""

    __slots__ = ("by_status", "duration", "failures", "first_byte")

    def __init__(self) -> None:
        self._reset()

    def take(self) -> Traffic | None:
        """Return the traffic since the previous call; None if there was none."""
        if not any(self.by_status):
            return None
        traffic = Traffic(
            by_status=tuple(self.by_status),
            replica_errors=self.failures["replica"],
            gateway_errors=self.failures["gateway"],
            cut_responses=self.failures["cut"],
            duration=self.duration.histogram(),
            first_byte=self.first_byte.histogram(),
        )
        self._reset()
        return traffic

    def _reset(self) -> None:
        self.by_status = [0] * len(STATUS_CLASSES)
        self.failures: Counter[Failure] = Counter()
        self.duration, self.first_byte = Recorder(LATENCY_BOUNDS_SECONDS), Recorder(LATENCY_BOUNDS_SECONDS)


class ModelMeter:
    """One model at one worker, until its next report."""

    __slots__ = ("cached", "estimates", "first_token", "input", "output", "per_token")

    def __init__(self) -> None:
        self.input = self.cached = self.output = self.estimates = 0
        self.first_token = Recorder(LATENCY_BOUNDS_SECONDS)
        self.per_token = Recorder(LATENCY_BOUNDS_SECONDS)

    def traffic(self) -> ModelTraffic:
        return ModelTraffic(
            input_tokens=self.input,
            cached_tokens=self.cached,
            output_tokens=self.output,
            estimated_requests=self.estimates,
            first_token=self.first_token.histogram(),
            per_token=self.per_token.histogram(),
        )


class TrafficTotals:
    """The sums of the reports of a node's workers."""

    def __init__(self) -> None:
        self.by_service: Mapping[JobId, Traffic] = {}
        """Replaced on every change, so a reader may keep it."""
        self.by_model: Mapping[JobId, Mapping[str, ModelTraffic]] = {}
        """Also replaced on every change."""
        self.rejected: Counter[str] = Counter()
        """Requests that reached no service, by the gateway's error code."""
        self.recent = RecentRequests()

    def add(self, traffic: Mapping[JobId, Traffic], rejected: Mapping[str, int]) -> None:
        self.rejected.update(rejected)
        if traffic:
            totals = dict(self.by_service)
            for job, more in traffic.items():
                totals[job] = totals.get(job, Traffic()) + more
            self.by_service = totals

    def add_models(self, traffic: Mapping[JobId, Mapping[str, ModelTraffic]]) -> None:
        for job, models in traffic.items():
            totals = dict(self.by_model.get(job, {}))
            for model, more in models.items():
                name = model if model in totals or len(totals) < MODELS_SHOWN_MAX else ""
                totals[name] = totals.get(name, ModelTraffic()) + more
            self.by_model = {**self.by_model, job: totals}

    def forget_others(self, exposed: frozenset[JobId]) -> None:
        """Beyond SERVICES_MAX, drop the oldest services that are no longer exposed."""
        surplus = len(self.by_service) - SERVICES_MAX
        if surplus > 0:
            dropped = set([job for job in self.by_service if job not in exposed][:surplus])
            self.by_service = {job: each for job, each in self.by_service.items() if job not in dropped}
            self.by_model = {job: each for job, each in self.by_model.items() if job not in dropped}
