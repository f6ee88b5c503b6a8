"""Relay other gateways' connections to this node's replicas. tunnel.py is the other side.

A peer names a run of a replica, and never a port. It has already checked the key, and it records the request.
"""

import math
import socket
from collections.abc import Mapping, Set
from contextlib import suppress
from select import EPOLLRDHUP

from gpulayer.gateway.connection import CONNECT_SECONDS, Connection, dial
from gpulayer.gateway.loop import Loop
from gpulayer.gateway.replicas.stream import StreamEnd
from gpulayer.model.jobs.replicas.replica import Endpoint
from gpulayer.wire import gateway as wire

# As many as one worker has clients.
TUNNELS_MAX = 10_000


class Tunnels:
    def __init__(self, loop: Loop) -> None:
        self.open: dict[Connection, str] = {}
        """The peer's connection of each tunnel, with its node."""
        self._loop = loop
        self._runs: Mapping[str, Endpoint] = {}

    def update(self, runs: Mapping[str, Endpoint], members: Set[str]) -> None:
        self._runs = runs
        for tunnel in [each for each, node in self.open.items() if node not in members]:
            tunnel.close()

    def accept(self, sock: socket.socket, node: str, asked: wire.Connect) -> None:
        """Take over the connection of a member of the cluster."""
        endpoint = self._runs.get(asked.run)
        to_replica = None
        if endpoint is not None and len(self.open) < TUNNELS_MAX:
            with suppress(OSError):
                to_replica = dial(endpoint.address, endpoint.port)
        if to_replica is None:
            sock.close()
        elif asked.ends_with_fin:
            self.open[_StreamToReplica(self._loop, to_replica, sock, self.open).peer] = node
        else:
            peer = (_EarlierStreamEnd if asked.is_stream else _PeerEnd)(self._loop, sock, self.open)
            peer.replica = _ReplicaEnd(self._loop, to_replica, peer)
            self.open[peer] = node


class _StreamToReplica(StreamEnd):
    """A tunnel for plain TCP."""

    __slots__ = ("_tunnels", "peer")

    def __init__(self, loop: Loop, sock: socket.socket, peer: socket.socket, tunnels: dict[Connection, str]) -> None:
        super().__init__(loop, sock, self._review, is_connecting=True)
        self.peer = StreamEnd(loop, peer, self._review)
        self._tunnels = tunnels

    def opened(self) -> None:
        self.deadline = math.inf
        self.peer.write(wire.CONNECTED_WITH_FIN)
        self.peer.join(self)

    def _review(self) -> None:
        if not self.is_open:
            self.close()
            self.peer.close()
        if self.is_closed and self.peer.is_closed:
            self._tunnels.pop(self.peer, None)


class _PeerEnd(Connection):
    """A tunnel for HTTP."""

    __slots__ = ("_tunnels", "is_unfinished", "replica")
    # A client that leaves must cancel its request, although the replica is not reading.
    EVENTS_WHILE_PAUSED = EPOLLRDHUP

    def __init__(self, loop: Loop, sock: socket.socket, tunnels: dict[Connection, str]) -> None:
        super().__init__(loop, sock, has_handshake=False)
        self.deadline = loop.now + CONNECT_SECONDS
        self.replica: _ReplicaEnd | None = None
        self.is_unfinished = False
        """The connection to the replica was open, and has not ended in good order."""
        self._tunnels = tunnels

    def received(self, data: bytes) -> None:
        assert self.replica is not None
        self.replica.write(data)
        if self.replica.unsent:
            self.pause()

    def drained(self) -> None:
        assert self.replica is not None
        self.replica.resume()

    def shut_down(self) -> None:
        if not self.is_unfinished:
            super().shut_down()
            return
        # Without close_notify. A reset could destroy a response that the replica has completed.
        with suppress(OSError):
            self.sock.shutdown(socket.SHUT_WR)

    def closed(self) -> None:
        del self._tunnels[self]
        if self.replica is not None:
            self.replica.close()


class _EarlierStreamEnd(_PeerEnd):
    """A tunnel for plain TCP from a gateway that is not upgraded yet, and whose clean end is a close_notify."""

    __slots__ = ()
    EVENTS_WHILE_PAUSED = 0

    def ended(self) -> None:
        # While it is paused, only a hang-up is read.
        if self._is_paused or self.replica is None or not self.replica.is_open:
            self.close()
        else:
            self.pause()
            self.replica.shut_down()


class _ReplicaEnd(Connection):
    __slots__ = ("_peer",)

    def __init__(self, loop: Loop, sock: socket.socket, peer: _PeerEnd) -> None:
        super().__init__(loop, sock, is_connecting=True)
        self._peer = peer

    def opened(self) -> None:
        self.deadline = self._peer.deadline = math.inf
        self._peer.is_unfinished = True
        self._peer.write(wire.CONNECTED)

    def received(self, data: bytes) -> None:
        self._peer.write(data)
        if self._peer.unsent:
            self.pause()

    def drained(self) -> None:
        self._peer.resume()

    def ended(self) -> None:
        self._peer.is_unfinished = False
        self.close()

    def closed(self) -> None:
        self._peer.finish()
