"""The gateways' reports to the leader, and how long they count. The autoscaler and the planner's view share these."""

from msgspec import Struct

from gpulayer.model.ids import NodeId
from gpulayer.model.jobs.replicas.replica import ReplicaStatus
from gpulayer.model.reasons.health import TOO_BUSY
from gpulayer.model.serving.gateway import ServiceLoad

# Gateways report every second. One that has not reported for this long is silent.
SETTLE_SECONDS = 3.0
# A gateway keeps serving while its daemon restarts. Its last requests count for this long, and a scale-down waits this
# much longer.
SILENT_GRACE_SECONDS = 60.0


class LoadObserved(Struct, frozen=True, kw_only=True):
    """The report of one gateway worker."""

    node: NodeId
    worker: int
    loads: tuple[ServiceLoad, ...]


def is_serving(status: ReplicaStatus) -> bool:
    return status.state == "ready" or (TOO_BUSY.matches(status.reason))
