"""Recover a cluster from one copy of its log after quorum is permanently lost."""

from msgspec.structs import replace

from gpulayer.model.ids import NodeId
from gpulayer.model.state.cluster import ClusterState


def recovered_state(state: ClusterState, own: NodeId, generation: int) -> ClusterState:
    """Return `state` with `own` as the only voter, in a new generation.

    Messages from earlier generations are ignored, so the missing voters cannot return and form a quorum.
    """
    assert generation > state.generation, (generation, state.generation)
    return replace(state, generation=generation, voters=frozenset({own}), outgoing=frozenset(), standbys=frozenset())
