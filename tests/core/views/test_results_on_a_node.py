"""A drain names every job whose results would leave with the node."""

from gpulayer.core.cluster import commands as cmd
from gpulayer.core.views.needed_files import results_on
from tests.core.placement.shared_cluster import Shared, array


def test_a_sweep_is_named_although_its_tasks_on_that_node_ended_long_before_the_others():
    lab = Shared(1, 1)
    lab.start("ann", array("wide", tasks=50))
    early = next(each for each in lab.of("ann") if each.node == "n-n2")
    lab.do(cmd.CordonNode(node=early.node))
    lab.end(early)
    while running := lab.of("ann"):
        lab.end(*running)
        lab.plan()
    assert [job.name for job in results_on(lab.state, early.node)] == ["wide"]
