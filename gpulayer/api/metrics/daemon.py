"""Export the state of this daemon: its role, its problems, its log store and its peer traffic."""

from collections.abc import Sequence

from gpulayer import __version__
from gpulayer.api.http.request_context import ClusterView
from gpulayer.api.metrics.exposition import Exposition
from gpulayer.core.disk.report import Report


def write_daemon(out: Exposition, current: ClusterView) -> None:
    node = current.node
    table = current.table
    out.gauges("info", "Version and node name of this daemon.", ("node", "version"), {(node.node_name, __version__): 1})
    out.gauge("uptime_seconds", "Seconds since the daemon started.", current.now_utc - node.started_at_utc)
    out.gauge("ready", "1 if the node is ready.", not node.lifecycle.not_ready)
    out.gauge("leader", "1 if this node is the leader.", node.cluster.leads)
    out.gauge("warnings", "The node's warnings, which gpulayer status shows.", len(node.lifecycle.warnings))
    own = table.nodes.get(node.node_id)
    log = node.cluster.log_status()
    out.gauge("disk_low", "1 if the data directory's disk is nearly full.", bool(own and "disk_low" in own.conditions))
    _write_disks(out, node.disk.reports)
    out.gauge("storage_failed", "1 if a write to the Raft log has failed.", log is not None and log.role == "failed")
    out.gauge("log_index", "Index of the newest applied log entry.", current.state.index)
    out.gauge("log_term", "Term of the newest applied log entry.", current.state.term)
    if (stats := node.cluster.store_stats()) is not None:
        for name in sorted(stats.__struct_fields__):
            out.gauge(f"store_{name}", f"The log store's {name.replace('_', ' ')}.", getattr(stats, name))

    lag = {(f"{part:g}",): node.metrics.loop_lag.quantile(part) for part in (0.5, 0.99, 1.0)}
    out.family("summary", "loop_lag_seconds", "Event loop lag; quantiles of the last minute.", ("quantile",), lag)
    count = node.metrics.loop_lag.count
    seconds = node.metrics.loop_lag.sum_seconds
    out.sample("loop_lag_seconds_sum", seconds)
    out.sample("loop_lag_seconds_count", count)

    counts = dict(node.metrics.counters())
    strain = counts.pop("gossip_strain", 1)
    out.gauge("gossip_strain", "The factor by which overload stretches failure detection; normally 1.", strain)
    # The two gauges are among these counters too, where dashboards may read them.
    out.counters("peer_total", "Gossip and peer link counters.", ("what",), {(k,): counts[k] for k in sorted(counts)})
    out.gauge("gossip_rumours", "Rumours that this node is spreading.", counts.get("gossip_rumours", 0))
    out.gauge("gossip_suspected", "Nodes that this node suspects.", counts.get("gossip_suspected", 0))


def _write_disks(out: Exposition, reports: Sequence[Report]) -> None:
    labels = ("disk", "use")
    used = {(each.name, part): size for each in reports for part, size in each.used.items()}
    freeable = {(each.name, part): size for each in reports for part, size in each.freeable.items()}
    out.gauges("disk_used_bytes", "What uses the disks of the data directory, at the latest survey.", labels, used)
    out.gauges("disk_freeable_bytes", "How much of that the node removes if a disk runs short.", labels, freeable)
    free = {(each.name,): each.space.free_bytes for each in reports}
    out.gauges("disk_free_bytes", "The free space at the latest survey.", ("disk",), free)
