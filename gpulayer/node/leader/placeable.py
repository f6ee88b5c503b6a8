"""Where the leader may place something now, and why not elsewhere. Of the node that leads; any other knows none.

What changes it is looked at as it happens; what ends by itself, once a second.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping

import trio

from gpulayer.core.views.node_table import why_closed
from gpulayer.model.ids import NodeId
from gpulayer.model.node_view import Table
from gpulayer.node.node_context import Place
from gpulayer.runtime.ticks import next_look

LOOKS_SECONDS = 1.0


class Placeable:
    def __init__(self, node: NodeId, place: Place, table: Callable[[], Table]) -> None:
        self._node, self._place, self._table = node, place, table
        self._kept_empty: dict[NodeId, float] = {}
        """Until when."""
        self._told: tuple[int, Mapping[NodeId, str]] | None = None
        """And in which term."""

    def now(self) -> Mapping[NodeId, str]:
        """Per node why nothing may be placed there; empty text: it may."""
        if not self._place.has_log:
            return {}
        if trouble := self._place.voter.trouble:
            return dict.fromkeys(self._place.state.nodes, trouble) or {self._node: trouble}
        now = trio.current_time()
        found = {self._node: ""}
        for node in self._table().nodes.values():
            # One that is away is kept empty too, while it is removed: it is not leaving.
            is_kept_empty = self._kept_empty.get(node.id, 0.0) > now
            found[node.id] = why_closed(node) or ("it is about to leave" if is_kept_empty else "")
        return found

    def keep_empty(self, node: NodeId, seconds: float) -> None:
        self._kept_empty[node] = trio.current_time() + seconds
        self.look()

    def leaving(self) -> Collection[NodeId]:
        """Who is about to leave, and is to have no vote then."""
        now = trio.current_time()
        return {node for node, until in self._kept_empty.items() if until > now}

    def look(self) -> None:
        """Tells the leader what has changed."""
        leading = self._place.leading
        if leading is not None and (now := (leading.term, self.now())) != self._told:
            self._told = now
            leading.placeable_changed()

    async def run(self) -> None:
        """For good: what comes to an end by itself, as a node that was to be kept empty and did not leave."""
        while True:
            await next_look(LOOKS_SECONDS)
            now = trio.current_time()
            self._kept_empty = {node: until for node, until in self._kept_empty.items() if until > now}
            self.look()
