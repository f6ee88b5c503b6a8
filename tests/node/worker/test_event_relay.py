"""Forwarding events to the leader's feed."""

from pathlib import Path

import pytest
import trio
import trio.testing
from msgspec.structs import replace

from gpulayer.model.ids import NodeId
from gpulayer.model.state.event import Event
from gpulayer.node.worker.event_relay import BATCH_EVENTS, EventRelay, keep_events
from gpulayer.runtime.storage.event_store import open_event_store
from gpulayer.wire.peer.messages import EventBatch, EventsAck, EventsOffered

GOOD = Event(source="n-1", epoch=1, seq=1, at_utc=1.0, kind="replica.ready", text="it is ready")


async def test_what_a_node_tells_is_kept_once(tmp_path: Path) -> None:
    store = await open_event_store(tmp_path / "events.db")
    for _ in range(2):
        assert keep_events(store, NodeId("n-1"), EventBatch(events=(GOOD,))) == EventsAck(epoch=1, seq=1)
    assert [event for _, event in await store.read()] == [GOOD]
    await store.close()


@pytest.mark.parametrize(
    ("node", "event"),
    [
        ("n-2", GOOD),
        ("n.1", replace(GOOD, source="n.1")),
        ("n-1", replace(GOOD, seq=-1)),
        ("n-1", replace(GOOD, epoch=10**18)),
    ],
)
async def test_what_the_store_does_not_take_is_passed_over(tmp_path: Path, node: str, event: Event) -> None:
    """A malformed event from a node must not crash the leader."""
    store = await open_event_store(tmp_path / "events.db")
    assert keep_events(store, NodeId(node), EventBatch(events=(event,))) == EventsAck(epoch=0, seq=0)
    assert await store.read() == []
    await store.close()


async def test_own_events_are_told_behind_any_number_of_others_and_to_a_new_keeper_at_once(
    nursery: trio.Nursery, tmp_path: Path, mock_clock: trio.testing.MockClock
) -> None:
    """A node with the log must keep forwarding, however many events the log has produced."""
    store = await open_event_store(tmp_path / "events.db")
    store.add([*(replace(GOOD, source="log", seq=seq) for seq in range(2 * BATCH_EVENTS)), GOOD])
    await store.flush()
    sent: list[EventsOffered | EventBatch] = []
    relay = EventRelay(store, NodeId("n-1"), sent.append)
    nursery.start_soon(relay.run)

    async def told() -> list[EventsOffered | EventBatch]:
        """Return the frames sent since the last call, without advancing the clock."""
        await trio.testing.wait_all_tasks_blocked()
        await store.flush()  # completes after the relay's own read
        await trio.testing.wait_all_tasks_blocked()
        found, sent[:] = sent[:], []
        return found

    for _keeper in range(2):
        relay.link(True)
        assert await told() == [EventsOffered()]
        relay.kept(EventsAck(epoch=0, seq=0))
        assert await told() == [EventBatch(events=(GOOD,))]
        relay.kept(EventsAck(epoch=1, seq=1))
        assert await told() == []
    nursery.cancel_scope.cancel()
    await store.close()
