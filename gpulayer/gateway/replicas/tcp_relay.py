"""Take a plain TCP connection to a replica of a service, as a call. stream.py then relays it."""

import socket
from collections.abc import Callable

from gpulayer.core.gateway.traffic import TCP
from gpulayer.gateway.connection import Connection, has_final_write, reset_on_close
from gpulayer.gateway.http.replies import Refusal
from gpulayer.gateway.loop import Loop
from gpulayer.gateway.replicas.service import Call
from gpulayer.gateway.replicas.stream import StreamEnd
from gpulayer.gateway.replicas.tunnel import ToReplica, dial_target
from gpulayer.gateway.replicas.upstream import Pool


class Relay(Call):
    """`Service.begin` starts it. It is among `connections` until both of its sockets are closed."""

    __slots__ = ("_client", "_connections", "_on_lost_write", "_opening", "may_use_tunnel")
    is_stream = True

    def __init__(
        self,
        loop: Loop,
        sock: socket.socket,
        connections: set[Connection],
        on_lost_write: Callable[[str], None] = lambda _: None,
    ) -> None:
        """`on_lost_write` gets the cause of a refusal that the client may not notice, as it has ended its half."""
        super().__init__()
        self.may_use_tunnel = True
        self._client = StreamEnd(loop, sock, self._review)
        self._opening: _Opening | None = None
        self._on_lost_write = on_lost_write
        self._connections = connections
        connections.add(self._client)

    def send_to(self, pool: Pool) -> None:
        if pool.target.tunnel is not None and not self.may_use_tunnel:
            self.refuse(Refusal(503, "no_ready_replica", "its replica has moved to another node"))
            return
        self._opening = _Opening(self._client.loop, pool, self._opened)

    def _opened(self, sock: socket.socket | None) -> None:
        self._opening = None
        if self.service is None or self.pool is None:
            return
        if sock is None:
            self.service.retry(self, self.pool)
        else:
            self.service.succeeded(self.pool)
            self._client.join(StreamEnd(self._client.loop, sock, self._review))

    def refuse(self, refusal: Refusal) -> None:
        assert self.service is not None
        self.service.traffic.failures["gateway"] += 1
        client = self._client
        # A client that is closed here was gone long ago, and is held only for its write.
        if client.other is None and (client.is_closed or has_final_write(client.sock, client.early)):
            self._on_lost_write(refusal.message)
        self._end()

    def heard_at(self) -> float:
        replica = self._client.other
        return 0.0 if replica is None else replica.received_at

    def is_idle_stream(self) -> bool:
        client, replica = self._client, self._client.other
        if replica is None or client.is_sending() or replica.is_sending():
            return False
        # A client that has sent last may be waiting for a long query.
        return not client.received_at or client.received_at < replica.received_at

    def close_socket(self) -> None:
        self._end()

    def _review(self) -> None:
        if self.service is None:
            return
        client, replica = self._client, self._client.other
        if replica is not None:
            is_over = client.is_closed and replica.is_closed
        elif client.has_ended and client.early:
            is_over = False  # its write is complete, and waits for a replica even if the client is gone
        else:
            # A held client that closes without a byte has left, as a port scanner does.
            is_over = client.is_closed or self in self.service.held
        if is_over:
            self._end()

    def _end(self) -> None:
        assert self.service is not None
        replica = self._client.other
        self.service.traffic.by_status[TCP] += 1
        self.service.end(self, is_complete=replica is not None)
        self._connections.discard(self._client)
        if self._opening is not None:
            self._opening.close()
        # The replica's end goes first, or it would still try to deliver what the client has sent.
        if replica is not None:
            replica.close()
        self._client.close()


class _Opening(ToReplica):
    """A stream's connection until it is open. `report` then gets its socket, or None if it has failed."""

    __slots__ = ("_report",)

    def __init__(self, loop: Loop, pool: Pool, report: Callable[[socket.socket | None], None]) -> None:
        super().__init__(loop, dial_target(pool.target), pool.target.tunnel, pool.peer_tls)
        reset_on_close(self.sock)
        self.is_stream = True
        self._report = report

    def opened(self) -> None:
        self.detach()

    def closed(self) -> None:
        self._report(self.sock if self.is_open else None)
