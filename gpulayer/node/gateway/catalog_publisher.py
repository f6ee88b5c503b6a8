"""Send the catalog from the leader: to every node when it changes, and to a node that asks for its assignments.

A node asks again after any broken link, so no node misses a change. The keys are divided into shards, and a change
sends only the shards that it affects.
"""

from collections.abc import Callable, Iterable

from gpulayer.core.cluster.serving.model_access import calling_owners
from gpulayer.core.gateway.catalog import in_shards, keys_of, model_routes_of, services_of, sign_in_url_of
from gpulayer.core.orders.messages import BEFORE_ALL, OrderStamp
from gpulayer.model.access.standing import Standing, locked_out, restricted_standings
from gpulayer.model.ids import NodeId
from gpulayer.model.serving.gateway import Catalog, GatewayKey
from gpulayer.model.state.cluster import ClusterState
from gpulayer.runtime.watch import Watch
from gpulayer.wire.peer.messages import CatalogGiven, KeysGiven, PeerFrame


class CatalogPublisher:
    def __init__(
        self, own: NodeId, *, send: Callable[[NodeId, PeerFrame], None], broadcast: Callable[[PeerFrame], None]
    ) -> None:
        self._own = own
        self._send = send
        self._broadcast = broadcast
        self._given: CatalogGiven | None = None
        self._shards: dict[int, tuple[GatewayKey, ...]] = {}
        self._sources: tuple[object, ...] = ()
        """The parts of the state that the keys were derived from."""
        self._standings: dict[str, Standing] = {}
        self._standings_version = 0
        self._locked_out: tuple[int, ...] = ()
        self._index = Watch(0)

    async def stamp_at(self, index: int) -> OrderStamp:
        """Wait for the state at a log index, and return the stamp of its catalog, which may have been sent earlier."""
        await self._index.wait_for(lambda seen: seen >= index)
        return BEFORE_ALL if self._given is None else self._given.stamp

    def advanced(self, state: ClusterState) -> None:
        self._index.set(state.index)
        changed = self._update_keys(state)
        catalog = Catalog(
            services=services_of(state),
            routes=model_routes_of(state),
            sign_in_url=sign_in_url_of(state),
            is_gateway_only=state.policy.is_gateway_only,
            standings_version=self._standings_version,
            locked_out=self._locked_out,
            closes_exposed=state.policy.closes_exposed,
            uids_version=state.uids.version,
        )
        before = self._given
        given = CatalogGiven(stamp=OrderStamp.of(state), catalog=catalog, key_shards=tuple(self._shards))
        if before is None or changed or (before.catalog, before.key_shards) != (catalog, given.key_shards):
            self._given = given
            for frame in self._frames(given, changed):
                self._send(self._own, frame)
                self._broadcast(frame)

    def send_to(self, node: NodeId) -> None:
        if self._given is not None:
            for frame in self._frames(self._given, self._shards):
                self._send(node, frame)

    def _update_keys(self, state: ClusterState) -> list[int]:
        """Derive the keys unless their sources are unchanged, and return the shards that have changed."""
        people = (state.people, state.removed_people)
        sources = (state.tokens, state.policy, people, calling_owners(state))
        if sources == self._sources:  # quick, because a tuple first compares its items by identity
            return []
        self._sources, before = sources, self._shards
        self._update_standings(state)
        self._shards = in_shards(keys_of(state))
        return [shard for shard, keys in self._shards.items() if keys != before.get(shard)]

    def _update_standings(self, state: ClusterState) -> None:
        standings = restricted_standings(state)
        self._locked_out = locked_out(state, standings)
        if standings != self._standings:
            self._standings = standings
            self._standings_version = state.index if standings else 0

    def _frames(self, given: CatalogGiven, shards: Iterable[int]) -> list[PeerFrame]:
        return [*(KeysGiven(stamp=given.stamp, shard=shard, keys=self._shards[shard]) for shard in shards), given]
