"""Forward this node's events to the leader's feed, exactly once and in order.

Events are durable on their source node. The leader acknowledges a position, and the rest is sent in batches, starting
over on each new link. A partition or a restart therefore neither loses nor duplicates an event.
"""

from collections.abc import Callable

import structlog
import trio

from gpulayer.model.errors import StorageFailed
from gpulayer.model.ids import NodeId
from gpulayer.model.state.event import Event
from gpulayer.runtime.storage.event_store import EventStore, is_event
from gpulayer.wire.peer.messages import EventBatch, EventsAck, EventsOffered

log = structlog.get_logger()

# Keeps a batch far below the 1 MiB frame limit.
BATCH_EVENTS = 200
# An unacknowledged batch is sent again after this time.
ANSWER_SECONDS = 5.0


class EventRelay:
    """The sending side. Only `run` blocks."""

    def __init__(self, events: EventStore, own: NodeId, send: Callable[[EventsOffered | EventBatch], None]) -> None:
        """`send` delivers to the leader, and may drop the frame."""
        self._events = events
        self._own = own
        self._send = send
        self._kept: tuple[int, int] | None = None
        """The leader's acknowledged (epoch, seq), or None if it has sent none on this link."""
        self._is_linked = False
        self._turn = trio.CancelScope()
        """Cancelled when the link or the position changes: a batch for one leader would leave a gap at the next."""

    def link(self, is_up: bool) -> None:
        self._is_linked = is_up
        self._kept = None
        self._turn.cancel()

    def kept(self, answer: EventsAck) -> None:
        self._kept = answer.epoch, answer.seq
        self._turn.cancel()

    async def run(self) -> None:
        while True:
            with trio.CancelScope() as self._turn:
                if not self._is_linked:
                    await trio.sleep_forever()
                try:
                    batch = EventsOffered() if self._kept is None else await self._next_batch(self._kept)
                except StorageFailed as error:
                    log.warning("events.not_relayed", reason=error.message)
                else:
                    await trio.lowlevel.checkpoint_if_cancelled()
                    self._send(batch)
                await trio.sleep(ANSWER_SECONDS)

    async def _next_batch(self, kept: tuple[int, int]) -> EventBatch:
        """Wait for events after `kept`, and return a batch."""
        while True:
            written = self._events.written
            has_own = self._events.last(self._own) > kept
            if has_own and (batch := await self._events.read_source(self._own, kept, BATCH_EVENTS)):
                return EventBatch(events=batch)
            await self._events.wait_for_more(written)


def keep_events(events: EventStore, node: NodeId, batch: EventsOffered | EventBatch) -> EventsAck:
    """Store a node's events on the leader and return the acknowledgement. Events of other sources are ignored."""
    if isinstance(batch, EventBatch):
        events.add(_own(batch.events, node))
    epoch, seq = events.last(node)
    return EventsAck(epoch=epoch, seq=seq)


def _own(batch: tuple[Event, ...], node: NodeId) -> list[Event]:
    return [event for event in batch if event.source == node and is_event(event)]
