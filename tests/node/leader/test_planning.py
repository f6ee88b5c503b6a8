"""The planner that a node shares between planning, explaining and auditing."""

from pathlib import Path

import trio

from gpulayer.core.cluster.commands import AdmitNode, CreateCluster
from gpulayer.model.history import OLDEST_LIVE_LEVEL
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.node import Capabilities
from gpulayer.node.leader.planning import Planning
from tests.node.voters import sole_voter

OWN = NodeId("n-0000000000000001")


async def test_whoever_had_the_planner_before_it_was_warm_has_the_warm_one(tmp_path: Path) -> None:
    """A node that leads right after its start must use the shared planner, so that it warms that one."""
    async with sole_voter(tmp_path / "log.db", OWN) as voter:
        planning = Planning(voter, report=lambda text: None)
        had = planning.planner
        await voter.propose(CreateCluster(cluster_id="c-1", feature_level=OLDEST_LIVE_LEVEL))
        has = Capabilities(cpus_milli=1000, memory_mib=1024)
        await voter.propose(AdmitNode(node=OWN, name="n1", advertise="127.0.0.1", capabilities=has))
        with trio.fail_after(60):
            await planning._warm_up()
        assert had.index.state.nodes
        assert planning.planner is had
