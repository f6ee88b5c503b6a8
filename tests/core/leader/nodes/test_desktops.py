"""The leader records a desktop only when every node can read it."""

from msgspec.structs import replace

from gpulayer.core.leader.nodes.node_changes import NodeChanges
from gpulayer.model.nodes.record import NodeFacts
from tests.core.cluster.states import Cluster, admit, gpu


def facts_of(admitted):
    return NodeFacts(name=admitted.name, advertise=admitted.advertise, capabilities=admitted.capabilities)


def test_a_desktop_is_left_out_of_the_log_below_level_4():
    state = Cluster(admit("n1")).state
    now = admit("n1", replace(gpu("g"), desktop_mib=512))
    for level, desktop_mib in ((3, 0), (4, 512)):
        changes = NodeChanges()
        changes.observe(now.node, facts_of(now), replace(state, feature_level=level), 0.0)
        [command] = changes.due(0.0)
        assert command.capabilities.accelerators[0].desktop_mib == desktop_mib


def test_a_notebook_takes_its_whole_gpu_below_level_5():
    state = Cluster(admit("n1")).state
    now = admit("n1", replace(gpu("g", foreign_milli=1000), notebook_mib=400))
    for level, usable_milli in ((4, 0), (5, 1000)):
        changes = NodeChanges()
        changes.observe(now.node, facts_of(now), replace(state, feature_level=level), 0.0)
        [command] = changes.due(0.0)
        assert command.capabilities.accelerators[0].usable_milli == usable_milli
