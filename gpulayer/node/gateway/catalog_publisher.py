"""Send the catalog from the leader: to every node when it changes, and to a node that asks for its assignments.

A node asks again after any broken link, so no node misses a change.
"""

from __future__ import annotations

from collections.abc import Callable

from gpulayer.core.gateway.catalog import catalog_of
from gpulayer.core.orders.messages import OrderStamp
from gpulayer.model.cluster import ClusterState
from gpulayer.model.features import level_of
from gpulayer.model.ids import NodeId
from gpulayer.wire.peer.messages import CatalogGiven, PeerFrame

_LEVEL = level_of("CatalogGiven")


class CatalogPublisher:
    def __init__(
        self, own: NodeId, *, send: Callable[[NodeId, PeerFrame], None], broadcast: Callable[[PeerFrame], None]
    ) -> None:
        self._own, self._send, self._broadcast = own, send, broadcast
        self._given: CatalogGiven | None = None

    def advanced(self, state: ClusterState) -> None:
        if state.feature_level < _LEVEL:
            return
        catalog = catalog_of(state)
        if self._given is None or catalog != self._given.catalog:
            self._given = CatalogGiven(stamp=OrderStamp.of(state), catalog=catalog)
            self._send(self._own, self._given)
            self._broadcast(self._given)

    def send_to(self, node: NodeId) -> None:
        if self._given is not None:
            self._send(node, self._given)
