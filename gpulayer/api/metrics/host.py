"""Export the GPUs and the replicas of this node."""

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.request_context import ClusterView
from gpulayer.api.metrics.exposition import Exposition
from gpulayer.core.metrics.replica_series import replica_series
from gpulayer.core.metrics.service_counts import CHECK_OUTCOMES, RESTART_CAUSES
from gpulayer.model.units import MILLI


def write_host(out: Exposition, current: ClusterView) -> None:
    _write_gpus(out, current)
    _write_replica_gpus(out, current)
    _write_service_counts(out, current.node)


def _write_gpus(out: Exposition, current: ClusterView) -> None:
    node = current.node
    labels = ("gpu", "model")
    own = current.table.nodes.get(node.node_id)
    activity = node.metrics.activity().get(node.node_id)
    devices = own.facts.capabilities.accelerators if own is not None and own.facts is not None else ()
    gpus = {(each.uuid, each.model): each for each in devices if each.kind != "cpu"}
    held = dict.fromkeys((each.uuid for each in devices), 0)
    for order in node.replicas.orders().values():
        for share in order.assignment.devices:
            held[share.uuid] = held.get(share.uuid, 0) + share.milli
    out.gauges("gpu_healthy", "1 if the GPU is healthy.", labels, {key: not gpu.unhealthy for key, gpu in gpus.items()})
    shares = {key: held[gpu.uuid] / MILLI for key, gpu in gpus.items()}
    out.gauges("gpu_held_ratio", "The share of the GPU that replicas hold.", labels, shares)
    sizes = {key: _bytes(gpu.memory_mib) for key, gpu in gpus.items()}
    out.gauges("gpu_memory_bytes", "The GPU's memory.", labels, sizes)

    by_uuid = {use.uuid: use for use in activity.gpus} if activity is not None else {}
    uses = {key: by_uuid[gpu.uuid] for key, gpu in gpus.items() if gpu.uuid in by_uuid}
    used = {key: _bytes(use.memory_used_mib) for key, use in uses.items()}
    out.gauges("gpu_memory_used_bytes", "The GPU's used memory.", labels, used)
    busy = {key: _ratio(use.percent) for key, use in uses.items()}
    out.gauges("gpu_utilization_ratio", "The GPU's utilization over the last few seconds.", labels, busy)
    idle = {
        key: max(0.0, current.now_utc - (use.idle_since_utc or current.now_utc))
        for key, use in uses.items()
        if use.percent is not None
    }
    out.gauges("gpu_idle_seconds", "How long the GPU has been held but idle; otherwise 0.", labels, idle)


def _write_replica_gpus(out: Exposition, current: ClusterView) -> None:
    node = current.node
    labels = ("job_name", "replica", "gpu")
    series = replica_series(node.metrics.replica_gpu_use(), node.replicas.orders(), current.statuses, current.now_utc)
    busy = {key: _ratio(use.percent) for key, use in series.items()}
    out.gauges("replica_gpu_utilization_ratio", "The utilization of a GPU that the replica holds.", labels, busy)
    used = {key: _bytes(use.memory_used_mib) for key, use in series.items()}
    out.gauges("replica_gpu_memory_used_bytes", "The memory that the replica uses on a GPU.", labels, used)


def _write_service_counts(out: Exposition, node: NodeFacade) -> None:
    services = node.metrics.service_counts.by_name()
    restarts = {(name, cause): each.restarts[cause] for name, each in services.items() for cause in RESTART_CAUSES}
    out.counters("restarts_total", "Restarts of replicas on this node, by cause.", ("job_name", "cause"), restarts)
    checked = {name: each.checks for name, each in services.items() if each.checks}
    checks = {(name, result): counts[result] for name, counts in checked.items() for result in CHECK_OUTCOMES}
    out.counters("health_checks_total", "Health checks on this node, by result.", ("job_name", "result"), checks)


def _bytes(mib: int | None) -> int | None:
    return None if mib is None else mib * 2**20


def _ratio(percent: int | None) -> float | None:
    return None if percent is None else percent / 100
