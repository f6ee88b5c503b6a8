"""Announce a node whose disk is too full for new replicas, once, and then its recovery. Pure.

The outboxes remember what was announced, so a new leader repeats nothing and still sends the recovery.
"""

from collections.abc import Iterable

from gpulayer.core.cluster.commands import AnnounceDisk
from gpulayer.core.cluster.monitoring.troubles import is_announced, low_disk_of
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.node_view import NodeView
from gpulayer.model.state.cluster import ClusterState

# A node that has something to remove has done so by then.
LASTING_SECONDS = 3.0


class LowDisks:
    def __init__(self) -> None:
        self._since: dict[NodeId, float] = {}
        self._announced: set[NodeId] = set()
        """Also has the nodes that no outbox remembers, because it was full or did not want them."""

    def due(self, state: ClusterState, nodes: Iterable[NodeView], now: float) -> list[AnnounceDisk]:
        alive = [node for node in nodes if node.state == "alive" and node.id in state.nodes]
        self._since = {node.id: self._since.get(node.id, now) for node in alive if "disk_low" in node.conditions}
        self._announced.intersection_update(self._since)
        found = []
        for node in alive:
            is_known = node.id in self._announced or is_announced(state, low_disk_of(node.id))
            if node.id not in self._since:
                if is_known:
                    text = f"{node.name} has free disk space again, and takes new replicas"
                    found.append(AnnounceDisk(node=node.id, kind="node.disk_recovered", text=text))
            elif not is_known and now - self._since[node.id] >= LASTING_SECONDS:
                self._announced.add(node.id)
                text = (
                    f"{node.name} takes no new replicas, because its disk is nearly full; "
                    f"gpulayer node status {node.name} shows what uses it"
                )
                found.append(AnnounceDisk(node=node.id, kind="node.disk_low", text=text))
        return found
