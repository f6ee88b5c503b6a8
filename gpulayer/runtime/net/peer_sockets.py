"""Bind the peer port: one TCP and one UDP socket per address, all with the same port number.

The daemon binds them first, so that a port conflict fails the start before anything else runs.
"""

import socket
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager

from msgspec import Struct

from gpulayer.model.errors import Refused
from gpulayer.runtime.net.gossip_socket import DatagramSockets, bind_datagrams
from gpulayer.runtime.net.tcp_listener import listen_tcp

BACKLOG = 256
# With port 0, the kernel picks a free UDP port, whose TCP twin may be taken.
TRIES_MAX = 32


class PeerSockets(Struct, frozen=True, kw_only=True):
    links: tuple[socket.socket, ...]
    """Listening sockets; connections queue until PeerLinks.run starts."""
    datagrams: DatagramSockets
    port: int


@contextmanager
def bind_peer_sockets(hosts: Sequence[str], port: int) -> Iterator[PeerSockets]:
    """Bind `hosts`, at most one IP address per family, on `port` (0 for any free port). Closes them on exit.

    Raises Refused (`port_taken`) if the port is in use, and GpulayerError for other failures.
    """
    with ExitStack() as bound:
        for last in reversed(range(TRIES_MAX)):
            try:
                sockets = _bind_all(bound, hosts, port)
                break
            except Refused:
                bound.close()
                if port != 0 or not last:
                    raise
        yield sockets


def _bind_all(bound: ExitStack, hosts: Sequence[str], port: int) -> PeerSockets:
    datagrams = bound.enter_context(bind_datagrams(hosts, port))
    links = []
    for host in hosts:
        # bind_datagrams has already dealt with unsupported families.
        if (socket.AF_INET6 if ":" in host else socket.AF_INET) in datagrams.by_family:
            listener = listen_tcp(host, datagrams.port, BACKLOG, flag="--peer-port", v6_only=True)
            links.append(bound.enter_context(listener))
    return PeerSockets(links=tuple(links), datagrams=datagrams, port=datagrams.port)
