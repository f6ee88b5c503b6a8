"""Connections to a server outside the cluster: by name, with TLS, and with a bound on each response."""

import errno
import socket
import ssl
from ipaddress import ip_address
from select import EPOLLIN

from gpulayer.gateway.connection import dial
from gpulayer.gateway.loop import Loop
from gpulayer.gateway.outside.http_proxy import REPLY_BYTES_MAX, HttpProxy, is_tunnel_open
from gpulayer.gateway.outside.lookup import Found
from gpulayer.gateway.replicas.upstream import Pool, Upstream, User
from gpulayer.model.jobs.replicas.replica import Endpoint
from gpulayer.model.serving.gateway import Target
from gpulayer.model.serving.url_target import BaseUrl

# For one address, including the TLS handshake with another continent.
CONNECT_SECONDS = 5.0
# 2,048 embeddings of 3,072 numbers are half of this.
RESPONSE_BYTES_MAX = 256 * 2**20


class UrlPool(Pool):
    is_url = True
    # A new connection costs several round trips.
    idle_seconds = 30.0

    def __init__(self, loop: Loop, base: BaseUrl, proxy: HttpProxy | None = None) -> None:
        super().__init__(loop, Target(endpoint=Endpoint(address=base.host, port=base.port), replica=0), "")
        self.header = b""
        self.loop = loop
        self.base = base
        self.proxy = proxy
        self.addresses: list[str] = []
        """The first one is dialled. One that fails goes to the end."""
        self.tls: ssl.SSLContext | None = None
        self.problem = ""
        """Why the latest connection failed."""

    @property
    def is_private(self) -> bool:
        """Whether the server was last found at private addresses."""
        if self.proxy is not None or not self.addresses:
            return False
        return not any(ip_address(each).is_global for each in self.addresses)

    def take(self, found: Found) -> None:
        """Use the result of a lookup. After a failed one, the earlier addresses are the best guess."""
        self.tls = found.tls or self.tls
        if found.addresses:
            self.addresses = sorted(found.addresses, key=lambda each: each not in self.addresses[:1])
        elif not self.addresses:
            self.problem = found.problem

    def connect(self, user: User) -> Upstream:
        address = self.addresses[0]
        try:
            sock = dial(address, (self.proxy or self.base).port)
            if self.base.is_tls and self.proxy is None:
                sock = self.with_tls(sock)
        except OSError as error:
            self.connection_failed(address, error)
            raise
        kind = _Tunnel if self.proxy and self.base.is_tls else _UrlUpstream
        upstream = kind(self.loop, sock, self, user)
        upstream.address = address
        upstream.left_bytes = RESPONSE_BYTES_MAX
        upstream.deadline = self.loop.now + CONNECT_SECONDS
        return upstream

    def with_tls(self, sock: socket.socket) -> ssl.SSLSocket:
        assert self.tls is not None
        return self.tls.wrap_socket(sock, server_hostname=self.base.host.rstrip("."), do_handshake_on_connect=False)

    def reuse(self, user: User) -> Upstream | None:
        if isinstance(upstream := super().reuse(user), _UrlUpstream):
            upstream.left_bytes = RESPONSE_BYTES_MAX
        return upstream

    def connection_failed(self, address: str, error: OSError) -> None:
        if isinstance(error, ssl.SSLCertVerificationError):
            self.problem = f"its TLS certificate is not valid ({error.verify_message})"
        elif isinstance(error, ssl.SSLError):
            self.problem = f"the TLS handshake failed ({error.reason})"
        else:
            way = f" through the proxy {self.proxy.host}" if self.proxy else ""
            self.problem = f"the connection{way} failed ({error.strerror or 'timed out'})"
        self.addresses.sort(key=lambda each: each == address)


class _UrlUpstream(Upstream):
    __slots__ = ("address", "left_bytes")
    address: str
    left_bytes: int
    pool: UrlPool

    def failed_to_open(self, error: OSError) -> None:
        self.pool.connection_failed(self.address, error)
        self.close()

    def expire(self) -> None:
        if not self.is_open:
            self.pool.connection_failed(self.address, TimeoutError())
        super().expire()

    def received(self, data: bytes) -> None:
        self.left_bytes -= len(data)
        if self.left_bytes < 0:
            self.close()
        else:
            super().received(data)


class _Tunnel(_UrlUpstream):
    """Asks the proxy for a tunnel before the TLS handshake."""

    __slots__ = ("_reply",)

    def __init__(self, loop: Loop, sock: socket.socket, pool: Pool, user: User) -> None:
        super().__init__(loop, sock, pool, user)
        self._reply: bytes | None = None
        """None until the request is sent."""

    def _open(self) -> None:
        try:
            if not isinstance(self.sock, ssl.SSLSocket):
                if not self._negotiate():
                    return
                self.sock = self.pool.with_tls(self.sock)
        except BlockingIOError:
            return
        except OSError as error:
            self.failed_to_open(error)
        else:
            super()._open()

    def _negotiate(self) -> bool:
        """Take the next step, and return whether the tunnel is open. Raises OSError."""
        assert self.pool.proxy is not None
        if self._reply is None:
            self.sock.sendall(self.pool.proxy.tunnel_request(self.pool.base))  # a new socket's buffer has room
            self._reply = b""
            self._set_mask(EPOLLIN)
            return False
        data = self.sock.recv(REPLY_BYTES_MAX)
        if not data:
            raise OSError(errno.ECONNRESET, "closed without a reply")
        self._reply += data
        return is_tunnel_open(self._reply)
