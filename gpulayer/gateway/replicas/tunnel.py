"""Reach a closed replica through the gateway of its node. tunnel_server.py is the other side.

    this gateway ── mutual TLS, then Connect ──> that gateway ── TCP ──> the replica
                 <──────── CONNECTED ───────────

A tunnel carries one connection. It counts as open only once the replica has accepted, so a failure before that has
sent nothing, and the request may go to another replica.
"""

import errno
import socket
import ssl
from typing import Any

from gpulayer.gateway.connection import Connection, dial
from gpulayer.gateway.loop import Loop
from gpulayer.model.serving.gateway import Target, Tunnel
from gpulayer.wire import gateway as wire


def node_of_peer(sock: socket.socket) -> str:
    """Return the node's id in a peer's verified certificate, or nothing if it has none."""
    assert isinstance(sock, ssl.SSLSocket)
    names: Any = (sock.getpeercert() or {}).get("subjectAltName", ())
    uris = [name for kind, name in names if kind == "URI" and name.startswith("gpulayer://")]
    return str(uris[0].rpartition("/")[2]) if len(uris) == 1 else ""


def dial_target(target: Target) -> socket.socket:
    """Begin to connect to a replica, or to its gateway. Raises OSError."""
    return dial(*target.first_hop)


class _EndingWithFin(ssl.SSLSocket):
    """OpenSSL must not see a bare FIN. It would take that for an attack, and send nothing more."""

    def recv(self, buflen: int = 1024, flags: int = 0) -> bytes:
        return socket.socket.recv(self, 1, socket.MSG_PEEK) and self.read(buflen)


class ToReplica(Connection):
    """A connection from `dial_target`, which opens the target's tunnel if it has one."""

    __slots__ = ("_has_asked", "_tls", "is_stream", "tunnel")

    def __init__(self, loop: Loop, sock: socket.socket, tunnel: Tunnel | None, tls: ssl.SSLContext | None) -> None:
        super().__init__(loop, sock, is_connecting=True)
        self.tunnel = tunnel
        self.is_stream = False
        self._tls = tls
        self._has_asked = False

    def handshake(self) -> None:
        if self.tunnel is None:
            super().handshake()
            return
        if not self._has_asked:
            self._ask(self.tunnel)
        reply = self.sock.recv(len(wire.CONNECTED))
        if reply == wire.CONNECTED_WITH_FIN:
            self.sock.__class__ = _EndingWithFin
        elif reply != wire.CONNECTED:
            raise ConnectionRefusedError(errno.ECONNREFUSED, "its node's gateway has refused")

    def _ask(self, tunnel: Tunnel) -> None:
        if self._tls is None:
            raise OSError(errno.EPROTO, "this node's certificate is unusable")
        if not isinstance(self.sock, ssl.SSLSocket):
            # An end without close_notify is an error, so that a response which was cut does not look complete.
            self.sock = self._tls.wrap_socket(self.sock, do_handshake_on_connect=False, suppress_ragged_eofs=False)
        super().handshake()
        if node_of_peer(self.sock) != tunnel.node:
            raise OSError(errno.EPROTO, "another node has its address")
        request = wire.Connect(tunnel.run, self.is_stream, ends_with_fin=self.is_stream)
        self.sock.send(wire.frame(request))  # a new socket's buffer has room
        self._has_asked = True
