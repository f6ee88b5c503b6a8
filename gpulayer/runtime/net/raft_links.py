"""Carry Raft messages and snapshots over dedicated links, one per direction, separate from other peer traffic.

The sender opens the link. Both ends first report their disk's log position, and a node whose disk holds less than it
has acknowledged is rejected (core/consensus/rollback_guard.py). Messages may be dropped, as Raft allows. A closed link
is redialed immediately, so a refused connection reveals a dead daemon within milliseconds.
"""

import math
from collections import deque
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass, field

import structlog
import trio
from msgspec import Struct

from gpulayer.core.consensus.messages import Message
from gpulayer.core.consensus.rollback_guard import DiskHeld
from gpulayer.core.consensus.shared_entry import ROLLED_BACK, SharedEntry
from gpulayer.model.errors import Unreachable
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.member import Run
from gpulayer.runtime.net.frame_stream import FrameStream, LinkEnded
from gpulayer.wire.codec import EncodeError
from gpulayer.wire.peer.messages import Goodbye, LogGreeting, RaftBatch, SnapshotOffer, SnapshotPart, SnapshotTaken

log = structlog.get_logger()

# Exceeds a follower's in-flight limit (64 messages) plus several seconds of heartbeats.
OUTBOX_MAX = 256
# Limits a frame's entries, so that a heartbeat waits only milliseconds behind it.
FRAME_ENTRIES_BYTES = 512 * 1024
# The reconnect backoff. The first attempt is immediate.
DELAY_MIN, DELAY_MAX = 0.05, 1.0
GREETING_SECONDS = 3.0
# The write timeout. After a partition of a few seconds, a new link is faster than TCP's retransmission backoff.
WRITE_TIMEOUT_SECONDS = 1.5
# The idle timeout of a link to a non-member.
IDLE_SECONDS = 10.0
# The retry delay after a rejection, which does not clear quickly.
REJECTED_RETRY_SECONDS = 2.0
PART_BYTES = 256 * 1024
SNAPSHOT_BYTES_MAX = 1024 * 1024 * 1024
# The timeout for one part of a snapshot.
PART_SECONDS = 30.0


class RaftLinkCallbacks(Struct, frozen=True, kw_only=True):
    """The callbacks into the Raft server. Only `open_stream` and `snapshot` block."""

    open_stream: Callable[[NodeId], Awaitable[FrameStream]]
    """Opens a link of use "raft". Raises LinkEnded or Unreachable."""
    disk: Callable[[], DiskHeld]
    """Returns this node's log position."""
    objection: Callable[[Run, DiskHeld], str]
    """Returns why a peer's disk cannot be trusted, or ""."""
    heard: Callable[[Run, Message], None]
    refused: Callable[[NodeId], None]
    """Called when the peer's host refuses the connection."""
    judged: Callable[[NodeId, str], None]
    """Called with the peer's reason for rejecting this node's disk, or ""."""
    snapshot: Callable[[Run, SnapshotOffer, bytes], Awaitable[bool]]
    """Installs a complete snapshot, and returns whether it was readable."""
    shared_with: Callable[[NodeId], SharedEntry | None] = lambda node: None
    check_own: Callable[[SharedEntry | None], str] = lambda entry: ""
    """Returns ROLLED_BACK if the peer's entry proves that of this node's disk, or ""."""
    checked: Callable[[Run, bool], None] = lambda run, has_passed: None
    """Called when a peer has checked its own log, with whether it still has one."""


@dataclass(slots=True, eq=False)
class _Outbound:
    """The outbound state for one peer."""

    stream: FrameStream | None = None
    """Set while connected."""
    outbox: deque[Message] = field(default_factory=lambda: deque(maxlen=OUTBOX_MAX))
    news: trio.Event = field(default_factory=trio.Event)
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)


class RaftLinks:
    """The Raft transport. Call `run` once; `send` never blocks."""

    def __init__(self, callbacks: RaftLinkCallbacks) -> None:
        self._callbacks = callbacks
        self._lines: dict[NodeId, _Outbound] = {}
        self._kept: frozenset[NodeId] = frozenset()
        self._nursery: trio.Nursery | None = None
        self._served: set[trio.CancelScope] = set()

    def keep(self, nodes: Collection[NodeId]) -> None:
        """Keep links open to exactly these nodes."""
        self._kept = frozenset(nodes)
        for node, line in list(self._lines.items()):
            if node not in self._kept:
                line.scope.cancel()
        for node in self._kept:
            self._line(node)

    def drop(self) -> None:
        """Close all links, so that further messages need a new greeting."""
        lines = self._lines
        self._lines = {}
        for line in lines.values():
            line.scope.cancel()
        for scope in self._served:
            scope.cancel()

    def send(self, node: NodeId, message: Message) -> None:
        """Send a message, or drop it if the node is unreachable."""
        line = self._line(node)
        if line is not None and not self._send_nowait(line, message):
            line.outbox.append(message)
            line.news.set()

    def _send_nowait(self, line: _Outbound, message: Message) -> bool:
        """Try to write directly to the socket, which avoids a task switch."""
        if line.stream is None or line.outbox:
            return False
        try:
            is_sent = line.stream.send_nowait(RaftBatch(messages=(message,)))
        except LinkEnded, EncodeError:
            return False  # the link's task hits the same error and handles it
        if line.stream.has_unsent:
            line.news.set()
        return is_sent

    def _line(self, node: NodeId) -> _Outbound | None:
        line = self._lines.get(node)
        if line is None and self._nursery is not None:
            line = self._lines[node] = _Outbound()
            self._nursery.start_soon(self._serve_outbound, node, line)
        return line

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run until cancelled."""
        async with trio.open_nursery() as self._nursery:
            try:
                task_status.started()
                await trio.sleep_forever()
            finally:
                self._nursery = None  # the nursery closes before this task resumes after it

    # --- outbound ---

    async def _serve_outbound(self, node: NodeId, line: _Outbound) -> None:
        try:
            with line.scope:
                delay = DELAY_MIN
                while node in self._kept or line.outbox:
                    was_connected = await self._link(node, line)
                    # Queued messages are stale by now.
                    line.outbox.clear()
                    delay = DELAY_MIN if was_connected else min(delay * 2, DELAY_MAX)
                    if not was_connected:
                        await trio.sleep(delay)
        finally:
            if self._lines.get(node) is line:
                del self._lines[node]

    async def _link(self, node: NodeId, line: _Outbound) -> bool:
        """Open one link and write to it until it closes. Return whether it was established."""
        try:
            stream = await self._greeted(node)
        except Unreachable as error:
            if isinstance(error, LinkEnded) and error.why == "refused":
                self._callbacks.refused(node)
            log.debug("voters.not_linked", node=node, reason=error.message)
            return False
        if stream is None:
            return False
        stream.set_write_timeout(WRITE_TIMEOUT_SECONDS)
        line.stream = stream
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._wait_for_end, stream, nursery.cancel_scope)
                await self._write(node, line, stream)
                nursery.cancel_scope.cancel()
        except* LinkEnded:
            pass
        finally:
            line.stream = None
            stream.close()
        return True

    def _greeting(self, node: NodeId, objection: str = "") -> LogGreeting:
        return LogGreeting(disk=self._callbacks.disk(), objection=objection, shared=self._callbacks.shared_with(node))

    async def _greeted(self, node: NodeId) -> FrameStream | None:
        stream = await self._callbacks.open_stream(node)
        try:
            with trio.move_on_after(GREETING_SECONDS):
                await stream.send_frame(self._greeting(node))
                answer = await stream.receive_frame()
                if isinstance(answer, LogGreeting) and stream.hello is not None:
                    is_rolled_back = answer.objection == ROLLED_BACK
                    self._callbacks.checked(stream.hello.run, not is_rolled_back and answer.disk.generation > 0)
                    if is_rolled_back or self._callbacks.check_own(answer.shared):
                        stream.close()
                        return None
                    # that node will exit, and its rejection would never be cleared
                    if not answer.disk.is_needless_beside(self._callbacks.disk()):
                        self._callbacks.judged(node, answer.objection)
                    theirs = self._callbacks.objection(stream.hello.run, answer.disk)
                    if not answer.objection and not theirs:
                        return stream
                    if theirs:
                        log.warning("voters.disk_not_trusted", node=node, reason=theirs)
                    await trio.sleep(REJECTED_RETRY_SECONDS)
        except BaseException:
            stream.close()
            raise
        stream.close()
        return None

    async def _wait_for_end(self, stream: FrameStream, scope: trio.CancelScope) -> None:
        """Cancel `scope` when the link closes. The peer sends nothing else on it."""
        try:
            await stream.receive_frame()
        except LinkEnded:
            pass
        scope.cancel()

    async def _write(self, node: NodeId, line: _Outbound, stream: FrameStream) -> None:
        while True:
            await stream.flush()
            while line.outbox:
                try:
                    await stream.send_frame(RaftBatch(messages=_next_batch(line.outbox)))
                except EncodeError as error:
                    log.error("voters.message_not_sent", node=node, reason=str(error))
            line.news = trio.Event()
            with trio.move_on_after(math.inf if node in self._kept else IDLE_SECONDS):
                await line.news.wait()
                continue
            return

    async def send_snapshot(self, node: NodeId, header: SnapshotOffer, blob: bytes) -> bool:
        """Send a snapshot on a separate link, so that heartbeats continue. Return whether the peer installed it."""
        try:
            stream = await self._greeted(node)
        except Unreachable as error:
            log.warning("snapshot.not_sent", node=node, reason=error.message)
            return False
        if stream is None:
            return False
        try:
            await stream.send_frame(header)
            for start in range(0, len(blob), PART_BYTES):
                await stream.send_frame(SnapshotPart(data=blob[start : start + PART_BYTES]))
            with trio.move_on_after(PART_SECONDS):
                return isinstance(await stream.receive_frame(), SnapshotTaken)
        except LinkEnded as error:
            log.warning("snapshot.not_sent", node=node, reason=error.message)
        finally:
            stream.close()
        return False

    # --- inbound ---

    async def serve(self, run: Run, stream: FrameStream) -> None:
        """Serve an inbound link until it closes. Raises LinkEnded."""
        with trio.CancelScope() as scope:
            self._served.add(scope)
            try:
                await self._serve(run, stream)
            finally:
                self._served.discard(scope)

    async def _serve(self, run: Run, stream: FrameStream) -> None:
        with trio.move_on_after(GREETING_SECONDS) as timeout:
            greeting = await stream.receive_frame()
        if timeout.cancelled_caught or not isinstance(greeting, LogGreeting):
            return
        objection = self._callbacks.check_own(greeting.shared) or self._callbacks.objection(run, greeting.disk)
        await stream.send_frame(self._greeting(run.node, objection))
        if objection:
            log.warning("voters.disk_not_trusted", node=run.node, reason=objection)
            await stream.aclose(Goodbye(code="refused", message=objection))
            return
        while True:
            frame = await stream.receive_frame()
            match frame:
                case RaftBatch(messages=messages):
                    for message in messages:
                        self._callbacks.heard(run, message)
                case SnapshotOffer():
                    if await self._receive_snapshot(run, stream, frame):
                        await stream.send_frame(SnapshotTaken())
                    return
                case _:
                    return

    async def _receive_snapshot(self, run: Run, stream: FrameStream, header: SnapshotOffer) -> bool:
        if not 0 < header.size <= SNAPSHOT_BYTES_MAX:
            log.warning("snapshot.refused", node=run.node, size=header.size)
            return False
        blob = bytearray()
        while len(blob) < header.size:
            with trio.move_on_after(PART_SECONDS) as timeout:
                part = await stream.receive_frame()
            if timeout.cancelled_caught or not isinstance(part, SnapshotPart) or not part.data:
                return False
            blob += part.data
        return len(blob) == header.size and await self._callbacks.snapshot(run, header, bytes(blob))


def _next_batch(outbox: deque[Message]) -> tuple[Message, ...]:
    """Dequeue the messages that fit in one frame, at least one."""
    taken: list[Message] = []
    size = 0
    while outbox:
        size += sum(entry.size for entry in getattr(outbox[0], "entries", ()))
        if taken and size > FRAME_ENTRIES_BYTES:
            break
        taken.append(outbox.popleft())
    return tuple(taken)
