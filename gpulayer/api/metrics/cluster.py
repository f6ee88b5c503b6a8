"""Export this node's view of the whole cluster. Every node has these series, so a query must select one node's."""

from collections import Counter
from typing import cast

from gpulayer.api.http.request_context import ClusterView
from gpulayer.api.metrics.exposition import Exposition, Labels
from gpulayer.api.metrics.job_census import JobCensus
from gpulayer.wire.api.fields import Json
from gpulayer.wire.api.nodes import gpu_capacity, resources_to_json


def write_cluster(out: Exposition, current: ClusterView, census: JobCensus) -> None:
    out.gauge("nodes", "Known nodes.", len(current.usage))
    nodes: Counter[Labels] = Counter((seen.state,) for seen in current.table.nodes.values())
    out.gauges("nodes_seen", "Nodes by state, as this node sees them.", ("state",), nodes)
    out.gauges("jobs", "Retained jobs by state.", ("state",), {(k,): n for k, n in sorted(census.jobs.items())})
    replicas = {(state,): count for state, count in sorted(census.replicas.items()) if count}
    out.gauges("replicas", "Replicas of retained jobs by state.", ("state",), replicas)
    restarts = current.node.metrics.restart_total.update(census.restarts, current.state.jobs)
    text = "Restarts of the replicas of all jobs. Prefer gpulayer_restarts_total."
    out.counters("replica_restarts_total", text, (), {(): restarts})

    stock = gpu_capacity(current.usage)
    for which in ("all", "free", "reserved"):
        counts = {(each["model"],): each[which] for each in stock}
        out.gauges(f"gpus_{which}", f"GPUs by model ({which}); shares count as fractions.", ("model",), counts)
    # As in `gpulayer resources`, an unhealthy GPU counts as unhealthy even while it is in use.
    gpus: Counter[Labels] = Counter()
    for usage in resources_to_json(current.usage)["models"]:
        for state in ("idle", "held", "reserved", "foreign", "unhealthy", "blocked", "away"):
            gpus[usage["model"], state] += cast(Json, usage)[state]
    out.gauges("gpus", "GPUs by model and state; each counts once.", ("model", "state"), gpus)
