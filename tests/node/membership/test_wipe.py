"""Leaving a cluster, being removed from it, and leaving after a removal."""

import json
from pathlib import Path

import pytest
import trio

from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.node_view import NodeView, Table
from gpulayer.node.leader.closed_nodes import ClosedNodes
from gpulayer.node.membership.wipe import forget_cluster_if_left, note_left
from gpulayer.node.node_context import NodeContext
from tests.integration.run.repository import write
from tests.node.nodes import running
from tests.node.voters import sole_voter
from tests.wording import pin

REMOVED = "this node is no longer a member of its cluster"


async def test_a_node_whose_host_is_up_without_its_daemon_is_not_removed(tmp_path: Path) -> None:
    async with running(tmp_path, "ab") as (a, b), a.http() as client:
        a.states[b.node_id] = "unsupervised"
        a.hosts_up.add(b.node_id)
        refused = await client.post("/v1/nodes/b/remove")
        assert refused.status_code == 409
        pin(refused.json()["message"])
        assert "gpulayer leave" in refused.json()["hint"]
        assert b.node_id in a.state.nodes

        a.hosts_up.clear()
        assert (await client.post("/v1/nodes/b/remove")).status_code == 200
        assert b.node_id not in a.state.nodes


@pytest.mark.full
async def test_a_node_that_is_none_any_more_ends_what_it_runs_and_leaves_without_asking_anybody(tmp_path: Path) -> None:
    async with running(tmp_path, "ab") as (_a, b), b.http() as client:
        b.removal_notice, b.running = REMOVED, 2
        lost = (await client.get("/v1/jobs")).json()
        assert (lost["message"], "gpulayer leave --stop-all" in lost["hint"]) == (REMOVED, True)

        refused = await client.post("/v1/leave")
        assert refused.status_code == 409
        pin(refused.json()["message"])
        assert "--stop-all" in refused.json()["hint"]
        assert b.running == 2

        left = await client.post("/v1/leave", json={"stop_all": True})
        assert [json.loads(line)["state"] for line in left.text.splitlines()][-1] == "left"
        assert b.running == 0


async def test_who_leaves_with_replicas_is_told_to_drain_first(tmp_path: Path) -> None:
    async with running(tmp_path, "ab") as (a, b), b.http() as client:
        await a.place("web", a, b)
        refused = (await client.post("/v1/leave")).json()
        pin(refused["message"])
        assert "gpulayer node drain b --wait" in refused["hint"]


async def test_a_node_that_is_away_is_not_said_to_leave_while_it_is_removed(tmp_path: Path) -> None:
    own, away, there = NodeId("n-a"), NodeId("n-b"), NodeId("n-c")

    def seen(node: NodeId, **more: object) -> NodeView:
        known = {"state": "alive", "reason": "", "age_seconds": 0.0, "facts": None, "is_self": False}
        return NodeView(id=node, name=node, is_voter=False, epoch=1, **known | more)  # type: ignore[arg-type]

    nodes = {
        own: seen(own, is_self=True),
        away: seen(away, state="unsupervised", reason="its host is up, but its daemon is not"),
        there: seen(there, is_self=True),
    }
    async with sole_voter(tmp_path / "log.db", own) as voter:
        context = NodeContext(own, voter, to_self=lambda _: None)
        closed_nodes = ClosedNodes(own, context, table=lambda: Table(seen_by=own, nodes=nodes, leader=own))
        closed_nodes.keep_empty(away, 10.0)
        closed_nodes.keep_empty(there, 10.0)
        reasons = closed_nodes.now()
        assert (set(reasons), reasons[own]) == ({own, away, there}, "")
        assert "unsupervised" in reasons[away]
        pin(reasons[there])
        assert set(closed_nodes.leaving()) == {away, there}
        await trio.lowlevel.checkpoint()


def test_only_the_clusters_data_goes_and_only_after_the_node_has_left(tmp_path):
    def files():
        return {str(path.relative_to(tmp_path)) for path in tmp_path.rglob("*") if path.is_file()}

    of_cluster = {"cluster.json", "log.db", "peers.json", "voters.json", "usage-rewound-17.db"}
    others = {"sandboxes/a/work/model.pt", "weights/sets/a/model.gguf", "notes.db"}
    write(tmp_path, dict.fromkeys(of_cluster | others, ""))
    forget_cluster_if_left(tmp_path)
    assert files() == of_cluster | others
    note_left(tmp_path)
    forget_cluster_if_left(tmp_path)
    assert files() == others
