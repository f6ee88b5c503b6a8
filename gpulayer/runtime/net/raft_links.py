"""What the members of the log say to one another: one link a direction, apart from all else that nodes have to say.

Whoever has something to say opens the link; both ends first tell what their disks held of the log, and one that holds
less than its node has promised is not heard (core/consensus/rollback_guard.py). Messages may be lost, as consensus
allows. The end of a link is looked at at once: a host that refuses the next one has no daemon any more, which is told
in milliseconds.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass, field

import structlog
import trio
from msgspec import Struct

from gpulayer.core.consensus.messages import Message
from gpulayer.core.consensus.rollback_guard import DiskHeld
from gpulayer.model.errors import Unreachable
from gpulayer.model.ids import NodeId
from gpulayer.model.member import Run
from gpulayer.runtime.net.frame_stream import FrameStream, LinkEnded
from gpulayer.wire.codec import EncodeError
from gpulayer.wire.peer.messages import Goodbye, LogGreeting, Said, SnapshotPart, SnapshotTaken, SnapshotTold

log = structlog.get_logger()

# More than a follower is ever sent without an answer (64 messages) and the heartbeats of some seconds.
OUTBOX_MAX = 256
# One frame takes as much of the entries, so that a heartbeat never waits behind more than some milliseconds of writing.
FRAME_ENTRIES_BYTES = 512 * 1024
# After a link that ended: the next one at once, and then with these pauses.
DELAY_MIN, DELAY_MAX = 0.05, 1.0
GREETING_SECONDS = 3.0
# What is not taken for so long is old, and a new link is the sooner way to say more: after a network that was cut for
# some seconds TCP would wait as long again before it tries.
UNTAKEN_SECONDS = 1.5
# A link to a node that is no member, after the last word to it.
IDLE_SECONDS = 10.0
# The objections of the other end do not go away within a second.
OBJECTED_SECONDS = 2.0
PART_BYTES = 256 * 1024
SNAPSHOT_BYTES_MAX = 1024 * 1024 * 1024
# For one part of a snapshot: a disk or a network that takes longer is none to lead with.
PART_SECONDS = 30.0


class Outside(Struct, frozen=True, kw_only=True):
    """What these links ask of the log that they are for. None of it waits but `snapshot`."""

    open_stream: Callable[[NodeId], Awaitable[FrameStream]]
    """A link of use "raft". LinkEnded, Unreachable."""
    disk: Callable[[], DiskHeld]
    """Of this node."""
    objection: Callable[[Run, DiskHeld], str]
    """Why another one's disk is not to be trusted; empty: it is."""
    heard: Callable[[Run, Message], None]
    refused: Callable[[NodeId], None]
    """Its host says that nobody listens there."""
    judged: Callable[[NodeId, str], None]
    """What that node objects to in this one's disk; empty: nothing."""
    snapshot: Callable[[Run, SnapshotTold, bytes], Awaitable[bool]]
    """A whole one has come; whether it could be read."""


@dataclass(slots=True, eq=False)
class _Line:
    """To one other node."""

    stream: FrameStream | None = None
    """While it stands."""
    outbox: deque[Message] = field(default_factory=lambda: deque(maxlen=OUTBOX_MAX))
    news: trio.Event = field(default_factory=trio.Event)
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)


class VoterLinks:
    """`run` it once; `send` never waits."""

    def __init__(self, outside: Outside) -> None:
        self._outside = outside
        self._lines: dict[NodeId, _Line] = {}
        self._kept: frozenset[NodeId] = frozenset()
        self._nursery: trio.Nursery | None = None
        self._served: set[trio.CancelScope] = set()

    def keep(self, nodes: Collection[NodeId]) -> None:
        """Links to these stand all the time, and no others."""
        self._kept = frozenset(nodes)
        for node, line in list(self._lines.items()):
            if node not in self._kept:
                line.scope.cancel()
        for node in self._kept:
            self._line(node)

    def drop(self) -> None:
        """Ends all that stand. Whoever speaks to whom after that greets anew."""
        lines, self._lines = self._lines, {}
        for line in lines.values():
            line.scope.cancel()
        for scope in self._served:
            scope.cancel()

    def send(self, node: NodeId, message: Message) -> None:
        """Dropped where there is no way."""
        line = self._line(node)
        if line is not None and not self._send_at_once(line, message):
            line.outbox.append(message)
            line.news.set()

    def _send_at_once(self, line: _Line, message: Message) -> bool:
        """Mostly the socket has room, and no other task has to have its turn first."""
        if line.stream is None or line.outbox:
            return False
        try:
            is_sent = line.stream.send_at_once(Said(messages=(message,)))
        except (LinkEnded, EncodeError):
            return False  # the task of the link finds the same, and says so
        if line.stream.has_unsent:
            line.news.set()
        return is_sent

    def _line(self, node: NodeId) -> _Line | None:
        line = self._lines.get(node)
        if line is None and self._nursery is not None:
            line = self._lines[node] = _Line()
            self._nursery.start_soon(self._serve_line, node, line)
        return line

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """For good."""
        try:
            async with trio.open_nursery() as self._nursery:
                task_status.started()
                await trio.sleep_forever()
        finally:
            self._nursery = None

    # --- what we say ------------------------------------------------------------------------------------------------

    async def _serve_line(self, node: NodeId, line: _Line) -> None:
        try:
            with line.scope:
                delay = DELAY_MIN
                while node in self._kept or line.outbox:
                    stood = await self._link(node, line)
                    # What was said to nobody is old by now.
                    line.outbox.clear()
                    delay = DELAY_MIN if stood else min(delay * 2, DELAY_MAX)
                    if not stood:
                        await trio.sleep(delay)
        finally:
            if self._lines.get(node) is line:
                del self._lines[node]

    async def _link(self, node: NodeId, line: _Line) -> bool:
        """One link, from its opening to its end; whether it stood."""
        try:
            stream = await self._greeted(node)
        except Unreachable as error:
            if isinstance(error, LinkEnded) and error.why == "refused":
                self._outside.refused(node)
            log.debug("voters.not_linked", node=node, reason=error.message)
            return False
        if stream is None:
            return False
        stream.give_up_after(UNTAKEN_SECONDS)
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

    async def _greeted(self, node: NodeId) -> FrameStream | None:
        stream = await self._outside.open_stream(node)
        try:
            with trio.move_on_after(GREETING_SECONDS):
                await stream.send_frame(LogGreeting(disk=self._outside.disk()))
                answer = await stream.receive_frame()
                if isinstance(answer, LogGreeting) and stream.hello is not None:
                    if not answer.disk.is_needless_beside(self._outside.disk()):  # it ends, its word would stay
                        self._outside.judged(node, answer.objection)
                    theirs = self._outside.objection(stream.hello.run, answer.disk)
                    if not answer.objection and not theirs:
                        return stream
                    if theirs:
                        log.warning("voters.disk_not_trusted", node=node, reason=theirs)
                    await trio.sleep(OBJECTED_SECONDS)
        except BaseException:
            stream.close()
            raise
        stream.close()
        return None

    async def _wait_for_end(self, stream: FrameStream, scope: trio.CancelScope) -> None:
        """Nothing comes on it but its end."""
        try:
            await stream.receive_frame()
        except LinkEnded:
            pass
        scope.cancel()

    async def _write(self, node: NodeId, line: _Line, stream: FrameStream) -> None:
        while True:
            await stream.flush()
            while line.outbox:
                try:
                    await stream.send_frame(Said(messages=_taken(line.outbox)))
                except EncodeError as error:
                    log.error("voters.message_not_sent", node=node, reason=str(error))
            line.news = trio.Event()
            with trio.move_on_after(math.inf if node in self._kept else IDLE_SECONDS):
                await line.news.wait()
                continue
            return

    async def send_snapshot(self, node: NodeId, told: SnapshotTold, blob: bytes) -> bool:
        """On a link of its own, beside the heartbeats. Whether the other end has it all."""
        try:
            stream = await self._greeted(node)
        except Unreachable as error:
            log.warning("snapshot.not_sent", node=node, reason=error.message)
            return False
        if stream is None:
            return False
        try:
            await stream.send_frame(told)
            for start in range(0, len(blob), PART_BYTES):
                await stream.send_frame(SnapshotPart(data=blob[start : start + PART_BYTES]))
            with trio.move_on_after(PART_SECONDS):
                return isinstance(await stream.receive_frame(), SnapshotTaken)
        except LinkEnded as error:
            log.warning("snapshot.not_sent", node=node, reason=error.message)
        finally:
            stream.close()
        return False

    # --- what others say ----------------------------------------------------------------------------------------------

    async def serve(self, run: Run, stream: FrameStream) -> None:
        """A link that another node has opened, until its end. LinkEnded."""
        with trio.CancelScope() as scope:
            self._served.add(scope)
            try:
                await self._serve(run, stream)
            finally:
                self._served.discard(scope)

    async def _serve(self, run: Run, stream: FrameStream) -> None:
        with trio.move_on_after(GREETING_SECONDS) as patience:
            greeting = await stream.receive_frame()
        if patience.cancelled_caught or not isinstance(greeting, LogGreeting):
            return
        objection = self._outside.objection(run, greeting.disk)
        await stream.send_frame(LogGreeting(disk=self._outside.disk(), objection=objection))
        if objection:
            log.warning("voters.disk_not_trusted", node=run.node, reason=objection)
            await stream.aclose(Goodbye(code="refused", message=objection))
            return
        while True:
            frame = await stream.receive_frame()
            match frame:
                case Said(messages=messages):
                    for message in messages:
                        self._outside.heard(run, message)
                case SnapshotTold():
                    if await self._receive_snapshot(run, stream, frame):
                        await stream.send_frame(SnapshotTaken())
                    return
                case _:
                    return

    async def _receive_snapshot(self, run: Run, stream: FrameStream, told: SnapshotTold) -> bool:
        if not 0 < told.size <= SNAPSHOT_BYTES_MAX:
            log.warning("snapshot.refused", node=run.node, size=told.size)
            return False
        blob = bytearray()
        while len(blob) < told.size:
            with trio.move_on_after(PART_SECONDS) as patience:
                part = await stream.receive_frame()
            if patience.cancelled_caught or not isinstance(part, SnapshotPart) or not part.data:
                return False
            blob += part.data
        return len(blob) == told.size and await self._outside.snapshot(run, told, bytes(blob))


def _taken(outbox: deque[Message]) -> tuple[Message, ...]:
    """As many as one frame has room for, one at least."""
    taken: list[Message] = []
    size = 0
    while outbox:
        size += sum(entry.size for entry in getattr(outbox[0], "entries", ()))
        if taken and size > FRAME_ENTRIES_BYTES:
            break
        taken.append(outbox.popleft())
    return tuple(taken)
