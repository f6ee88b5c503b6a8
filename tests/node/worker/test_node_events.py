"""The membership events that a node reports when it becomes the leader."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from gpulayer.core.gossip.messages import MemberChanged
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.member import Member, Run
from gpulayer.node.worker.node_events import NodeEvents
from gpulayer.runtime.storage.event_store import open_event_store

LED = Member(run=Run(NodeId("n-1"), 1, 1), incarnation=0, state="alive", addresses=())
GONE = MemberChanged(before=LED, after=replace(LED, state="dead", cause="daemon"), text="its daemon is gone")


@pytest.mark.parametrize(
    ("next_to_lead", "told"),
    [
        pytest.param("n-1", ["node.unsupervised"], id="a voter that has not noticed yet names the dead one again"),
        pytest.param("n-2", [], id="another one leads, and has told it"),
    ],
)
async def test_the_death_of_a_leader_is_told_once(tmp_path: Path, next_to_lead: str, told: list[str]) -> None:
    store = await open_event_store(tmp_path / "events.db")
    events = NodeEvents(store, node=NodeId("n-3"), name="n3", epoch=1)
    events.keep_member_change(GONE)
    events.leader_named(NodeId(next_to_lead))
    events.report_kept(str)
    assert [event.kind for _, event in await store.read()] == told
    await store.close()
