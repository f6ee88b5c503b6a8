"""Find a server's addresses and load the certificates to trust for it, in a thread, because both block."""

import socket
import ssl
import threading
from collections.abc import Callable
from typing import NamedTuple

from gpulayer.gateway.connection import Connection
from gpulayer.gateway.loop import Loop
from gpulayer.gateway.outside.http_proxy import HttpProxy, parsed_proxy
from gpulayer.model.errors import Refused
from gpulayer.model.serving.url_target import BaseUrl
from gpulayer.system.outbound import Outbound

ADDRESSES_MAX = 4


class Found(NamedTuple):
    addresses: tuple[str, ...] = ()
    tls: ssl.SSLContext | None = None
    problem: str = ""
    proxy: HttpProxy | None = None
    """If there is one, the addresses are the proxy's."""


class Lookup(Connection):
    """Calls `report` in the loop. The thread signals its end by closing its side of a socket pair."""

    __slots__ = ("_found", "_report")

    def __init__(
        self, loop: Loop, base: BaseUrl, find_way: Callable[[], Outbound], report: Callable[[Found], None]
    ) -> None:
        """`find_way` is called in the thread. Raises OSError."""
        own, other = socket.socketpair()
        own.setblocking(False)
        super().__init__(loop, own)
        self._report = report
        self._found = Found(problem="the gateway cannot start a thread to resolve its name")
        try:
            threading.Thread(target=self._run, args=(other, base, find_way), daemon=True).start()
        except RuntimeError:
            other.close()

    def _run(self, signal: socket.socket, base: BaseUrl, find_way: Callable[[], Outbound]) -> None:
        with signal:
            try:
                self._found = _resolved(base, find_way())
            except ssl.SSLError:
                self._found = Found(problem="the certificates to trust for it cannot be loaded")
            except Refused as error:
                self._found = Found(problem=error.message)

    def closed(self) -> None:
        self._report(self._found)


def _resolved(base: BaseUrl, way: Outbound) -> Found:
    proxy = parsed_proxy(way.proxy) if way.proxy else None
    peer = proxy or base
    try:
        return Found(_addresses(peer.host, peer.port), way.tls, proxy=proxy)
    except OSError as error:
        whose = "the proxy's" if proxy else "its"
        return Found(problem=f"{whose} name does not resolve ({error.strerror})")


def _addresses(host: str, port: int) -> tuple[str, ...]:
    """Return a few of each family, so that a network that carries only one of them still reaches the server."""
    found = socket.getaddrinfo(host.encode(), port, type=socket.SOCK_STREAM)
    families: dict[int, list[str]] = {}
    for family, _, _, _, address in found:
        families.setdefault(family, []).append(str(address[0]))
    ranked = [(rank, address) for addresses in families.values() for rank, address in enumerate(addresses)]
    return tuple(dict.fromkeys(address for _, address in sorted(ranked, key=lambda each: each[0])))[:ADDRESSES_MAX]
