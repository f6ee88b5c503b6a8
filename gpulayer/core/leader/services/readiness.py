"""The leader's table of ready instances, which its duties share."""

from collections.abc import Collection

from gpulayer.model.ids import AttemptId, NodeId
from gpulayer.model.jobs.replicas.replica import Assignment
from gpulayer.model.units import Instant


class Readiness:
    """The instances that live nodes report as ready, and when this leader learned of each."""

    def __init__(self) -> None:
        self._since: dict[NodeId, dict[AttemptId, Instant]] = {}

    def observe(self, node: NodeId, ready: Collection[AttemptId] | None, now: Instant) -> None:
        """Record a node's ready attempts. None means that the node is not alive."""
        if ready is None:
            self._since.pop(node, None)
            return
        before = self._since.get(node, {})
        self._since[node] = {attempt: before.get(attempt, now) for attempt in ready}

    def is_alive(self, node: NodeId) -> bool:
        return node in self._since

    def since(self, instance: Assignment) -> Instant | None:
        """Return since when an instance has been ready, or None if it is not."""
        return self._since.get(instance.node, {}).get(instance.id)

    def is_ready(self, instance: Assignment | None) -> bool:
        return instance is not None and self.since(instance) is not None
