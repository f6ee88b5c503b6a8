"""Track which nodes the leader may place replicas on, and why the others are excluded.

Changes are checked as they happen, and expiries once a second.
"""

from collections.abc import Callable, Collection, Mapping

import trio

from gpulayer.core.views.node_table import why_closed
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.node_view import Table
from gpulayer.node.node_context import NodeContext
from gpulayer.runtime.ticks import next_tick

POLL_SECONDS = 1.0


class ClosedNodes:
    def __init__(self, node: NodeId, context: NodeContext, table: Callable[[], Table]) -> None:
        self._node = node
        self._context = context
        self._table = table
        self._kept_empty: dict[NodeId, float] = {}
        """When each node's exclusion ends."""
        self._reported: tuple[int, Mapping[NodeId, str]] | None = None
        """The term and the result last sent to the leader loop."""

    def now(self) -> Mapping[NodeId, str]:
        """Return the reason why each node is excluded from placement; an empty string means that it is not."""
        if not self._context.has_log:
            return {}
        if trouble := self._context.raft.trouble:
            return dict.fromkeys(self._context.state.nodes, trouble) or {self._node: trouble}
        now = trio.current_time()
        found = {self._node: ""}
        for node in self._table().nodes.values():
            # An unreachable node is also kept empty while it is removed, but its state is the better reason.
            is_kept_empty = self._kept_empty.get(node.id, 0.0) > now
            found[node.id] = why_closed(node) or ("it is about to leave" if is_kept_empty else "")
        return found

    def keep_empty(self, node: NodeId, seconds: float) -> None:
        self._kept_empty[node] = trio.current_time() + seconds
        self.notify_if_changed()

    def leaving(self) -> Collection[NodeId]:
        """Return the nodes that are about to leave and should give up their votes."""
        now = trio.current_time()
        return {node for node, until in self._kept_empty.items() if until > now}

    def is_open(self, node: NodeId) -> bool:
        """Return whether the leader loop was last told that it may place replicas on a node."""
        return self._reported is not None and self._reported[1].get(node) == ""

    def notify_if_changed(self) -> None:
        """Notify the leader loop if anything has changed."""
        leader_loop = self._context.leader_loop
        if leader_loop is not None and (now := (leader_loop.term, self.now())) != self._reported:
            self._reported = now
            leader_loop.closed_nodes_changed()

    async def run(self) -> None:
        """Expire the exclusions of nodes that did not leave after all."""
        while True:
            await next_tick(POLL_SECONDS)
            now = trio.current_time()
            self._kept_empty = {node: until for node, until in self._kept_empty.items() if until > now}
            self.notify_if_changed()
