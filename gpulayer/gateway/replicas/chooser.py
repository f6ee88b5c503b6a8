"""Choose replicas for other gateways, so that one balancer sees all requests of a service.

Only a node's first worker does this. A peer must have the certificate of a member of the cluster. It may also turn its
connection into a tunnel (tunnel_server.py).
"""

import socket
import ssl
from collections.abc import Callable
from typing import Any

import msgspec

from gpulayer.core.gateway.balancer import Balancer, Lease
from gpulayer.gateway.loop import Loop
from gpulayer.gateway.replicas.chooser_link import SILENCE_SECONDS, BatchingConnection
from gpulayer.gateway.replicas.tunnel import node_of_peer
from gpulayer.gateway.replicas.tunnel_server import Tunnels
from gpulayer.model.ids import JobId
from gpulayer.wire import gateway as wire

LINKS_MAX = 4096
# Twice the connections of one worker.
TICKETS_MAX = 20_000


class Chooser:
    def __init__(self, loop: Loop, balancer_of: Callable[[JobId], Balancer | None]) -> None:
        self.context: ssl.SSLContext | None = None
        self.links: set[_Link] = set()
        self.balancer_of = balancer_of
        self.members: frozenset[str] = frozenset()
        self.tunnels = Tunnels(loop)
        self._loop = loop

    def update(self, routes: wire.Routes) -> None:
        # Routes without services name no members, but the last service may still be finishing its requests.
        self.members = routes.members or self.members
        self.tunnels.update(routes.own_runs, self.members)

    def accept(self, sock: socket.socket, _address: Any) -> None:
        try:
            if self.context is not None and len(self.links) < LINKS_MAX:
                sock = self.context.wrap_socket(sock, server_side=True, do_handshake_on_connect=False)
                self.links.add(_Link(self._loop, sock, self))
                return
        except OSError:
            pass  # the peer has already disconnected
        sock.close()


class _Link(BatchingConnection):
    """One gateway worker's requests for one service. Closing it releases them all."""

    __slots__ = ("_balancer", "_chooser", "_job", "_leases", "_node", "_reader")

    def __init__(self, loop: Loop, sock: socket.socket, chooser: Chooser) -> None:
        super().__init__(loop, sock)
        self.deadline = loop.now + SILENCE_SECONDS
        self._chooser = chooser
        self._reader = wire.FrameReader(wire.ToChooser)
        self._job: JobId | None = None
        self._balancer: Balancer | None = None
        self._leases: dict[int, Lease] = {}
        self._node = ""

    def opened(self) -> None:
        self._node = node_of_peer(self.sock)

    def received(self, data: bytes) -> None:
        if self._node not in self._chooser.members:
            return self.close()
        self.deadline = self.loop.now + SILENCE_SECONDS
        try:
            for message in self._reader.feed(data):
                if isinstance(message, wire.Connect) and self._job is None:
                    return self._chooser.tunnels.accept(self.detach(), self._node, message)
                if isinstance(message, wire.Open) and self._job is None:
                    self._job, self._balancer = message.job, self._chooser.balancer_of(message.job)
                balancer = self._balancer
                # After a change of policy the service has a new balancer, and the peer must report its requests again.
                is_current = self._job is not None and balancer is self._chooser.balancer_of(self._job)
                if balancer is None or not is_current or len(self._leases) > TICKETS_MAX:
                    return self.close()
                self._handle(message, balancer)
        except msgspec.DecodeError:
            self.close()
        return None

    def _handle(self, message: wire.ToChooser, balancer: Balancer) -> None:
        leases = self._leases
        match message:
            case wire.Choose() if message.ticket not in leases:
                lease = balancer.choose(message.hints, message.excluded)
                if lease is None:
                    self.send(wire.Chosen(message.ticket, None, 0))
                else:
                    leases[message.ticket] = lease
                    self.send(wire.Chosen(message.ticket, lease.key, lease.pending))
            case wire.Released() if message.ticket in leases:
                balancer.release(leases.pop(message.ticket))
            case wire.Responding() if message.ticket in leases:
                balancer.first_byte(leases[message.ticket])
            case wire.Placed() if message.ticket not in leases:
                leases[message.ticket] = balancer.assign(message.key, message.pending)
            case wire.Ping():
                self.send(message)

    def closed(self) -> None:
        self._chooser.links.discard(self)
        while self._leases and self._balancer is not None:
            self._balancer.release(self._leases.popitem()[1])
