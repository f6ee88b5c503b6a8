"""Ask another gateway to choose a replica, and tell it when each request has ended. chooser.py is the other side.

The chooser is only an optimization. Every question is answered within ANSWER_SECONDS, if need be with "no choice".
"""

import itertools
import socket
import ssl
from collections.abc import Callable

import msgspec
from msgspec import Struct

from gpulayer.core.gateway.balancer import Lease, RoutingHints
from gpulayer.gateway.connection import Connection, dial
from gpulayer.gateway.loop import Loop
from gpulayer.model.ids import JobId
from gpulayer.model.nodes.address import Address
from gpulayer.wire import gateway as wire

ANSWER_SECONDS = 0.05
PING_SECONDS = 1.0
SILENCE_SECONDS = 5.0
UNUSED_SECONDS = 60.0
REDIAL_SECONDS = 2.0
UNSENT_BYTES_MAX = 4 * 2**20

Answer = Callable[[str | None, int], None]
# Shared by all links, so that the ticket of a closed link means nothing on its successor.
_TICKETS = itertools.count(1)


class BatchingConnection(Connection):
    """Sends the messages of one loop iteration together."""

    __slots__ = ("_batch",)

    def __init__(self, loop: Loop, sock: socket.socket, *, is_connecting: bool = False) -> None:
        super().__init__(loop, sock, is_connecting=is_connecting)
        self._batch: list[bytes] = []

    def send(self, message: Struct) -> None:
        if not self._batch:
            self.loop.deferred.append(self._send_batch)
        self._batch.append(wire.frame(message))

    def _send_batch(self) -> None:
        data = b"".join(self._batch)
        self._batch.clear()
        if len(self.unsent) > UNSENT_BYTES_MAX:
            self.close()
        elif not self.is_closed:
            self.write(data)


class Dialer:
    """Opens links, and avoids a chooser for a moment after its link has closed."""

    def __init__(self, loop: Loop) -> None:
        self.context: ssl.SSLContext | None = None
        self._loop = loop
        self._avoided: set[Address] = set()

    def connect(self, chooser: Address, job: JobId, on_closed: Callable[[], None]) -> ChooserLink | None:
        if self.context is None or chooser in self._avoided:
            return None
        try:
            sock = dial(chooser.host, chooser.port)
        except OSError:
            self._avoid(chooser)
            return None

        def closed() -> None:
            self._avoid(chooser)
            on_closed()

        return ChooserLink(self._loop, sock, self.context, job, closed)

    def _avoid(self, chooser: Address) -> None:
        self._avoided.add(chooser)
        self._loop.later(REDIAL_SECONDS, lambda: self._avoided.discard(chooser))


class ChooserLink(BatchingConnection):
    __slots__ = (
        *("_context", "_has_timer", "_last_seen_at", "_on_closed", "_open_tickets", "_pending", "_reader"),
        *("_used_at", "is_responsive"),
    )

    def __init__(
        self, loop: Loop, sock: socket.socket, context: ssl.SSLContext, job: JobId, on_closed: Callable[[], None]
    ) -> None:
        """`on_closed` is called before the open questions are answered."""
        super().__init__(loop, sock, is_connecting=True)
        self.is_responsive = True
        """False from a late answer until the next message."""
        self._context = context
        self._on_closed = on_closed
        self._reader = wire.FrameReader(wire.FromChooser)
        self._pending: dict[int, tuple[float, Answer]] = {}
        self._open_tickets: set[int] = set()
        self._has_timer = False
        self._last_seen_at = self._used_at = loop.now
        self.send(wire.Open(job))

    def choose(self, hints: RoutingHints, excluded: frozenset[str], answer: Answer) -> int:
        """Ask for a replica and return the ticket. `answer` is called later, unless the ticket is released first."""
        ticket = self._new_ticket()
        self._pending[ticket] = self.loop.now + ANSWER_SECONDS, answer
        self.send(wire.Choose(ticket, hints, excluded))
        if not self._has_timer:
            self._has_timer = True
            self.loop.later(ANSWER_SECONDS, self._give_up)
        return ticket

    def placed(self, lease: Lease) -> int:
        ticket = self._new_ticket()
        self.send(wire.Placed(ticket, lease.key, lease.pending))
        return ticket

    def responding(self, ticket: int) -> None:
        self.send(wire.Responding(ticket))

    def released(self, ticket: int) -> None:
        self._open_tickets.discard(ticket)
        self._pending.pop(ticket, None)
        self.send(wire.Released(ticket))

    def _new_ticket(self) -> int:
        ticket = next(_TICKETS)
        self._open_tickets.add(ticket)
        self._used_at = self.loop.now
        return ticket

    def _give_up(self) -> None:
        while self._pending:
            ticket, (due_at, answer) = next(iter(self._pending.items()))
            if due_at > self.loop.now:
                self.loop.later(due_at - self.loop.now, self._give_up)
                return
            del self._pending[ticket]
            self.is_responsive = False
            answer(None, 0)
        self._has_timer = False

    def handle(self, events: int) -> None:
        if not isinstance(self.sock, ssl.SSLSocket):
            # The ssl module can wrap only a socket whose connection is established.
            if self.sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                return self.close()
            self.sock = self._context.wrap_socket(self.sock, do_handshake_on_connect=False)
        return super().handle(events)

    def opened(self) -> None:
        self.send(wire.Ping())
        self.deadline = self.loop.now + PING_SECONDS

    def received(self, data: bytes) -> None:
        self._last_seen_at = self.loop.now
        self.is_responsive = True
        try:
            for message in self._reader.feed(data):
                if isinstance(message, wire.Chosen) and (pending := self._pending.pop(message.ticket, None)):
                    pending[1](message.key, message.pending)
        except msgspec.DecodeError:
            self.close()

    def expire(self) -> None:
        now = self.loop.now
        is_unused = not self._open_tickets and now - self._used_at > UNUSED_SECONDS
        if not self.is_open or now - self._last_seen_at > SILENCE_SECONDS or is_unused:
            self.close()
        else:
            self.opened()

    def closed(self) -> None:
        self._on_closed()
        while self._pending:
            self._pending.pop(next(iter(self._pending)))[1](None, 0)
