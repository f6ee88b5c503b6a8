"""Say which GPUs were charged while their host was off. The budgets and the usage records both take those back."""

from collections.abc import Iterator

from msgspec import Struct

from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.nodes.node import Downtime
from gpulayer.model.scheduling.gpu_time import gpu_hours
from gpulayer.model.scheduling.quota import milli_of
from gpulayer.model.state.cluster import ClusterState


class IdleHold(Struct, frozen=True, kw_only=True):
    """The GPUs that one instance was charged for while its host was off."""

    job: JobId
    milli: int
    since_utc: float
    until_utc: float

    def hours_from(self, start_utc: float) -> float:
        return gpu_hours(self.milli, self.until_utc - max(start_utc, self.since_utc))


def is_refund_due(state: ClusterState, node: NodeId, downtime: Downtime) -> bool:
    """A node repeats its downtime to every leader, until its next boot."""
    known = state.nodes.get(node)
    if known is None:
        return False
    return known.downtime is None or known.downtime.next_boot != downtime.next_boot


def idle_holds(state: ClusterState, node: NodeId, downtime: Downtime) -> Iterator[IdleHold]:
    for instance in state.assignments(node):
        since_utc = max(downtime.since_utc, instance.placed_at_utc)
        was_charged = bool(instance.devices) and not instance.awaits_files
        if was_charged and since_utc < downtime.until_utc:
            job = instance.replica.job
            yield IdleHold(job=job, milli=milli_of(instance), since_utc=since_utc, until_utc=downtime.until_utc)
