"""Connections to replicas: for requests, idle in a pool, and as probes."""

import math
import socket
import ssl
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Protocol

from msgspec.structs import replace

from gpulayer.core.gateway.request_body import Parts
from gpulayer.gateway.http.messages import Memo
from gpulayer.gateway.loop import Loop
from gpulayer.gateway.replicas.chooser_link import Dialer
from gpulayer.gateway.replicas.tunnel import ToReplica, dial_target
from gpulayer.model.serving.gateway import Target

# Below the 5 s after which uvicorn and llama.cpp close an idle connection.
IDLE_SECONDS = 3.0
IDLE_MAX = 256
# No server's idle timeout is this short, so its close cannot cross a request.
FRESH_SECONDS = 0.25
# A replica that closes a fresh connection anyway will do so again, as uvicorn does whenever a background task raises.
DISTRUST_SECONDS = 60.0
# How much of a large body is copied to a connection's buffer at a time.
PIECE_BYTES = 256 * 1024


class User(Protocol):
    """The request that an upstream connection serves."""

    def connected(self, upstream: Upstream) -> None: ...
    def from_replica(self, data: bytes) -> None: ...
    def replica_drained(self) -> None: ...
    def replica_ended(self) -> None: ...
    def replica_closed(self, upstream: Upstream) -> None: ...


class Pool:
    """The connections to one listed replica."""

    is_url = False
    idle_seconds = IDLE_SECONDS

    def __init__(self, loop: Loop, target: Target, service: str, dialer: Dialer | None = None) -> None:
        self.target = target
        self.key = target.key
        self.header = b"X-Gpulayer-Replica: %b.%d\r\n" % (service.encode(), target.replica)
        if target.is_on_cpu:
            self.header += b"X-Gpulayer-On-Cpu: true\r\n"
        self.idle: list[Upstream] = []
        self.memo: Memo | None = None
        self.load = 0
        """This worker's calls at the replica."""
        self.failing_since = math.inf
        """When the first of the probes that have failed in a row ended."""
        self.problem = ""
        """Why this worker cannot connect, once that has lasted although the replica's host is up."""
        self.distrusted_until = -math.inf
        """Until then, a request that must not run twice gets a connection of its own."""
        self._loop = loop
        self._dialer = dialer
        self._is_listed = True

    @property
    def peer_tls(self) -> ssl.SSLContext | None:
        return None if self._dialer is None else self._dialer.context

    def retarget(self, target: Target) -> None:
        """Follow a change of the tunnel, as after an upgrade of the gateway there. Its old worker can then exit."""
        if target.tunnel == self.target.tunnel:
            self.target = replace(target, tunnel=self.target.tunnel)
            return
        self.target = target
        for upstream in list(self.idle):
            upstream.close()

    def connect(self, user: User) -> Upstream:
        """Open a new connection. Raises OSError."""
        return Upstream(self._loop, dial_target(self.target), self, user)

    @property
    def has_fresh_connection(self) -> bool:
        """Whether `reuse` would return a connection that was in use a moment ago."""
        return bool(self.idle) and self._loop.now - self.idle[-1].idle_since < FRESH_SECONDS

    def note_broken(self, upstream: Upstream, idle_until: float) -> None:
        """Note that the replica has closed a connection unannounced. After a pause, that was only its idle timeout."""
        if idle_until - upstream.idle_since < FRESH_SECONDS:
            self.distrusted_until = self._loop.now + DISTRUST_SECONDS

    def reuse(self, user: User) -> Upstream | None:
        if not self.idle:
            return None
        upstream = self.idle.pop()
        upstream.user, upstream.deadline = user, math.inf
        return upstream

    def put_back(self, upstream: Upstream) -> None:
        upstream.user = None
        if self._is_listed and len(self.idle) < IDLE_MAX and upstream.tunnel is self.target.tunnel:
            upstream.idle_since = self._loop.now
            upstream.deadline = self._loop.now + self.idle_seconds
            upstream.resume()
            self.idle.append(upstream)
        else:
            upstream.close()

    def unlist(self) -> None:
        """Keep no idle connection from now on: a draining replica is stopped when its last connection closes."""
        self._is_listed = False
        for upstream in list(self.idle):
            upstream.close()


class Upstream(ToReplica):
    __slots__ = ("has_expired", "idle_since", "is_single_use", "pool", "queued", "user")

    def __init__(self, loop: Loop, sock: socket.socket, pool: Pool, user: User) -> None:
        super().__init__(loop, sock, pool.target.tunnel, pool.peer_tls)
        self.pool = pool
        self.has_expired = False
        self.idle_since = -math.inf
        self.is_single_use = False
        self.user: User | None = user
        self.queued: deque[memoryview] | None = None
        """What follows `unsent`, which is not empty meanwhile."""

    def write_parts(self, parts: Parts) -> None:
        """Send data without copying all of it at once. While any is `queued`, further data must come this way too."""
        self.queued = self.queued or deque()
        for part in parts:
            view = memoryview(part)
            self.queued.extend(view[at : at + PIECE_BYTES] for at in range(0, len(view), PIECE_BYTES))
        self._write_queued()

    def _write_queued(self) -> None:
        while self.queued and not self.unsent:
            self.write(bytes(self.queued.popleft()))

    def abandon(self) -> None:
        """Close without telling the user."""
        self.user = None
        self.close()

    def opened(self) -> None:
        self.deadline = math.inf
        if self.user is not None:
            self.user.connected(self)

    def received(self, data: bytes) -> None:
        if self.user is None:
            self.close()
        else:
            self.user.from_replica(data)

    def drained(self) -> None:
        self._write_queued()
        if self.user is not None and not self.unsent:
            self.user.replica_drained()

    def ended(self) -> None:
        if self.user is None:
            self.pool.note_broken(self, self.loop.now)
            self.close()
        else:
            self.user.replica_ended()

    def expire(self) -> None:
        self.has_expired = True
        self.close()

    def closed(self) -> None:
        user = self.user
        self.user = None
        self.queued = None
        if user is not None:
            user.replica_closed(self)
        elif self in self.pool.idle:
            self.pool.idle.remove(self)


def probe(loop: Loop, pool: Pool, report: Callable[[OSError | None], None]) -> None:
    """Test whether a replica accepts a connection. `report` is called later, with the error if it does not."""
    try:
        _Probe(loop, pool, report)
    except OSError as error:
        loop.deferred.append(partial(report, error))


class _Probe(ToReplica):
    __slots__ = ("_error", "_report")

    def __init__(self, loop: Loop, pool: Pool, report: Callable[[OSError | None], None]) -> None:
        super().__init__(loop, dial_target(pool.target), pool.target.tunnel, pool.peer_tls)
        self._report = report
        self._error: OSError | None = TimeoutError()

    def opened(self) -> None:
        self._error = None
        self.close()

    def failed_to_open(self, error: OSError) -> None:
        self._error = error
        self.close()

    def closed(self) -> None:
        self._report(self._error)
