"""Serve Prometheus metrics, computed from the node's state at each scrape."""

from collections import Counter
from collections.abc import Iterator, Mapping
from typing import cast

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.exposition import CONTENT_TYPE_LATEST
from starlette.requests import Request
from starlette.responses import Response

from gpulayer import __version__
from gpulayer.api.http.operations import Content, operation
from gpulayer.api.http.request_context import ClusterView, view_of
from gpulayer.core.views.job_status import is_waiting
from gpulayer.model import ranges
from gpulayer.wire.api.fields import Json
from gpulayer.wire.api.nodes import gpu_stock, resources_to_json


@operation(
    "GET",
    "/metrics",
    role="read",
    served_by="any_node",
    ignores_query=True,
    responses={200: Content(text="text/plain")},
)
async def metrics(request: Request) -> Response:
    """Return this node's metrics in the Prometheus text format."""
    registry = CollectorRegistry(auto_describe=False)
    registry.register(_Scrape(view_of(request)))
    return Response(generate_latest(registry), headers={"Content-Type": CONTENT_TYPE_LATEST})


class _Scrape:
    """A prometheus_client collector for one scrape."""

    def __init__(self, current: ClusterView) -> None:
        self._moment = current

    def describe(self) -> list[Metric]:
        return []

    def collect(self) -> Iterator[Metric]:
        node, state = self._moment.node, self._moment.state
        yield _gauges(
            "gpulayer_info",
            "Version and node name of this daemon.",
            ("version", "node"),
            {(__version__, node.node_name): 1},
        )
        yield _gauge(
            "gpulayer_uptime_seconds", "Seconds since the daemon started.", self._moment.now_utc - node.started_at_utc
        )
        yield _gauge("gpulayer_ready", "1 if the node is ready.", 0 if node.not_ready else 1)
        yield _gauge("gpulayer_log_index", "Index of the newest applied log entry.", state.index)
        yield _gauge("gpulayer_nodes", "Known nodes.", len(self._moment.usage))
        yield from self._jobs()
        usage = gpu_stock(self._moment.usage)
        for word in ("all", "free"):
            counts: dict[tuple[str, ...], float] = {(each["model"],): each[word] for each in usage}
            yield _gauges(
                f"gpulayer_gpus_{word}", f"GPUs by model ({word}); shares count as fractions.", ("model",), counts
            )
        yield self._gpus()
        yield from self._store()
        yield from self._peers()

    def _gpus(self) -> Metric:
        """Count GPUs as `gpulayer resources` does: an unhealthy GPU counts as unhealthy even while it is in use."""
        counts: Counter[tuple[str, ...]] = Counter()
        for usage in resources_to_json(self._moment.usage)["models"]:
            for state in ("idle", "held", "foreign", "unhealthy", "blocked", "away"):
                counts[usage["model"], state] += cast(Json, usage)[state]
        return _gauges("gpulayer_gpus", "GPUs by model and state; each counts once.", ("model", "state"), counts)

    def _jobs(self) -> Iterator[Metric]:
        """Count jobs and replicas. Thousands of jobs may be queued or have ended, so no view is built for those."""
        jobs: Counter[tuple[str, ...]] = Counter()
        replicas: Counter[tuple[str, ...]] = Counter()
        restarts = 0
        table = self._moment.state.job_table
        for job in table.values():
            if job.outcome is not None:
                jobs[(job.outcome.result,)] += 1
                restarts += job.outcome.restarts
                replicas[("ended",)] += job.size
                continue
            if job.id not in table.active and is_waiting(job):
                jobs[("waiting",)] += 1
                replicas[("waiting",)] += len(job.wanted)
            else:
                seen = self._moment.view(job)
                jobs[(seen.state,)] += 1
                restarts += seen.restarts
                stored = {replica.index for replica in job.replicas}
                replicas.update((replica.state,) for replica in seen.replicas if replica.index in stored)
            if job.tasks is not None:
                pending = ranges.count(job.tasks.pending) if job.stopping is None else 0
                replicas[("waiting",)] += pending
                replicas[("ended",)] += job.size - len(job.replicas) - pending
        yield _gauges("gpulayer_jobs", "Retained jobs by state.", ("state",), jobs)
        yield _gauges("gpulayer_replicas", "Replicas of retained jobs by state.", ("state",), +replicas)
        total = CounterMetricFamily("gpulayer_replica_restarts", "Restarts of the replicas of retained jobs.")
        total.add_metric([], restarts)
        yield total

    def _store(self) -> Iterator[Metric]:
        """Yield every numeric statistic of the log store."""
        stats = self._moment.node.store_stats()
        if stats is None:
            return
        for name in sorted(stats.__struct_fields__):
            value = getattr(stats, name)
            if isinstance(value, (int, float)):
                yield _gauge(f"gpulayer_store_{name}", f"The log store's {name.replace('_', ' ')}.", float(value))

    def _peers(self) -> Iterator[Metric]:
        """Yield this node's view of the members, its event loop lag and its peer traffic."""
        node = self._moment.node
        states: Counter[tuple[str, ...]] = Counter((seen.state,) for seen in node.table().nodes.values())
        yield _gauges("gpulayer_nodes_seen", "Nodes by state, as this node sees them.", ("state",), states)
        lag: dict[tuple[str, ...], float] = {(f"{part:g}",): node.loop_lag_seconds(part) for part in (0.5, 0.99, 1.0)}
        yield _gauges("gpulayer_loop_lag_seconds", "Event loop lag over the last minute.", ("quantile",), lag)
        total = CounterMetricFamily("gpulayer_peer", "Gossip and peer link counters.", labels=("what",))
        for what, count in sorted(node.counters().items()):
            total.add_metric([what], count)
        yield total


def _gauge(name: str, text: str, value: float) -> Metric:
    return GaugeMetricFamily(name, text, value=value)


def _gauges(name: str, text: str, labels: tuple[str, ...], values: Mapping[tuple[str, ...], float]) -> Metric:
    family = GaugeMetricFamily(name, text, labels=labels)
    for named, number in sorted(values.items()):
        family.add_metric(named, number)
    return family
