"""A nearly full disk is announced once, also across elections, and so is its recovery."""

from types import SimpleNamespace

from msgspec.structs import replace

from gpulayer.core.cluster.commands import SetDestination
from gpulayer.core.leader.monitoring.low_disks import LASTING_SECONDS, LowDisks
from gpulayer.model.state.notification import Destination
from tests.core.cluster.batches import Batches


def test_a_low_disk_that_lasts_is_announced_once_and_recovers_only_while_its_node_is_alive():
    cluster = Batches(1)
    cluster.state = replace(cluster.state, feature_level=6)
    cluster.do(SetDestination(destination=Destination(name="ops")))
    (known,) = cluster.state.nodes.values()

    def poll(leader, now, *conditions, state="alive"):
        node = SimpleNamespace(id=known.id, name=known.name, state=state, conditions=conditions)
        for command in leader.due(cluster.state, [node], now):
            cluster.do(command)
        return [each.kind for outbox in cluster.state.outboxes.values() for each in outbox.notices]

    first, second = LowDisks(), LowDisks()
    assert poll(first, 0, "disk_low") == poll(first, 1) == poll(first, 10, "disk_low") == []
    assert poll(first, 10 + LASTING_SECONDS, "disk_low") == ["node.disk_low"]
    assert poll(second, 20, "disk_low") == poll(second, 30, "disk_low") == ["node.disk_low"]
    assert poll(second, 40, state="silent") == ["node.disk_low"]
    assert poll(second, 50) == poll(second, 60) == ["node.disk_low", "node.disk_recovered"]
