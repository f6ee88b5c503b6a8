"""Rank the nodes that already have something that a job needs, such as its image, during one plan."""

from bisect import bisect_left, insort
from collections.abc import Callable, Iterable, Iterator, Sequence

from gpulayer.core.placement.cluster.index import Index
from gpulayer.core.placement.fitting.score import Score
from gpulayer.model.ids import NodeId
from gpulayer.model.jobs.requirements import Requirements


class PreferredNodes:
    """Scores each node once, and again only after it has changed, so that many jobs with one key stay cheap."""

    def __init__(
        self,
        index: Index,
        needs: Requirements,
        candidates: Iterable[NodeId],
        is_preferred: Callable[[NodeId], bool],
        changed: Sequence[NodeId],
    ) -> None:
        """The caller appends to `changed` every node whose free resources change."""
        self._index = index
        self._needs = needs
        self._is_preferred = is_preferred
        self._changed = changed
        self._changes_seen = len(changed)
        self._entries: dict[NodeId, tuple[Score, str, NodeId]] = {}
        self._ranked: list[tuple[Score, str, NodeId]] = []
        for node in candidates:
            self._update(node)

    def nodes(self) -> Iterator[NodeId]:
        """Yield the nodes that have room, best first. They may be closed or reserved."""
        for node in self._changed[self._changes_seen :]:
            self._update(node)
        self._changes_seen = len(self._changed)
        return (node for _, _, node in self._ranked)

    def _update(self, node: NodeId) -> None:
        index = self._index
        if (old := self._entries.pop(node, None)) is not None:
            del self._ranked[bisect_left(self._ranked, old)]
        if self._is_preferred(node) and (score := index.offer(self._needs, node)) is not None:
            self._entries[node] = score, index.state.nodes[node].name, node
            insort(self._ranked, self._entries[node])
