"""A group on a draining node stops before its replacement starts only if that helps, and if another group serves."""

import pytest

from gpulayer.core.cluster.commands import DrainNode
from tests.core.cluster.states import service
from tests.sim.pool import EPOCH_UTC, World


@pytest.mark.parametrize(
    ("groups", "free_nodes", "stops_first", "moves"),
    [(2, 1, True, True), (2, 2, False, True), (2, 0, False, False), (1, 1, False, False)],
)
def test_a_drained_group(groups, free_nodes, stops_first, moves):
    world = World(*[1] * (2 * groups + free_nodes))
    world.submit(service("big", gpus=1, nodes=2, replicas=groups))
    world.run(60)
    before = [replica.assignment for replica in world.job("big").replicas]
    world.do(DrainNode(node=before[0].node, by_utc=EPOCH_UTC + 3600))
    world.run(300)

    after = [replica.assignment for replica in world.job("big").replicas]
    assert any("stopped first" in text for text in world.texts("replica.stop_requested")) == stops_first
    assert (before[0].node not in {assignment.node for assignment in after}) == moves
    assert after[2:] == before[2:]
