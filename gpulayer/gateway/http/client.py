"""Accept HTTP clients, and read their requests one after another within the limits on slow clients."""

import math
import os
import socket
import ssl
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from select import EPOLLRDHUP
from typing import Any, Protocol

from gpulayer.core.gateway.recent_requests import RecentRequests
from gpulayer.gateway.connection import UNREAD_SECONDS, Connection
from gpulayer.gateway.http import request_ids
from gpulayer.gateway.http.messages import HEAD_BYTES_MAX, Malformed, Memo, RequestHead
from gpulayer.gateway.http.replies import Refusal
from gpulayer.gateway.loop import Loop
from gpulayer.gateway.routing.router import Router
from gpulayer.model.ids import JobId
from gpulayer.wire.gateway import UsedPort

CONNECTIONS_MAX = 10_000
# For the TLS handshake and the first request's head, and for each later head from its first byte.
HEAD_SECONDS = 10.0
# Above the 60 s for which nginx and common load balancers keep an idle connection to the gateway.
IDLE_SECONDS = 75.0
# The same for a retiring worker. Closing at once would fail the requests that are on their way.
RETIRING_IDLE_SECONDS = 2.0
# A body may pause for this long, and each byte earns a little time, so a trickle runs out.
BODY_SECONDS = 30.0
BODY_BYTES_PER_SECOND_MIN = 100

_CLOSE = b"Connection: close\r\n"


class Request(Protocol):
    """The request that a client connection serves (exchange.py). It calls `Client.exchange_ended` when it is over."""

    awaits_body: bool

    @property
    def wants_input(self) -> bool: ...
    def start(self, data: bytes) -> None: ...
    def from_client(self, data: bytes) -> None: ...
    def client_drained(self) -> None: ...
    def reauthorize(self) -> None: ...
    def refuse(self, refusal: Refusal) -> None: ...
    def end(self) -> None: ...


class Clients:
    """The client connections of one worker."""

    def __init__(self, loop: Loop, router: Router, make_request: Callable[[Client, RequestHead], Request]) -> None:
        self.router = router
        self.make_request = make_request
        self.tls: ssl.SSLContext | None = None
        self.open: set[Connection] = set()
        self.buffered_bytes = 0
        """The size of the request bodies in memory."""
        self.rejected: Counter[str] = Counter()
        """Requests that reached no service since the last report, by error code."""
        self.recent = RecentRequests()
        """The requests that have ended since the last report to a daemon."""
        self.is_retiring = False
        self.connections_max = CONNECTIONS_MAX
        self._loop = loop

    @property
    def is_full(self) -> bool:
        return len(self.open) >= self.connections_max

    def accept(
        self,
        sock: socket.socket,
        address: Any,
        open_job: JobId | None = None,
        *,
        is_plain: bool = False,
        used_port: UsedPort | None = None,
    ) -> None:
        """`open_job` is the service to which the client's port leads: an --expose-port, or `used_port`."""
        tls = self.tls if open_job is None and not is_plain else None
        with suppress(OSError):  # the peer has already disconnected
            if not self.is_full:
                if tls is not None:
                    sock = tls.wrap_socket(sock, server_side=True, do_handshake_on_connect=False)
                client = Client(self._loop, sock, self, address[0].removeprefix("::ffff:"), open_job)
                client.used_port = used_port
                self.open.add(client)
                return
            self.rejected["too_many_connections"] += 1
            if tls is None:
                text = f"this gateway worker has {self.connections_max} connections"
                sock.send(Refusal(503, "too_many_connections", text, "try again").reply().encoded(_CLOSE))
                sock.recv(HEAD_BYTES_MAX)
        sock.close()

    def reauthorize(self) -> None:
        """End the requests that the router's current keys and services no longer allow."""
        for client in list(self.open):
            if isinstance(client, Client) and client.exchange is not None:
                client.exchange.reauthorize()

    def retire(self) -> None:
        """Close each connection after its next response, which announces that, or when it has been idle briefly."""
        self.is_retiring = True
        for client in list(self.open):
            if isinstance(client, Client) and client.is_idle:
                client.rearm()


class Client(Connection):
    __slots__ = (
        *("_backlog", "_has_served", "_head", "_memo", "address", "clients", "exchange", "is_secure", "open_job"),
        "used_port",
    )
    # A client that has closed its side has left, and its request must end even while it is not being read.
    EVENTS_WHILE_PAUSED = EPOLLRDHUP

    def __init__(self, loop: Loop, sock: socket.socket, clients: Clients, address: str, open_job: JobId | None) -> None:
        super().__init__(loop, sock)
        self.clients = clients
        self.address = address.encode()
        self.is_secure = isinstance(sock, ssl.SSLSocket)
        self.open_job = open_job
        self.used_port: UsedPort | None = None
        self.exchange: Request | None = None
        self.deadline = loop.now + HEAD_SECONDS
        self._head: RequestHead | None = None
        self._memo: Memo | None = None
        self._backlog = b""
        """Input after the current request."""
        self._has_served = False

    @property
    def is_idle(self) -> bool:
        return self._has_served and self.exchange is None and self._head is None and not self._backlog

    def received(self, data: bytes) -> None:
        exchange = self.exchange
        if exchange is None and not self._backlog and not self.unsent:
            self._read_head(data)
        elif exchange is not None and exchange.wants_input:
            if exchange.awaits_body:
                earned = self.deadline + len(data) / BODY_BYTES_PER_SECOND_MIN
                self.deadline = min(earned, self.loop.now + BODY_SECONDS)
            exchange.from_client(data)
        else:
            self.keep(data)

    def keep(self, data: bytes) -> None:
        """Store input for later."""
        self._backlog += data
        if len(self._backlog) > HEAD_BYTES_MAX:
            self.pause()

    def take_backlog(self) -> bytes:
        data = self._backlog
        self._backlog = b""
        self.resume()
        return data

    def _read_head(self, data: bytes) -> None:
        head = self._head
        is_new = self._head is None
        if head is None:
            data = data.lstrip(b"\r\n")
            if not data:
                return
            head = RequestHead(self._memo)
        try:
            rest = head.feed(data)
            if rest is None:
                self._head = head
                if is_new and self._has_served:
                    self.deadline = self.loop.now + HEAD_SECONDS
                return
        except Malformed as error:
            self._reject(Refusal(error.status, "invalid_request", str(error)), head)
            return
        self._head, self._memo = None, head.memo
        self.deadline = self.loop.now + BODY_SECONDS
        exchange = self.exchange = self.clients.make_request(self, head)
        exchange.start(rest)

    def _reject(self, refusal: Refusal, head: RequestHead) -> None:
        self.clients.rejected[refusal.code] += 1
        self.write(refusal.reply(is_openai=head.is_openai).encoded(_CLOSE + request_ids.HEADER % request_ids.new_id()))
        self.finish()

    def rearm(self) -> None:
        """Set the deadline for what the client must do next."""
        exchange = self.exchange
        now = self.loop.now
        if self.unsent:
            self.deadline = now + UNREAD_SECONDS
        elif exchange is None:
            self.deadline = now + (RETIRING_IDLE_SECONDS if self.clients.is_retiring else IDLE_SECONDS)
        else:
            self.deadline = now + BODY_SECONDS if exchange.awaits_body and not self._is_paused else math.inf

    def exchange_ended(self, *, is_reusable: bool) -> None:
        self.exchange = None
        self._has_served = True
        if not is_reusable:
            self.finish()
            return
        self.rearm()
        if self._backlog:
            self.loop.deferred.append(self._read_backlog)
        else:
            self.resume()

    def _read_backlog(self) -> None:
        if self._backlog and self.exchange is None and not self.unsent and not self.is_closing:
            self._read_head(self.take_backlog())

    def progressed(self) -> None:
        self.rearm()

    def drained(self) -> None:
        self.rearm()
        if self.exchange is not None:
            self.exchange.client_drained()
        else:
            self._read_backlog()

    def expire(self) -> None:
        refusal = Refusal(408, "request_timeout", "the request arrived too slowly")
        if self.unsent or self.is_closing or not self.is_open:
            self.close()
        elif self.exchange is not None:
            self.exchange.refuse(refusal)
        elif self._head is not None:
            self._reject(refusal, self._head)
        else:
            self.finish()

    def failed_to_open(self, error: OSError) -> None:
        if isinstance(error, ssl.SSLError) and error.reason == "HTTP_REQUEST":
            refusal = Refusal(400, "tls_required", "this port speaks TLS", "use https:// instead of http://")
            with suppress(OSError):
                os.write(self.sock.fileno(), refusal.reply().encoded(_CLOSE))
                os.read(self.sock.fileno(), HEAD_BYTES_MAX)
        self.close()

    def closed(self) -> None:
        self.clients.open.discard(self)
        if self.exchange is not None:
            self.exchange.end()
