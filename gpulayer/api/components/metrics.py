"""The counters and measurements that /metrics, the overview and the series report."""

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field

from msgspec import Struct

from gpulayer.core.activity.history import History
from gpulayer.core.activity.rows import Row, Series
from gpulayer.core.gateway.traffic import TrafficTotals
from gpulayer.core.metrics.leader_counts import LeaderCounts
from gpulayer.core.metrics.restart_total import RestartTotal
from gpulayer.core.metrics.service_counts import ServiceCounts
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.nodes.activity import Activity, ReplicaGpuUse
from gpulayer.model.scheduling.autoscaling import CurrentLoad
from gpulayer.model.state.cluster import Job
from gpulayer.runtime.observe.lag import LagMonitor


class JobSeries(Struct, frozen=True, kw_only=True):
    """The last hour of a job, added up over the nodes."""

    end_utc: float
    series: Mapping[str, Series]
    missing: tuple[str, ...]
    """The names of the nodes whose newest rows are lacking."""


@dataclass(frozen=True, kw_only=True)
class Metrics:
    service_counts: ServiceCounts
    leader_counts: LeaderCounts
    restart_total: RestartTotal = field(default_factory=RestartTotal)
    traffic: TrafficTotals
    """The requests that this node's gateway has handled since the daemon started, as of about a second ago."""
    loop_lag: LagMonitor
    history: History
    """This node's own last hour."""
    counters: Callable[[], Mapping[str, int]]
    """Returns the gossip, peer link and planner counters by name."""
    activity: Callable[[], Mapping[NodeId, Activity]]
    """Returns this node's activity and, on the leader, that of every live node that has reported.

    A node's value stays the same object until its figures change. `Changes` does not follow them.
    """
    replica_gpu_use: Callable[[], list[ReplicaGpuUse]]
    """Returns the use of each device by each replica that holds it on this node."""
    job_series: Callable[[Job], Awaitable[JobSeries]]
    """Collects a job's series from the nodes, within a few seconds. The result is cached for one step."""
    recent_traffic: Callable[[JobId], Awaitable[Row]]
    """Collects the last minutes' requests of a service or a URL, in the same way."""
    load_of: Callable[[JobId], CurrentLoad | None]
    """Returns an autoscaled service's current load, or None unless this node is the leader."""
