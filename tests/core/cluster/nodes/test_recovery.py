"""A recovery leaves one voter, whatever the Raft configuration was."""

from gpulayer.core.cluster.nodes.recovery import recovered_state
from gpulayer.model.state.cluster import ClusterState


def test_a_recovery_during_a_change_of_voters_drops_every_other_server():
    state = ClusterState(voters=frozenset("ab"), outgoing=frozenset("bc"), standbys=frozenset("d"))
    assert recovered_state(state, "a", 5) == ClusterState(generation=5, voters=frozenset("a"))
