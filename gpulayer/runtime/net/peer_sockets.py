"""Bind the peer port: one TCP and one UDP socket per address, all with the same port number.

The daemon binds them first, so that a port conflict fails the start before anything else runs.
"""

from __future__ import annotations

import errno
import os
import socket
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from msgspec import Struct

from gpulayer.model.errors import GpulayerError, Refused
from gpulayer.runtime.checks.listening_port import listening, owner_of
from gpulayer.runtime.net.gossip_socket import DatagramSockets, bind_datagrams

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
            links.append(bound.enter_context(_bind(host, datagrams.port)))
    return PeerSockets(links=tuple(links), datagrams=datagrams, port=datagrams.port)


def _bind(host: str, port: int) -> socket.socket:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    bound = socket.socket(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC)
    try:
        if family == socket.AF_INET6:
            bound.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        # Only permits an earlier daemon's TIME_WAIT connections; Linux still rejects a second listener.
        bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        bound.bind((host, port))
        bound.listen(BACKLOG)
    except OSError as error:
        bound.close()
        if error.errno != errno.EADDRINUSE:
            raise GpulayerError(
                f"cannot listen on {host} port {port}: {os.strerror(error.errno or 0)}",
                hint="choose another port with --peer-port, or another address with --bind",
                code="port_taken",
            ) from error
        raise Refused(
            f"TCP port {port} on {host} is in use{_describe_owner(port)}",
            hint="stop that program, or choose another port with --peer-port",
            code="port_taken",
        ) from error
    return bound


def _describe_owner(port: int) -> str:
    """Describe the owner of a TCP port, as far as this user can see it."""
    try:
        found = [each for each in listening() if each.port == port]
        pids = owner_of(found[0].inode) if found else []
        if not pids:
            return f" by a process of uid {found[0].uid}" if found else ""
        return f" by pid {pids[0]} ({Path(f'/proc/{pids[0]}/comm').read_text().strip()})"
    except OSError:
        return ""
